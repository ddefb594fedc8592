"""Decide which vulnerabilities are open in a version of a source package."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from proa.server.vulnerabilities.entries import RANK, SourceRecord, TrackerEntry, Urgency
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import debian
from proa.wire.changelogs import Changelogs
from proa.wire.manifest import Package

TRACKER = "tracker"
CHANGELOG = "changelog"
UNTRACKED = TrackerEntry(urgency=Urgency.UNRATED, fixed="", plan="", description="")
"""Stands for a vulnerability that only a changelog names."""


class SourceCode(NamedTuple):
    """A version of a source package whose code is in a release."""

    origin: str
    """The source package that the code comes from."""
    version: str
    owner: str
    """The source package that ships it. This differs for compiled-in libraries, such as Go's."""


def code_of(packages: Iterable[Package]) -> set[SourceCode]:
    """Return the source packages that these packages were built from."""
    codes = set()
    for package in packages:
        owner, version = debian.tracked(package)
        codes.add(SourceCode(owner, version, owner))
        for name, version in package.built_using:
            # Other programs that name the kernel contain only its headers.
            if name not in (owner, debian.KERNEL):
                codes.add(SourceCode(name, version, owner))
    return codes


def lists_libraries(packages: Iterable[Package]) -> bool:
    """Return False for a release from before manifests had ``built_using``."""
    return any(package.built_using for package in packages)


def open_in(
    source: str, version: str, tracker: Tracker | None, changelogs: Changelogs
) -> dict[str, TrackerEntry]:
    """Return the open vulnerabilities by ID.

    If the tracker has a fixed version, that decides. Otherwise, a vulnerability is open if the
    tracker or a later changelog entry names it, unless it is fixed in an upload that the tracker
    has not seen.
    """
    record = tracker.record(source, version) if tracker else SourceRecord()
    mentioned = changelogs.named(source, version)
    unseen = mentioned - changelogs.named(source, record.newest)
    later = changelogs.named(source) - mentioned
    vulnerabilities = dict.fromkeys(later - record.entries.keys(), UNTRACKED)
    for name, entry in record.entries.items():
        if entry.affects(version) and (entry.fixed or name not in unseen):
            vulnerabilities[name] = entry
    return vulnerabilities


def by_urgency(urgency: Urgency, name: str) -> tuple[int, list[int], str]:
    """Return a key that sorts the most urgent first, and then the newest."""
    numbers = re.findall(r"[0-9]+", name) if name.startswith("CVE-") else []
    return RANK[urgency], [-int(number) for number in numbers], name
