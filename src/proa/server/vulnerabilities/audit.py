"""Summarize a fleet's open vulnerabilities by source package, and count the machines."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import StrEnum

from proa.server.model import stamp
from proa.server.vulnerabilities import findings
from proa.server.vulnerabilities.entries import BACKPORT, RANK, Urgency
from proa.server.vulnerabilities.exposure import Build, CodeLocation, Exposure, OpenVulnerability
from proa.server.vulnerabilities.findings import CHANGELOG, UNTRACKED, SourceCode
from proa.server.vulnerabilities.tracker import Feed
from proa.wire import debian, variant, words
from proa.wire.text import printable

_OUTDATED = timedelta(days=2)
_PLANS = {
    "": "none yet",
    "undetermined": "none, may not be affected",
    "point-release": "in Debian's next point release",
    "minor": "none, a minor issue for Debian",
    "postponed": "postponed by Debian",
    "ignored": "none planned by Debian",
}

_Count = Callable[[tuple[Build, ...] | frozenset[Build]], int]


class Remedy(StrEnum):
    """Where a fix is.

    It can be in a published `release`, in `debian`, or in a library that Debian has not compiled
    into the program yet (`rebuild`).
    """

    RELEASE = "release"
    DEBIAN = "debian"
    REBUILD = "rebuild"
    NONE = "none"


_ORDER = {remedy: rank for rank, remedy in enumerate(Remedy)}


@dataclass(frozen=True)
class Vulnerability:
    """A vulnerability that is open on some machines."""

    id: str
    urgency: Urgency
    machines: int
    versions: tuple[str, ...]
    """The versions that these machines run."""
    remedy: Remedy
    fix: str
    """The remedy, as a phrase."""
    release: str
    """The first published release with the fix, or ""."""
    debian_version: str
    """The first version of the source package with the fix, or ""."""
    evidence: str
    description: str


@dataclass(frozen=True)
class AuditedSource:
    """A source package with open vulnerabilities."""

    source: str
    name: str
    """Its name for people, which also says where it is."""
    programs: tuple[str, ...]
    """The source packages that it is compiled into, if it is not installed itself."""
    extension: str
    machines: int
    """The number of affected machines. For an extension, this is an upper limit."""
    open: int
    """The number of open vulnerabilities."""
    urgency: Urgency
    remedies: dict[Remedy, int]
    fixes: str
    """The remedies, as a phrase."""
    vulnerabilities: tuple[Vulnerability, ...]


@dataclass(frozen=True)
class AuditedVersion:
    """A release with open vulnerabilities."""

    version: str
    machines: int
    open: int
    """The number of open vulnerabilities."""
    released: int
    """How many of them a published release fixes."""
    complete: bool
    """False if there is no tracker, or the release does not list its libraries."""


@dataclass(frozen=True)
class Audit:
    """The open vulnerabilities by source package, the most urgent first."""

    sentence: str
    complete: bool
    """If false, there can be more vulnerabilities, and `notes` says why."""
    notes: tuple[str, ...]
    tracker_time: str | None
    """The date of the tracker's data."""
    machines: int
    affected: int
    """The number of machines with at least one open vulnerability."""
    open: int
    """The number of open vulnerabilities. Each ID counts once, also in `remedies`."""
    remedies: dict[Remedy, int]
    unimportant: int
    """How many were left out because Debian rates them as unimportant."""
    versions: tuple[AuditedVersion, ...]
    sources: tuple[AuditedSource, ...]


@dataclass(frozen=True)
class AuditFilter:
    """What an audit shows."""

    id: str = ""
    source: str = ""
    release: str = ""
    unimportant: bool = False
    limit: int | None = None
    """How many vulnerabilities to list for each source package."""

    def has(self, finding: OpenVulnerability) -> bool:
        sources = ("", finding.place.source, *finding.programs)
        return self.id.upper() in ("", finding.id.upper()) and self.source in sources


def summarize(
    exposure: Exposure, running: Mapping[Build, int], feed: Feed, now: datetime, select: AuditFilter
) -> Audit:
    """Return the audit of a fleet that has these numbers of machines ``running`` each build."""
    count: _Count = functools.cache(lambda builds: sum(running.get(build, 0) for build in builds))
    machines = Counter[str]()
    for build, number in running.items():
        machines[build.version] += number
    selected = [finding for finding in exposure.findings if select.has(finding)]
    wants_all = select.unimportant or select.id
    shown = [
        finding
        for finding in selected
        if wants_all or finding.entry.urgency is not Urgency.UNIMPORTANT
    ]
    remedies = _remedies(shown)
    gaps = [*_tracker_gaps(feed, now), *_release_gaps(exposure, machines)]
    affected = count(_builds(shown))
    total = sum(machines.values())
    unimportant = len({finding.id for finding in selected}) - remedies.total()
    is_known = bool(feed.tracker and exposure.releases)
    return Audit(
        sentence=_sentence(remedies, _where(affected, total, shown, select), is_known, select)
        if total or select.release
        else "No machine has contacted this server yet.",
        complete=not gaps,
        notes=(*gaps, *_by_architecture(shown, running), *_remarks(exposure, shown, feed, select)),
        tracker_time=stamp(feed.tracker.updated) if feed.tracker else None,
        machines=total,
        affected=affected,
        open=remedies.total(),
        remedies={remedy: remedies[remedy] for remedy in Remedy},
        unimportant=unimportant,
        versions=tuple(_by_version(exposure, shown, machines, bool(feed.tracker))),
        sources=tuple(_by_source(shown, count, select.limit)),
    )


