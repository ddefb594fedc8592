"""``changelogs.json``: the vulnerabilities that the changelogs of a release's packages name."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from proa.wire.debian import order

FORMAT = "proa-changelogs/1"

ID = re.compile(r"CVE-[0-9]{4}-[0-9]{4,9}|GHSA(?:-[0-9a-z]{4}){3}")


class ChangelogsError(ValueError):
    """An invalid ``changelogs.json``."""


@dataclass(frozen=True)
class Changelogs:
    """``sources`` has the IDs by source package, and by the version of the entry that names them.

    A source package is absent if its changelog is unknown. The kernel's is ``linux``.
    """

    sources: Mapping[str, Mapping[str, tuple[str, ...]]] = field(default_factory=dict)

    def named(self, source: str, version: str | None = None) -> set[str]:
        """Return the IDs that a source package names up to ``version``, or in any version."""
        entries = self.sources.get(source, {}).items()
        return {
            identifier
            for at, ids in entries
            if version is None or _has(version, at)
            for identifier in ids
        }


def _has(version: str, entry: str) -> bool:
    # 2.9.0-1~deb13u1 is a rebuild of 2.9.0-1, although it sorts before it.
    return order(entry) <= order(version) or version.startswith((f"{entry}~deb", f"{entry}~bpo"))


def merge(parts: Iterable[Changelogs]) -> Changelogs:
    """Return the entries of several sets of changelogs."""
    sources: dict[str, dict[str, tuple[str, ...]]] = {}
    for part in parts:
        for source, entries in part.sources.items():
            merged = sources.setdefault(source, {})
            for version, ids in entries.items():
                if merged.get(version) != ids:
                    merged[version] = tuple(sorted({*merged.get(version, ()), *ids}))
    return Changelogs(sources)


def dump(changelogs: Changelogs) -> bytes:
    """Return the changelogs as JSON with sorted keys."""
    sources = {name: dict(entries) for name, entries in changelogs.sources.items()}
    document = {"format": FORMAT, "sources": sources}
    return (json.dumps(document, sort_keys=True, separators=(",", ":")) + "\n").encode()


def load(data: bytes) -> Changelogs:
    """Parse ``changelogs.json``, or raise :class:`ChangelogsError`."""
    try:
        document = json.loads(data)
        if document["format"] == FORMAT:
            sources = document["sources"].items()
            return Changelogs({name: _entries(entries) for name, entries in sources})
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        pass
    raise ChangelogsError(f"the changelogs are not in the format {FORMAT}")


def _entries(entries: Mapping[str, list[str]]) -> dict[str, tuple[str, ...]]:
    return {version: tuple(filter(ID.fullmatch, ids)) for version, ids in entries.items()}
