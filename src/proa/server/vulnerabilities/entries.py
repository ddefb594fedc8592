"""Reduce the JSON of Debian's security tracker to what it says about Proa's Debian release.

The tracker maps source package, ID and release to ``status``, ``fixed_version`` and ``urgency``. It
does not track the backports. They are rebuilds of versions from unstable, so its entries apply.
"""

from __future__ import annotations

import itertools
import json
import re
import sys
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from proa.server.vulnerabilities import stream
from proa.wire.debian import order, original
from proa.wire.text import printable

SUITE = "trixie"
UNSTABLE = "/unstable"
"""The suffix of the records that apply to backports."""
BACKPORT = "backport"
"""The plan of a vulnerability that is fixed in unstable."""

# The first of these that has an entry applies to a backport.
_FOR_BACKPORTS = ("sid", "forky", SUITE)

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9+.-]{0,99}")
_VERSION = re.compile(r"[0-9][A-Za-z0-9.+~:-]{0,99}")
_DESCRIPTION = 120
_KERNEL_PREFIX = "In the Linux kernel, the following vulnerability has been resolved:"


class Urgency(StrEnum):
    """Debian's rating, the most urgent first. Debian leaves most vulnerabilities unrated."""

    HIGH = "high"
    MEDIUM = "medium"
    UNRATED = "unrated"
    END_OF_LIFE = "end-of-life"
    LOW = "low"
    UNIMPORTANT = "unimportant"


RANK = {urgency: rank for rank, urgency in enumerate(Urgency)}


class TrackerEntry(NamedTuple):
    """A vulnerability of a source package."""

    urgency: Urgency
    fixed: str
    """The first version with the fix: "0" if none was affected, "" if there is no fix."""
    plan: str
    """Without a fix: "undetermined", "point-release", "minor", "postponed", "ignored" or "".

    With a fix: :data:`BACKPORT` or "".
    """
    description: str

    def affects(self, version: str) -> bool:
        if not self.fixed:
            return True
        # A backport sorts before the version whose fixes it has.
        return self.fixed != "0" and order(original(version)) < order(original(self.fixed))


@dataclass(frozen=True)
class SourceRecord:
    """What the tracker says about a source package."""

    entries: Mapping[str, TrackerEntry] = field(default_factory=dict)
    """Its vulnerabilities by ID."""
    newest: str = "0"
    """The newest version that Debian lists."""


def reduce(chunks: Iterable[bytes]) -> dict[str, bytes]:
    """Return a packed record for each source package. Raise ValueError for other content."""
    records = {}
    for source, members in itertools.groupby(stream.members(chunks), lambda member: member[0]):
        stable = _Collector()
        unstable = _Collector()
        for _, name, value in members:
            releases = _object(_object(value).get("releases"))
            suites = [suite for suite in _FOR_BACKPORTS if isinstance(releases.get(suite), dict)]
            if not suites or not _NAME.fullmatch(name):
                continue
            description = value.get("description")
            if SUITE in suites:
                stable.add(name, _entry(releases[SUITE], description), releases[SUITE])
            entry = _entry(releases[suites[0]], description)
            if entry.fixed:
                entry = entry._replace(plan=BACKPORT)
            unstable.add(name, entry, releases[suites[0]])
        for key, collected in ((source, stable), (source + UNSTABLE, unstable)):
            if collected.entries and _NAME.fullmatch(source):
                records[key] = collected.pack()
    if all(key.endswith(UNSTABLE) for key in records):
        raise ValueError(f"it has no vulnerabilities for Debian's release {SUITE}")
    return records


class _Collector:
    """Collects the entries of a source package in one of Debian's releases."""

    def __init__(self) -> None:
        self.entries: dict[str, TrackerEntry] = {}
        self._versions = {"0"}

    def add(self, name: str, entry: TrackerEntry, state: Mapping[str, Any]) -> None:
        self.entries[name] = entry
        self._versions.update(map(_version, _object(state.get("repositories")).values()))

    def pack(self) -> bytes:
        return zlib.compress(json.dumps([max(self._versions, key=order), self.entries]).encode())


def unpack(packed: bytes) -> SourceRecord:
    """Return a record of :func:`reduce`."""
    newest, rows = json.loads(zlib.decompress(packed))
    entries = {
        name: TrackerEntry(
            urgency=Urgency(urgency),
            fixed=sys.intern(fixed),
            plan=sys.intern(plan),
            description=description,
        )
        for name, (urgency, fixed, plan, description) in rows.items()
    }
    return SourceRecord(entries, newest)


def _entry(state: Mapping[str, Any], description: object) -> TrackerEntry:
    # Stars mark ratings that Debian has copied from the NVD.
    urgency = str(state.get("urgency")).rstrip("*")
    fixed = _version(state.get("fixed_version")) if state.get("status") == "resolved" else ""
    return TrackerEntry(
        urgency=Urgency(urgency) if urgency in RANK else Urgency.UNRATED,
        fixed=fixed,
        plan="" if fixed else _plan(state),
        description=_shorten(description) if isinstance(description, str) and fixed != "0" else "",
    )


def _plan(state: Mapping[str, Any]) -> str:
    if state.get("status") != "open":
        return "undetermined"
    if state.get("next_point_update"):
        return "point-release"
    if state.get("nodsa_reason") in ("postponed", "ignored"):
        return str(state["nodsa_reason"])
    return "minor" if "nodsa" in state else ""


def _shorten(description: str) -> str:
    text = " ".join(description.removeprefix(_KERNEL_PREFIX)[: 2 * _DESCRIPTION].split())
    if len(text) > _DESCRIPTION:
        text = text[:_DESCRIPTION].rsplit(" ", 1)[0] + " …"
    return printable(text)


def _version(value: object) -> str:
    return value if isinstance(value, str) and _VERSION.fullmatch(value) else ""


def _object(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}
