"""Look up the packages that a snapshot offers."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection

from proa.factory.debian import archive, backports, dpkg
from proa.factory.debian.lock import Locked
from proa.factory.debian.snapshot import Snapshot

_FIELD = re.compile(r"^(\S+): *(.*)$", re.MULTILINE)
_NAME = re.compile(r"^Package: (\S+)", re.MULTILINE)
_SOURCE = re.compile(r"\nSource: (\S+)")


class Index:
    """The packages of all suites. Those from the security archive come first.

    ``required`` are the names of the packages that every Debian system has. Of the backports, it
    has only the packages in ``from_backports`` and what they need: the stanzas ``backported``.
    """

    def __init__(self, state: Snapshot, from_backports: Collection[str] = ()) -> None:
        # There are 70,000 stanzas, so only those that are looked up are parsed.
        self._names: dict[str, list[tuple[str, str]]] = defaultdict(list)
        self._sources: dict[str, list[tuple[str, str]]] = defaultdict(list)
        self.required: set[str] = set()
        self.backported: list[str] = []
        for suite in reversed(archive.SUITES):
            for stanza in state.stanzas(suite):
                if name := _NAME.search(stanza):
                    self._add(name[1], suite, stanza)
        if from_backports:
            offered = state.index(archive.BACKPORTS).split("\n\n")
            stable = [stanza for entries in self._names.values() for _, stanza in entries]
            self.backported = backports.select(from_backports, offered, stable)
        for stanza in self.backported:
            self._add(dpkg.control(stanza).name, archive.BACKPORTS, stanza)

    def _add(self, name: str, suite: str, stanza: str) -> None:
        source = _SOURCE.search(stanza)
        entry = (suite, stanza)
        self._names[name].append(entry)
        self._sources[source[1] if source else name].append(entry)
        is_required = "\nEssential: yes" in stanza or "\nPriority: required" in stanza
        # The priorities in the security archive are not maintained.
        if suite == archive.SUITE and (is_required or name == "apt"):
            self.required.add(name)

    def named(self, name: str) -> list[Locked]:
        """Return all versions of a binary package."""
        return [_parse(*entry) for entry in self._names.get(name, ())]

    def built_from(self, source: str) -> list[Locked]:
        """Return all versions of all binary packages of a source package."""
        return [_parse(*entry) for entry in self._sources.get(source, ())]

    def backports(self) -> list[Locked]:
        """Return the packages that may come from the backports."""
        return [_parse(archive.BACKPORTS, stanza) for stanza in self.backported]

    def find(self, package: Locked) -> Locked | None:
        """Return the entry for the same file. Debian moves files from one suite to another."""
        for candidate in self.named(package.name):
            if candidate.sha256 == package.sha256:
                return candidate
        return None


def _parse(suite: str, stanza: str) -> Locked:
    fields: dict[str, str] = dict(_FIELD.findall(stanza))
    package = dpkg.package_of(fields)
    return Locked(
        name=package.name,
        version=package.version,
        architecture=package.architecture,
        source=package.source,
        source_version=package.source_version,
        sha256=fields["SHA256"],
        size=int(fields["Size"]),
        suite=suite,
        filename=fields["Filename"],
    )
