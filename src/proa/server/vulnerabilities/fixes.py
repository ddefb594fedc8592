"""Find the vulnerabilities that an update fixes, and the fixes that it undoes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from proa.server.model import stamp
from proa.server.vulnerabilities import findings
from proa.server.vulnerabilities.entries import TrackerEntry, Urgency
from proa.server.vulnerabilities.findings import CHANGELOG, TRACKER, UNTRACKED, SourceCode
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import debian, words
from proa.wire.changelogs import Changelogs
from proa.wire.manifest import Package


@dataclass(frozen=True)
class Fix:
    """A vulnerability that an update fixes."""

    id: str
    source: str
    """The source package that has it."""
    urgency: Urgency
    evidence: str
    """`tracker` or `changelog`."""
    origin: str = ""
    """The source package that Debian tracks it under, such as `linux` for a signed kernel."""
    compiled_in: bool = False
    """Whether that is a library that is compiled into the programs."""
    description: str = ""


@dataclass(frozen=True)
class Fixes:
    """The fixes that an update brings and loses, the most urgent first."""

    found: tuple[Fix, ...] = ()
    note: str = ""
    """One sentence if the result depends on changelogs, or lacks data."""
    undone: tuple[Fix, ...] = ()
    tracker_time: str | None = None
    """The date of the tracker's data, if there is any."""


@dataclass(frozen=True)
class FixGroup:
    """The fixes in one source package."""

    name: str
    """A name for people."""
    fixes: tuple[Fix, ...]
    """Each ID occurs once."""


def between(
    old: Iterable[Package],
    new: Iterable[Package],
    tracker: Tracker | None,
    changelogs: Changelogs | None,
) -> Fixes:
    """Return what changes for source packages that are in both ``old`` and ``new``.

    ``changelogs`` are those of the new packages. Finding undone fixes in them also needs the old.
    """
    old = tuple(old)
    new = tuple(new)
    logs = changelogs or Changelogs()
    is_partial = findings.lists_libraries(old) != findings.lists_libraries(new)
    before = _by_owner(old, libraries=not is_partial)
    after = _by_owner(new, libraries=not is_partial)
    changed = [owner for owner in sorted(after) if before.get(owner, after[owner]) != after[owner]]
    sources = {debian.tracked(package)[0]: package.source for package in new}
    closed = []
    undone = []
    for owner in changed:
        closed += _closed(sources[owner], before[owner], after[owner], tracker, logs)
        # A library that is new to a program had no fixes to lose.
        origins = {code.origin for code in before[owner]}
        kept = {code for code in after[owner] if code.origin in origins}
        undone += _closed(sources[owner], kept, before[owner], tracker, logs)
    is_different = bool({*old} ^ {*new})
    unread = [owner for owner in changed if owner not in logs.sources]
    note = _note([*closed, *undone], bool(tracker), unread, changed, is_partial)
    time = stamp(tracker.updated) if tracker else None
    return Fixes(
        found=_sorted(closed),
        note=note if is_different else "",
        undone=_sorted(undone),
        tracker_time=time,
    )


def grouped(fixes: Sequence[Fix]) -> list[FixGroup]:
    """Return the fixes by the source package that Debian tracks them under, in their order."""
    by_origin: dict[str, list[Fix]] = {}
    for fix in fixes:
        by_origin.setdefault(fix.origin or fix.source, []).append(fix)
    groups = []
    for origin, own in by_origin.items():
        programs = ", ".join(sorted({fix.source for fix in own}))
        name = f"{origin} in {programs}" if all(fix.compiled_in for fix in own) else origin
        groups.append(FixGroup(name, tuple({fix.id: fix for fix in own}.values())))
    return groups


def _by_owner(packages: Iterable[Package], *, libraries: bool) -> dict[str, set[SourceCode]]:
    by_owner: dict[str, set[SourceCode]] = {}
    for code in findings.code_of(packages):
        if libraries or code.origin == code.owner:
            by_owner.setdefault(code.owner, set()).add(code)
    return by_owner


def _closed(
    source: str,
    old: set[SourceCode],
    new: set[SourceCode],
    tracker: Tracker | None,
    logs: Changelogs,
) -> list[Fix]:
    """Return the vulnerabilities that are open in ``old``, but not in ``new``."""
    remaining = {name for code in new for name in _open(code, tracker, logs)}
    versions = {code.origin: code.version for code in sorted(new)}
    closed = {}
    # The program's own code comes last, so that it wins over a library with the same ID.
    for code in sorted(old - new, key=lambda code: (code.origin == code.owner, code)):
        is_library = code.origin != code.owner
        is_kept = code.origin in versions
        for name, entry in _open(code, tracker, logs).items():
            if name not in remaining and (is_kept or entry is not UNTRACKED):
                evidence = CHANGELOG if is_kept and not entry.fixed else TRACKER
                closed[name] = Fix(
                    id=name,
                    source=source,
                    urgency=entry.urgency,
                    evidence=evidence,
                    origin=code.origin,
                    compiled_in=is_library,
                    description=entry.description,
                )
    return list(closed.values())


def _open(
    code: SourceCode, tracker: Tracker | None, logs: Changelogs
) -> Mapping[str, TrackerEntry]:
    # Between two versions, a changelog counts even if the tracker has seen the upload.
    mentioned = logs.named(code.origin, code.version)
    vulnerabilities = findings.open_in(code.origin, code.version, tracker, logs)
    return {
        name: entry
        for name, entry in vulnerabilities.items()
        if entry.fixed or name not in mentioned
    }


def _sorted(fixes: Iterable[Fix]) -> tuple[Fix, ...]:
    return tuple(sorted(fixes, key=lambda fix: findings.by_urgency(fix.urgency, fix.id)))


def _note(
    fixes: Iterable[Fix],
    has_tracker: bool,
    unread: Sequence[str],
    changed: Sequence[str],
    is_partial: bool,
) -> str:
    parts = []
    if not has_tracker and unread and len(unread) == len(changed):
        return "The fixes are unknown: there is no security tracker, and there are no changelogs."
    if not has_tracker:
        parts.append("without a security tracker, this depends on changelogs, which are incomplete")
        if unread:
            parts.append(f"there is no changelog for {words.some(unread)}")
    elif number := len({fix.id for fix in fixes if fix.evidence == CHANGELOG}):
        parts.append(f"changelogs are the only evidence for {number:,} of these fixes")
    if is_partial:
        parts.append("one of the releases does not list the libraries compiled into its programs")
    sentence = "; ".join(parts)
    return sentence and f"{sentence[0].upper()}{sentence[1:]}."
