"""Find the open vulnerabilities of some releases, and the newer releases that fix them.

The result does not depend on the number of machines, so it can be cached.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from proa.server.repository.contents import Contents
from proa.server.vulnerabilities import findings
from proa.server.vulnerabilities.entries import TrackerEntry
from proa.server.vulnerabilities.findings import CHANGELOG, TRACKER, UNTRACKED, SourceCode
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import debian
from proa.wire.changelogs import Changelogs
from proa.wire.version import Version

_Lookup = Callable[[str, str], Mapping[str, TrackerEntry]]


class CodeLocation(NamedTuple):
    """A source package, installed or compiled into programs, in the system or in an extension."""

    source: str
    compiled_in: bool
    extension: str


class Build(NamedTuple):
    """What a machine runs: a version, and its variant, or "" for the default one."""

    version: str
    variant: str


@dataclass(frozen=True)
class ReleaseInventory:
    """The code in a release."""

    version: Version
    code: Mapping[CodeLocation, Sequence[SourceCode]]
    sources: Mapping[str, str]
    """The tracked source package for each name of a package."""
    extensions: frozenset[str]
    lists_libraries: bool
    variant: str = ""


class OpenVulnerability(NamedTuple):
    """A vulnerability that is open in some builds."""

    id: str
    place: CodeLocation
    entry: TrackerEntry
    builds: tuple[Build, ...]
    programs: tuple[str, ...]
    release: str
    """The first release that fixes it, or ""."""
    evidence: str


@dataclass(frozen=True)
class Exposure:
    """The open vulnerabilities of the audited releases."""

    releases: tuple[ReleaseInventory, ...]
    findings: tuple[OpenVulnerability, ...]
    assumed_fixed: frozenset[str]
    """The IDs that are open in the tracker, although the changelog of a newer upload names them."""


def inventory(release: Contents, name: str | None = None) -> ReleaseInventory:
    """Return the code in a release and its extensions: in all variants, or in the named one."""
    code: dict[CodeLocation, list[SourceCode]] = {}
    selected = list(release.variants.values())
    if name is not None:
        selected = [release.variants.get(name, release)]
    architectures = {build.system.architecture for build in selected}
    system = dict.fromkeys(package for build in selected for package in build.system.shipped)
    parts = {"": tuple(system)}
    for extension, part in release.extensions.items():
        if part.architecture in architectures:
            parts[extension] = part.shipped
    for extension, packages in parts.items():
        for source_code in findings.code_of(packages):
            code.setdefault(
                CodeLocation(
                    source_code.origin, source_code.origin != source_code.owner, extension
                ),
                [],
            ).append(source_code)
    sources = {place.source: place.source for place in code}
    for package in release.packages:
        for alias in (package.name, package.source):
            sources.setdefault(alias, debian.tracked(package)[0])
    has_libraries = findings.lists_libraries(release.packages)
    extensions = frozenset(release.extensions)
    return ReleaseInventory(
        version=release.system.version,
        code=code,
        sources=sources,
        extensions=extensions,
        lists_libraries=has_libraries,
        variant=name or "",
    )


def assess(
    audited: Sequence[ReleaseInventory],
    published: Sequence[ReleaseInventory],
    tracker: Tracker | None,
    changelogs: Changelogs,
) -> Exposure:
    """Return what is open in the ``audited`` releases. Both lists start with the oldest."""
    lookup = functools.cache(lambda name, at: findings.open_in(name, at, tracker, changelogs))
    places = sorted({place for release in audited for place in release.code})
    vulnerabilities = tuple(
        finding for place in places for finding in _at(place, audited, published, lookup)
    )
    used = {code[:2] for release in audited for own in release.code.values() for code in own}
    assumed = frozenset(
        name
        for source, version in used
        for name, entry in (tracker.record(source, version).entries.items() if tracker else ())
        if not entry.fixed and name not in lookup(source, version)
    )
    return Exposure(tuple(audited), vulnerabilities, assumed)


def _at(
    place: CodeLocation,
    audited: Sequence[ReleaseInventory],
    published: Sequence[ReleaseInventory],
    lookup: _Lookup,
) -> Iterator[OpenVulnerability]:
    entries: dict[str, TrackerEntry] = {}
    affected: dict[str, dict[int, None]] = {}
    programs: dict[str, set[str]] = {}
    for index, release in enumerate(audited):
        for code in release.code.get(place, ()):
            for name, entry in lookup(code.origin, code.version).items():
                entries[name] = entry
                affected.setdefault(name, {})[index] = None
                if place.compiled_in:
                    programs.setdefault(name, set()).add(code.owner)
    candidates = [release for release in published if entries and _can_replace(release, place)]
    remaining = {release.version: _remaining(release, place, lookup) for release in candidates}

    @functools.cache  # thousands of findings in the kernel share a few sets of versions
    def describe(indices: tuple[int, ...]) -> tuple[tuple[Build, ...], list[ReleaseInventory]]:
        newer = [
            release for release in candidates if audited[indices[-1]].version < release.version
        ]
        return tuple(
            Build(str(audited[index].version), audited[index].variant) for index in indices
        ), newer

    for name, entry in entries.items():
        builds, newer = describe(tuple(affected[name]))
        fixing = next(
            (
                release
                for release in newer
                if all(name not in own for own in remaining[release.version])
            ),
            None,
        )
        by_changelog = entry is UNTRACKED or (fixing and place in fixing.code and not entry.fixed)
        yield OpenVulnerability(
            id=name,
            place=place,
            entry=entry,
            builds=builds,
            programs=tuple(sorted(programs.get(name, ()))),
            release=str(fixing.version) if fixing else "",
            evidence=CHANGELOG if by_changelog else TRACKER,
        )


def _can_replace(release: ReleaseInventory, place: CodeLocation) -> bool:
    """Return False if the absence of a source package from a release proves nothing."""
    has_extension = not place.extension or place.extension in release.extensions
    return has_extension and (release.lists_libraries or not place.compiled_in)


def _remaining(
    release: ReleaseInventory, place: CodeLocation, lookup: _Lookup
) -> list[Mapping[str, TrackerEntry]]:
    """Return what is open in the code that takes a place in another release."""
    similar = [
        other
        for other in release.code
        if other.compiled_in == place.compiled_in and other.extension in ("", place.extension)
    ]
    # A source package can get a new name, as golang-1.24 does with each version of Go.
    same = [other for other in similar if other.source == place.source] or similar
    return [lookup(code.origin, code.version) for other in same for code in release.code[other]]
