"""Operations that list the applications of the fleet. They never read all machines."""

from __future__ import annotations

import base64
import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from sqlalchemy import Connection

from proa.server.context import RequestContext
from proa.server.model import Machine, Trust, stamp
from proa.server.store import apps, health_reports, machines
from proa.server.store.apps import AppBucket
from proa.server.updates import inventory
from proa.wire.app_report import AppHealth, AppWarning, PassedDrill, ReportedApp, WarningKind
from proa.wire.errors import ErrorKind, UserError
from proa.wire.fleet_map import Share

_URGENCY = {health.value: position for position, health in enumerate(AppHealth)}

_Rank = tuple[str, int, bool, int, str, str]
_Position = tuple[_Rank, tuple[str, str]]
"""The rank of a bucket, and the sort name and the ID of a machine in it."""


@dataclass(frozen=True)
class RevisionCount:
    """How many machines run a revision."""

    revision: int
    """0 stands for machines on which no revision was good."""
    machines: int


@dataclass(frozen=True)
class ListedApp:
    """An application on all approved machines."""

    name: str
    machines: int
    revisions: list[RevisionCount]
    """The newest first."""
    health: dict[AppHealth, int]
    """The number of machines with each health, the most urgent first."""
    warnings: dict[WarningKind, int]
    """The number of machines with each warning, without missing ones."""
    without_backup: int = 0
    """The number of machines on which it has data, and no backups are set up."""

    @property
    def needs_attention(self) -> bool:
        return bool(self.warnings or self.health.keys() & {AppHealth.UNHEALTHY, AppHealth.FAILED})


@dataclass(frozen=True, kw_only=True)
class AppInstance:
    """An application on one machine, as of that machine's last report."""

    name: str
    machine: str
    """The machine's alias, or else its ID."""
    machine_id: str
    group: str
    revision: int
    """The one that runs, or 0 if none was good."""
    health: AppHealth
    problem: str
    """Why it is not healthy, or ""."""
    urls: list[str]
    backed_up_at: str
    """When its last backup succeeded, or ""."""
    warnings: list[AppWarning]
    drill: PassedDrill | None = None
    """The last restore drill that has passed."""
    without_certificate: list[str] = field(default_factory=list)
    """The domains that have no certificate yet."""
    lacks_backup: bool = False
    """Whether it has data, and no backups are set up."""
    jobs: str = ""
    """The last result and the next time of the scheduled jobs that this machine runs."""
    shares: list[Share] = field(default_factory=list)
    """The ports that other applications may use."""


@dataclass(frozen=True)
class AppInstancePage:
    """A page of applications on machines."""

    instances: list[AppInstance]
    total: int
    """The number of entries on all pages."""
    next: str | None
    """The value of `after` for the next page."""


def list_apps(context: RequestContext) -> list[ListedApp]:
    """List the applications by name, with the number of machines for each revision and health."""
    with context.store.read() as db:
        buckets_by_app = by_app(apps.buckets(db))
        unsaved = apps.without_backup(db)
    return [
        _listed(name, buckets, unsaved.get(name, 0))
        for name, buckets in sorted(buckets_by_app.items())
    ]


def list_app_instances(
    context: RequestContext,
    *,
    app: str = "",
    revision: int | None = None,
    after: str = "",
    limit: int = 100,
) -> AppInstancePage:
    """List on which machines one or all applications run.

    The list is ordered by application. For each, the machines with problems come first.
    """
    inventory.check_page_size(limit)
    start = _decode_cursor(after)
    with context.store.read() as db:
        counts = apps.buckets(db, app)
        selected = [bucket for bucket in counts if revision in (None, bucket.revision)]
        entries: list[tuple[AppBucket, tuple[str, str]]] = []
        for bucket in sorted(selected, key=_rank):
            if start and _rank(bucket) < start[0]:
                continue
            skipped = start[1] if start and _rank(bucket) == start[0] else ("", "")
            keys = apps.in_bucket(db, bucket, limit + 1 - len(entries), skipped)
            entries += [(bucket, key) for key in keys]
            if len(entries) > limit:
                break
        page = entries[:limit]
        instances = describe(db, [(bucket.app, machine_id) for bucket, (_, machine_id) in page])
    return AppInstancePage(
        instances=instances,
        total=sum(counts[bucket] for bucket in selected),
        next=_encode_cursor(*page[-1]) if len(entries) > limit else None,
    )


