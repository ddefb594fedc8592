"""Describe an OCI image layout in the manifest.json that `docker load` needs.

https://github.com/opencontainers/image-spec/blob/main/image-layout.md
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from proa.machine.system import files

_MAX_JSON = 4 << 20
_MAX_DEPTH = 3


def docker_manifest(layout: Path, architecture: str) -> str:
    """Return the manifest of the first image for an architecture, or raise ``ValueError``."""
    try:
        for image in _images(layout, _read(layout, "index.json"), architecture):
            layers = [_blob(layer) for layer in image["layers"]]
            return json.dumps([{"Config": _blob(image["config"]), "Layers": layers}])
    except (KeyError, TypeError, AttributeError, ValueError, files.FileProblem) as error:
        raise ValueError(f"is not a valid OCI image: {error}") from None
    raise ValueError(f"has no image for this machine's architecture, {architecture}")


def _images(layout: Path, index: Any, architecture: str, depth: int = 0) -> Iterator[Any]:
    for entry in index["manifests"]:
        # An archive may list platforms whose files it does not contain.
        if "platform" in entry and not _fits(entry["platform"], architecture):
            continue
        document = _read(layout, _blob(entry))
        if "manifests" in document and depth < _MAX_DEPTH:
            yield from _images(layout, document, architecture, depth + 1)
        elif _fits(_read(layout, _blob(document["config"])), architecture):
            yield document


def _fits(platform: Any, architecture: str) -> bool:
    return (platform.get("os"), platform.get("architecture")) == ("linux", architecture)


def _blob(descriptor: Any) -> str:
    digest: str = descriptor["digest"]
    if not re.fullmatch(r"[a-z0-9]+:[0-9a-f]+", digest):
        raise ValueError("a digest is invalid")
    return f"blobs/{digest.replace(':', '/')}"


def _read(layout: Path, name: str) -> Any:
    file = files.read(layout, f"/{name}", _MAX_JSON)
    if file is None:
        raise ValueError(f"{name} is missing")
    return json.loads(file.content)