def _remedy(finding: OpenVulnerability) -> Remedy:
    if finding.release:
        return Remedy.RELEASE
    if finding.entry.plan == BACKPORT:
        return Remedy.REBUILD
    if finding.entry.fixed or finding.entry is UNTRACKED:
        return Remedy.REBUILD if finding.place.compiled_in else Remedy.DEBIAN
    return Remedy.NONE


def _remedies(vulnerabilities: Iterable[OpenVulnerability]) -> Counter[Remedy]:
    """Count each ID once, with its best remedy."""
    ordered = sorted(
        ((finding.id, _remedy(finding)) for finding in vulnerabilities),
        key=lambda pair: -_ORDER[pair[1]],
    )
    return Counter(dict(ordered).values())


def _builds(vulnerabilities: Iterable[OpenVulnerability]) -> frozenset[Build]:
    return frozenset().union(*{finding.builds for finding in vulnerabilities})


@functools.lru_cache(maxsize=256)
def _versions(builds: tuple[Build, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(build.version for build in builds))


def _by_version(
    exposure: Exposure,
    vulnerabilities: Sequence[OpenVulnerability],
    machines: Mapping[str, int],
    has_tracker: bool,
) -> Iterator[AuditedVersion]:
    by_version = {release.version: release for release in exposure.releases}
    for release in reversed(by_version.values()):
        version = str(release.version)
        is_complete = has_tracker and release.lists_libraries
        own = [finding for finding in vulnerabilities if version in _versions(finding.builds)]
        total = len({finding.id for finding in own})
        released = len({finding.id for finding in own if finding.release})
        yield AuditedVersion(
            version=version,
            machines=machines.get(version, 0),
            open=total,
            released=released,
            complete=is_complete,
        )


def _by_architecture(
    vulnerabilities: Sequence[OpenVulnerability], running: Mapping[Build, int]
) -> Iterator[str]:
    """Yield a note for each architecture, if the fleet has several."""
    builds: dict[str, set[Build]] = {}
    for build, number in running.items():
        if build.variant and number:
            builds.setdefault(variant.architecture(build.variant), set()).add(build)
    for name in sorted(builds) if len(builds) > 1 else ():
        ids = {
            finding.id for finding in vulnerabilities if not builds[name].isdisjoint(finding.builds)
        }
        machines = words.count(sum(running[build] for build in builds[name]))
        yield f"{name}: {len(ids):,} open, {machines}."


def _by_source(
    vulnerabilities: Iterable[OpenVulnerability], count: _Count, limit: int | None
) -> list[AuditedSource]:
    by_place: dict[CodeLocation, list[OpenVulnerability]] = {}
    for finding in sorted(vulnerabilities, key=_priority):
        by_place.setdefault(finding.place, []).append(finding)
    sources = [_source(place, own, count, limit) for place, own in by_place.items()]
    return sorted(
        sources,
        key=lambda source: (
            RANK[source.urgency],
            min(_ORDER[remedy] for remedy in source.remedies),
            bool(source.extension),
            -source.machines,
            source.name,
        ),
    )


def _priority(finding: OpenVulnerability) -> tuple[object, ...]:
    rank, *age = findings.by_urgency(finding.entry.urgency, finding.id)
    return rank, _ORDER[_remedy(finding)], finding.entry.plan == "undetermined", age


def _source(
    place: CodeLocation, own: list[OpenVulnerability], count: _Count, limit: int | None
) -> AuditedSource:
    programs = sorted({program for finding in own for program in finding.programs})
    name = f"{place.source} in {', '.join(programs)}" if programs else place.source
    remedies = _remedies(own)
    return AuditedSource(
        source=place.source,
        name=printable(f"{name} (extension {place.extension})" if place.extension else name),
        programs=tuple(programs),
        extension=place.extension,
        machines=count(_builds(own)),
        open=len(own),
        urgency=own[0].entry.urgency,
        remedies={remedy: remedies[remedy] for remedy in Remedy if remedies[remedy]},
        fixes=_breakdown(remedies),
        vulnerabilities=tuple(_vulnerability(finding, count) for finding in own[:limit]),
    )


def _vulnerability(finding: OpenVulnerability, count: _Count) -> Vulnerability:
    entry = finding.entry
    remedy = _remedy(finding)
    is_unsupported = entry.urgency is Urgency.END_OF_LIFE
    fix = {
        Remedy.RELEASE: f"in release {finding.release}",
        Remedy.DEBIAN: f"in Debian {entry.fixed}".strip(),
        Remedy.REBUILD: "needs a rebuild in Debian",
        Remedy.NONE: "none, Debian has ended support"
        if is_unsupported
        else _PLANS.get(entry.plan, ""),
    }[remedy]
    if remedy is Remedy.REBUILD and entry.plan == BACKPORT:
        fix = f"in Debian unstable {entry.fixed}, needs a backport"
    return Vulnerability(
        id=finding.id,
        urgency=entry.urgency,
        machines=count(finding.builds),
        versions=_versions(finding.builds),
        remedy=remedy,
        fix=f"{fix} (changelog only)" if finding.evidence == CHANGELOG else fix,
        release=finding.release,
        debian_version=entry.fixed,
        evidence=finding.evidence,
        description=entry.description,
    )


def _breakdown(remedies: Mapping[Remedy, int]) -> str:
    labels = {
        Remedy.RELEASE: "fixed in a published release",
        Remedy.DEBIAN: "fixed in Debian but in no release yet",
        Remedy.REBUILD: "waiting for a rebuild in Debian",
        Remedy.NONE: "without a fix",
    }
    return ", ".join(
        f"{remedies[remedy]:,} {labels[remedy]}" for remedy in Remedy if remedies.get(remedy)
    )


def _where(
    affected: int, total: int, vulnerabilities: Sequence[OpenVulnerability], select: AuditFilter
) -> str:
    if select.release:
        return f"in {select.release}"
    if not vulnerabilities:
        return "on any audited machine"
    in_system = [finding for finding in vulnerabilities if not finding.place.extension]
    is_certain = _builds(in_system) == _builds(vulnerabilities)
    return f"on {'' if is_certain else 'up to '}{affected:,} of {words.count(total)}"


def _sentence(remedies: Counter[Remedy], where: str, is_known: bool, select: AuditFilter) -> str:
    number = remedies.total()
    of = f" of {select.source}" if select.source else ""
    if not number and not is_known:
        subject = f"whether {select.id} is" if select.id else f"which vulnerabilities{of} are"
        return f"It is unknown {subject} open."
    if not number:
        important = "" if select.unimportant else " that Debian considers important"
        subject = f"{select.id} is not" if select.id else f"No vulnerability{of}{important} is"
        return f"{subject} known to be open {where}."
    if select.id:
        return f"{select.id} is open {where}."
    subject = f"{number:,} vulnerabilities{of} are" if number > 1 else f"1 vulnerability{of} is"
    return f"{'' if is_known else 'At least '}{subject} open {where}: {_breakdown(remedies)}."


def _tracker_gaps(feed: Feed, now: datetime) -> Iterator[str]:
    if feed.problem:
        yield f"{feed.problem[0].upper()}{feed.problem[1:]}."
    if feed.tracker is None:
        yield (
            "Without a security tracker, this depends on changelogs. They are incomplete, and show "
            "only what a newer release fixes."
        )
    elif (age := now - feed.tracker.updated) > _OUTDATED:
        days = words.duration(age.total_seconds())
        yield f"The tracker's data is {days} old. Newer vulnerabilities are missing."


def _release_gaps(exposure: Exposure, machines: Mapping[str, int]) -> Iterator[str]:
    audited = {str(release.version) for release in exposure.releases}
    if unknown := sorted(machines.keys() - audited, key=lambda version: -machines[version]):
        number = words.count(sum(machines[version] for version in unknown))
        names = words.some([printable(version) or "(none)" for version in unknown])
        yield f"{number} could not be audited. The repository lacks the packages of: {names}."
    old = [str(release.version) for release in exposure.releases if not release.lists_libraries]
    if old:
        yield (
            f"Libraries that are compiled into programs, such as Go's, are not audited in "
            f"{words.some(list(dict.fromkeys(old)))}. Newer builds record them."
        )


def _code(exposure: Exposure) -> set[SourceCode]:
    return {code for release in exposure.releases for own in release.code.values() for code in own}


def _remarks(
    exposure: Exposure, shown: Sequence[OpenVulnerability], feed: Feed, select: AuditFilter
) -> Iterator[str]:
    if feed.tracker and (ids := {finding.id for finding in shown if finding.evidence == CHANGELOG}):
        yield f"Changelogs are the only evidence for {len(ids):,} of these fixes."
    if assumed := sorted(name for name in exposure.assumed_fixed if select.id in ("", name)):
        yield f"Open in the tracker, but fixed according to changelogs: {words.some(assumed)}."
    if any(finding.place.extension for finding in shown) and not select.release:
        yield "The server does not know which machines use an extension, so it counts all of them."
    backports = sorted({code.owner for code in _code(exposure) if debian.is_backport(code.version)})
    if feed.tracker and backports and not select.id and select.source in ("", *backports):
        yield (
            f"Debian's security team does not cover backports: {words.some(backports)}. They are "
            "compared with the fixed versions in Debian unstable."
        )
    if select.id and feed.tracker and not shown:
        records = (feed.tracker.record(code.origin, code.version) for code in _code(exposure))
        if not any(select.id in record.entries for record in records):
            yield f"The tracker does not list {select.id} for any of the audited packages."
