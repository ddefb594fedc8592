"""Find the applications that are down, or have a warning. Each text begins with their name."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterator, Mapping

from proa.server.model import Machine
from proa.server.monitoring import apps
from proa.server.monitoring.apps import AppInstance
from proa.server.monitoring.issue import Issue, IssueKind, Level
from proa.server.monitoring.problems.snapshot import (
    EXAMPLES,
    FleetSnapshot,
    MachineSelection,
    argument,
)
from proa.server.store import apps as stored_apps
from proa.server.store import machines
from proa.server.store.apps import AppBucket
from proa.server.updates import applications
from proa.server.updates.rollouts import SERVER_LABEL
from proa.wire import app_report
from proa.wire.app_report import AppHealth, WarningKind
from proa.wire.words import count

MAX_LISTED = 100
"""So many problems of applications are listed, the outages first. The others share one."""

_LOGS = "proa apps logs {app} --on {machine} --since 1h"
_HISTORY = "proa apps history {app} --on {machine}"
_BACKUP = "proa apps backup {app} --on {machine}"
_MAY_WORK = (AppHealth.HEALTHY, AppHealth.STARTING, AppHealth.CHANGING, AppHealth.UNKNOWN)

# For an outage (None) and each warning: the kind of its problem, its verb, and what to run next.
_PROBLEMS: dict[WarningKind | None, tuple[IssueKind, str, str]] = {
    None: (IssueKind.APP_DOWN, "is down", _LOGS),
    WarningKind.RAN_TWICE: (
        IssueKind.APP_RAN_TWICE,
        "may have accepted writes",
        "proa apps --on {machine}",
    ),
    WarningKind.OUT_OF_MEMORY: (IssueKind.APP_OUT_OF_MEMORY, "has run out of memory", _HISTORY),
    WarningKind.HUNG: (IssueKind.APP_HUNG, "has hung", _LOGS),
    WarningKind.JOB_FAILED: (
        IssueKind.APP_JOB_FAILED,
        "has a failed job",
        "proa apps logs {app} --on {machine}",
    ),
    WarningKind.BACKUP_FAILED: (IssueKind.APP_BACKUP_FAILED, "is not backed up", _BACKUP),
    WarningKind.BACKUP_OVERDUE: (IssueKind.APP_BACKUP_OVERDUE, "is not backed up", _BACKUP),
    WarningKind.DRILL_FAILED: (
        IssueKind.APP_DRILL_FAILED,
        "may have a useless backup",
        "proa apps drill {app} --on {machine}",
    ),
    WarningKind.NOT_DEPLOYED: (
        IssueKind.APP_NOT_DEPLOYED,
        "is not deployed as declared",
        "proa apps --on {machine}",
    ),
    WarningKind.UPDATE_FAILED: (IssueKind.APP_UPDATE_FAILED, "was not updated", _HISTORY),
    WarningKind.CERTIFICATE: (
        IssueKind.APP_CERTIFICATE,
        "needs a certificate",
        "proa ssh {machine} sudo docker logs proa-proxy",
    ),
}

Buckets = Mapping[AppBucket, int]


def find(snapshot: FleetSnapshot) -> Iterator[Issue]:
    """Yield a problem for each application that is down, and for each kind of its warnings."""
    by_app = sorted(apps.by_app(stored_apps.buckets(snapshot.db, in_trouble=True)).items())
    found = (
        (app, warning, affected, buckets)
        for warning in _PROBLEMS
        for app, buckets in by_app
        if (affected := _affected(buckets, warning))
    )
    for app, warning, affected, buckets in itertools.islice(found, MAX_LISTED):
        level = Level.WARN if warning or _may_work(buckets) else Level.BAD
        yield _issue(snapshot, app, warning, affected, level)
    if others := sum(1 for _ in found):
        yield Issue(
            id=IssueKind.APPS_UNLISTED.value,
            kind=IssueKind.APPS_UNLISTED,
            level=Level.WARN,
            text=f"Applications have {count(others, 'more problem')}.",
            command="proa apps",
            topic="apps",
        )


def of_machine(machine: Machine, instance: AppInstance) -> Iterator[tuple[str, str]]:
    """Yield the problems of an application on one machine, each with what to run next."""
    warnings = [warning.kind for warning in instance.warnings]
    is_down = app_report.is_down(instance.health, warnings)
    for warning in (None, *warnings) if is_down else warnings:
        _, predicate, command = _PROBLEMS[warning]
        text = f"{instance.name} {predicate}: {_cause(machine, instance, warning)}"
        name = argument(machine.alias, machine.machine_id)
        yield f"{text.removesuffix(': ')}.", command.format(app=instance.name, machine=name)


def _may_work(buckets: Buckets) -> bool:
    return any(bucket.health in _MAY_WORK for bucket in buckets)


def _affected(buckets: Buckets, warning: WarningKind | None) -> Buckets:
    """Return the buckets with a problem. A machine may be shut down while another copy works."""

    def is_affected(bucket: AppBucket) -> bool:
        if warning:
            return warning in bucket.warning_kinds
        return app_report.is_down(bucket.health, bucket.warning_kinds)

    is_only_off = all(bucket.is_off for bucket in buckets)
    return {
        bucket: number
        for bucket, number in buckets.items()
        if (is_only_off or not bucket.is_off) and is_affected(bucket)
    }


def _issue(
    snapshot: FleetSnapshot, app: str, warning: WarningKind | None, buckets: Buckets, level: Level
) -> Issue:
    ids = _examples(snapshot, buckets)
    by_id = machines.get(snapshot.db, ids)
    affected = MachineSelection(sum(buckets.values()), [by_id[machine_id] for machine_id in ids])

    def cause(machine: Machine) -> str:
        instances = {instance.name: instance for instance in apps.of_machine(snapshot.db, machine)}
        return _cause(machine, instances[app], warning)

    causes = affected.causes(cause)
    first = affected.examples[0]
    kind, predicate, command = _PROBLEMS[warning]
    name = argument(first.alias, first.machine_id)
    if not first.missing:
        command = command.format(app=app, machine=name)
    elif first.off or not machines.labelled(snapshot.db, SERVER_LABEL):
        command = affected.why()
    else:  # the command needs a fleet's directory, and only such a fleet has this label
        command = f"proa machines empty {name}"
    return Issue(
        id=f"{kind}/{app}",
        kind=kind,
        level=level,
        text=f"{app} {predicate} {_places(causes, affected.number)}.",
        command=command,
        topic="app",
        filters={"app": app},
        machines=affected.number,
        causes=causes,
    )


def _cause(machine: Machine, instance: AppInstance, warning: WarningKind | None) -> str:
    if warning:  # it may be gone, until a server has caught up with what 0.3.0 has stored
        texts = {reported.kind: reported.text for reported in instance.warnings}
        return texts.get(warning, "")
    if machine.missing:
        return applications.SHUT_DOWN if machine.off else applications.SILENT
    return instance.problem


def _places(causes: Mapping[str, str], number: int) -> str:
    """Return a text like ``on a, b: their cause; on c: its cause; on 4 more machines``."""
    by_cause = defaultdict[str, list[str]](list)
    for name, cause in causes.items():
        by_cause[cause].append(name)
    parts = [
        f"on {', '.join(names)}: {text}".removesuffix(": ") for text, names in by_cause.items()
    ]
    if others := number - len(causes):
        parts.append(f"on {count(others, 'more machine')}")
    return "; ".join(parts)


def _examples(snapshot: FleetSnapshot, buckets: Buckets) -> list[str]:
    """Return the IDs of the machines to name."""
    keys = [
        key
        for bucket in sorted(buckets)[:EXAMPLES]
        for key in stored_apps.in_bucket(snapshot.db, bucket, EXAMPLES)
    ]
    return [machine_id for _, machine_id in sorted(keys)[:EXAMPLES]]
