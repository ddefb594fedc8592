"""What a cloud-config declares about an application, and the files that pass it to the service."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from proa.machine import apps
from proa.machine.system import disk
from proa.machine.system.machine import System
from proa.wire.apps import Pin, known_fields, load_pins

COMPOSE_FILE = "compose.yaml"
"""The name under which Compose reads :attr:`Declaration.compose`."""

_OWN_DOCUMENT = "boot"


@dataclass(frozen=True, kw_only=True)
class Declaration:
    """An entry of ``proa.apps``. Paths are relative to the Compose file."""

    name: str
    compose: str = field(repr=False)
    """The text of the Compose file."""
    files: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The content of other files, by path."""
    secrets: tuple[str, ...] = ()
    """The paths of the files that arrive over SSH."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """They override those of ``x-proa``."""

    @property
    def fingerprint(self) -> str:
        """A hash that changes with the content. A field that a later release adds keeps it."""
        values = {name: value for name, value in asdict(self).items() if value}
        return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()[:32]


def path(document: str) -> str:
    """Return the file with the declarations of a document."""
    return f"{apps.DECLARED}/{document}.json"


def images_path(document: str) -> str:
    """Return the file with the images that another machine has chosen for a document."""
    return f"{apps.DECLARED}/{document}.images"


def dump(declarations: Iterable[Declaration]) -> bytes:
    """Return the content of the file :func:`path`."""
    return json.dumps([asdict(declaration) for declaration in declarations], indent=1).encode()


def of_document(system: System, document: str) -> list[Declaration]:
    """Return what a document declares."""
    entries = json.loads(system.text(path(document), "[]"))
    return [Declaration(**known_fields(Declaration, entry)) for entry in entries]


def read_all(system: System) -> dict[str, tuple[str, Declaration]]:
    """Return each application's document and declaration. The machine's own document yields."""
    documents = [file.stem for file in disk.listing(system.path(apps.DECLARED), "*.json")]
    documents.sort(key=lambda document: document != _OWN_DOCUMENT)
    return {
        declaration.name: (document, declaration)
        for document in documents
        for declaration in of_document(system, document)
    }


def chosen_images(system: System, document: str, name: str) -> dict[str, Pin]:
    """Return the images that an application must use, by their names in the Compose file."""
    return load_pins(json.loads(system.text(images_path(document), "{}")).get(name, {}))