def by_app(counts: Mapping[AppBucket, int]) -> dict[str, dict[AppBucket, int]]:
    """Return the buckets of each application."""
    grouped = defaultdict[str, dict[AppBucket, int]](dict)
    for bucket, number in counts.items():
        grouped[bucket.app][bucket] = number
    return grouped


def describe(db: Connection, keys: Sequence[tuple[str, str]]) -> list[AppInstance]:
    """Return the details for pairs of an application's name and a machine's ID."""
    by_id = machines.get(db, {machine_id for _, machine_id in keys})
    by_machine = {
        machine_id: {instance.name: instance for instance in of_machine(db, machine)}
        for machine_id, machine in by_id.items()
    }
    return [by_machine[machine_id][name] for name, machine_id in keys]


def of_machine(db: Connection, machine: Machine) -> list[AppInstance]:
    """Return the applications in a machine's last report."""
    stored = health_reports.get(db, machine.machine_id)
    report = stored.load() if stored else None
    if report is None or machine.trust is Trust.PENDING:
        return []
    return [_instance(machine, app) for app in report.apps]


def _instance(machine: Machine, app: ReportedApp) -> AppInstance:
    health = apps.present_health(
        app.health, missing=machine.missing, health_digest=machine.health_digest
    )
    return AppInstance(
        name=app.name,
        machine=machine.name,
        machine_id=machine.machine_id,
        group=machine.group_name,
        revision=app.revision,
        health=health,
        problem=app.problem if health is app.health else "",
        urls=list(app.urls),
        backed_up_at=stamp(datetime.fromtimestamp(app.backed_up, UTC)) if app.backed_up else "",
        warnings=list(app.warnings),
        drill=app.drill,
        without_certificate=list(app.without_certificate),
        lacks_backup=app.lacks_backup,
        jobs=app.jobs,
        shares=list(app.shares),
    )


def _listed(name: str, buckets: Mapping[AppBucket, int], without_backup: int) -> ListedApp:
    revisions = Counter[int]()
    health = Counter[AppHealth]()
    warnings = Counter[WarningKind]()
    for bucket in sorted(buckets, key=_rank):
        number = buckets[bucket]
        revisions[bucket.revision] += number
        health[AppHealth(bucket.health)] += number
        if bucket.health != AppHealth.MISSING:
            warnings.update(dict.fromkeys(bucket.warning_kinds, number))
    return ListedApp(
        name=name,
        machines=sum(buckets.values()),
        revisions=[RevisionCount(*entry) for entry in sorted(revisions.items(), reverse=True)],
        health=dict(health),
        warnings=dict(warnings),
        without_backup=without_backup,
    )


def _rank(bucket: AppBucket) -> _Rank:
    """Return the key that sorts buckets: problems first, and then older revisions."""
    urgency = _URGENCY[bucket.health]
    return (
        bucket.app,
        urgency,
        not bucket.warning_kinds,
        bucket.revision,
        bucket.warnings,
        bucket.marks,
    )


def _encode_cursor(bucket: AppBucket, key: tuple[str, str]) -> str:
    return base64.urlsafe_b64encode(json.dumps([*bucket, *key]).encode()).decode()


def _decode_cursor(cursor: str) -> _Position | None:
    if not cursor:
        return None
    try:
        match json.loads(base64.urlsafe_b64decode(cursor)):
            case [
                str(app),
                int(revision),
                str(health),
                str(warnings),
                str(marks),
                str(name),
                str(machine_id),
            ]:
                if b"\0" not in (name + machine_id).encode():
                    bucket = AppBucket(app, revision, health, warnings, marks)
                    return _rank(bucket), (name, machine_id)
    except (ValueError, KeyError, RecursionError):
        pass
    raise UserError("the position of the page is not valid", kind=ErrorKind.USAGE)
