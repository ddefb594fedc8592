"""Old releases that were removed to free disk space: two fields of the TUF targets metadata.

::

    "x-proa-removed": {"1.0.7": "<sha256 of its manifest>"}, "x-proa-forgotten": "1.0.6"

Unlike a withdrawn release, a removed one is not bad. Both keep their number and their manifest.
The oldest of them are forgotten in the end. No version up to that one can be published again.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from proa.wire.version import parse

FIELD = "x-proa-removed"
FORGOTTEN = "x-proa-forgotten"


def load(fields: Mapping[str, Any]) -> dict[str, str]:
    """Return the removed versions with the sha256 of their manifests."""
    return dict(fields.get(FIELD, {}))


def save(fields: dict[str, Any], removed: Mapping[str, str]) -> None:
    """Replace the removed versions."""
    fields.pop(FIELD, None)
    if removed:
        fields[FIELD] = dict(removed)


def is_forgotten(fields: Mapping[str, Any], version: str) -> bool:
    """Return whether a version that the metadata does not list may have been used before."""
    return FORGOTTEN in fields and parse(version) <= parse(fields[FORGOTTEN])
