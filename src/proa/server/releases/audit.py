"""The operation that shows the open vulnerabilities. It reads bucket counts, not machines."""

from __future__ import annotations

import functools
import re
import threading
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from proa import paths
from proa.server.context import RequestContext
from proa.server.repository import contents, metadata
from proa.server.repository.metadata import Current
from proa.server.store import machines
from proa.server.vulnerabilities import audit, exposure
from proa.server.vulnerabilities.audit import Audit, AuditFilter
from proa.server.vulnerabilities.exposure import Build, Exposure, ReleaseInventory
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import changelogs, variant
from proa.wire.errors import ErrorKind, UserError
from proa.wire.version import parse
from proa.wire.words import count

_ID = re.compile(r"(CVE|TEMP|GHSA)(-[0-9a-z-]{4,40})", re.IGNORECASE | re.ASCII)
# Requests that arrive together wait for one result.
_ASSESSING = threading.Lock()


def audit_fleet(
    context: RequestContext,
    name: str = "",
    release: str = "",
    unimportant: bool = False,
    limit: int | None = None,
) -> Audit:
    """Show which vulnerabilities are open on how many machines, and whether a fix exists.

    `name` selects a vulnerability or a package, and `release` one version, even if no machine runs
    it. `unimportant` adds the vulnerabilities that Debian rates so. `limit` is the number of
    vulnerabilities to list for each source package.
    """
    if limit is not None and limit < 0:
        raise UserError("the limit is negative", kind=ErrorKind.USAGE)
    context.reader.exists()  # raises if the repository has disappeared
    parts = metadata.parts(context.repository)
    counts = Counter[Build]()
    with context.store.read() as db:
        buckets = machines.buckets(db)
    for bucket, number in buckets.items():
        counts[Build(bucket.version, bucket.variant if bucket.variant in variant.ALL else "")] += (
            number
        )
    if release:
        contents.published(parts, release)
        builds = (Build(release, name) for name in ("", *variant.ALL))
        counts = Counter({build: counts[build] for build in builds})
    with _ASSESSING:
        assessment = _assess(_choose(parts, counts), context.feed.tracker)
    select = AuditFilter(*_parse_name(name, assessment), release, unimportant, limit)
    result = audit.summarize(assessment, counts, context.feed, context.now, select)
    if missing := sum(
        number
        for bucket, number in buckets.items()
        if bucket.missing and release in ("", bucket.version)
    ):
        note = f"The counts include {count(missing)} that stopped reporting or shut down."
        return replace(result, notes=(*result.notes, note))
    return result


@dataclass(frozen=True)
class _Releases:
    """The releases to read for an audit. This is the key of a cache."""

    audited: frozenset[Build]
    published: frozenset[str]
    manifests: frozenset[Path]
    """Their paths contain hashes, so they change whenever a release does."""
    parts: Mapping[str, Current] = field(compare=False)


def _choose(parts: Mapping[str, Current], running: Collection[Build]) -> _Releases:
    """Return the running versions that the repository knows, and those that could replace them."""
    published = contents.versions(parts)
    known_versions = {*published, *(parts[""].retired if "" in parts else ())}
    audited = frozenset(build for build in running if build.version in known_versions)
    versions = {build.version for build in audited}
    oldest = min(map(parse, versions), default=None)
    newer = frozenset(version for version in published if oldest and oldest < parse(version))
    files = (
        contents.manifest_file(part, version)
        for part in parts.values()
        for version in versions | newer
    )
    return _Releases(
        audited=audited,
        published=newer,
        manifests=frozenset(file for file in files if file and paths.exists(file)),
        parts=parts,
    )


@functools.lru_cache(maxsize=2)
def _assess(releases: _Releases, tracker: Tracker | None) -> Exposure:
    audited = list[ReleaseInventory]()
    published = list[ReleaseInventory]()
    logs = changelogs.Changelogs()
    versions = {build.version for build in releases.audited}
    for version in sorted(versions | releases.published, key=parse):
        try:
            release = contents.published(releases.parts, version)
        except metadata.Unreadable:
            raise
        except UserError:
            continue  # The audit reports the machines of a release whose manifest is lost.
        names = sorted(build.variant for build in releases.audited if build.version == version)
        audited += (exposure.inventory(release, name) for name in names)
        if version in releases.published:
            published.append(exposure.inventory(release))
        logs = changelogs.merge([logs, release.changelogs()])
    return exposure.assess(audited, published, tracker, logs)


def _parse_name(name: str, assessment: Exposure) -> tuple[str, str]:
    """Return the ID or the source package that a name selects. The other is ""."""
    if match := _ID.fullmatch(name):
        kind = match[1].upper()
        return kind + (match[2].lower() if kind == "GHSA" else match[2].upper()), ""
    if not name:
        return "", ""
    for release in reversed(assessment.releases):
        if name in release.sources:
            return "", release.sources[name]
    hint = "Use the name of a package, such as openssl, or an ID, such as CVE-2026-12345."
    raise UserError(
        f"no audited release has the package {name!r}", hint=hint, kind=ErrorKind.NOT_FOUND
    )
