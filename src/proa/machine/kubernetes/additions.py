"""The owner's additions to the configuration. After a mistake, the last good ones stay in use."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from proa.machine.kubernetes import model
from proa.machine.system.disk import listing
from proa.machine.system.machine import System
from proa.wire.apps import known_fields

DIRECTORY = "/etc/proa/kubernetes.d"
"""Has YAML files whose documents are merged into those of the same kind."""

_RECORD = f"{model.DIRECTORY}/additions.json"

Additions = Mapping[str, str]
"""The text of each file, by its name."""


@dataclass(frozen=True)
class Record:
    """What has become of the additions."""

    accepted: Additions | None = None
    """The last ones with which this node was configured."""
    rejected: Additions | None = None
    """Later ones, with which that has failed."""
    problem: str = ""
    """Why it has failed."""


def files(system: System) -> list[Path]:
    return [file for file in listing(system.path(DIRECTORY), "*.yaml") if file.is_file()]


def read(system: System) -> Additions:
    """Return what the directory has now."""
    return {file.name: file.read_text("utf-8", "surrogateescape") for file in files(system)}


def in_use(system: System) -> Additions:
    accepted = load_record(system).accepted
    return read(system) if accepted is None else accepted


def load_record(system: System) -> Record:
    return Record(**known_fields(Record, json.loads(system.text(_RECORD, "{}"))))


def seconds_since_record(system: System) -> float:
    """Return how long ago the record has changed. It must exist."""
    return system.now() - system.path(_RECORD).stat().st_mtime


def save_record(system: System, record: Record) -> bool:
    """Return whether it has changed."""
    return model.write(system, _RECORD, json.dumps(asdict(record), indent=1))
