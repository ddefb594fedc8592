"""Operations that change machines. Each changes all the machines that it names, or none."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import timedelta

from sqlalchemy import Connection

from proa.server.context import RequestContext, find_machine, published
from proa.server.model import Machine, stamp
from proa.server.store import clusters, reboots, search
from proa.server.store import machines as stored
from proa.server.updates import enrolment, inventory
from proa.server.updates.inventory import ListedMachine
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable
from proa.wire.words import count

_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}")
_MAX_VALUE = 200
_MAX_NAMES = 1000
_MAX_SECONDS = 10 * 365 * 86400


@dataclass(frozen=True)
class Removed:
    """A machine that the server has forgotten."""

    id: str
    alias: str


@dataclass(frozen=True)
class RemovedMissing:
    """How many missing machines were removed, and how many were kept."""

    removed: int
    kept_off: int
    """Those that have shut down on purpose."""
    kept_in_use: int
    """Those that belong to a cluster or hold a reboot lock."""


@dataclass(frozen=True)
class Approved:
    """How many machines, or new keys of approved machines, are trusted now."""

    approved: int


def remove_machines(context: RequestContext, machines: Sequence[str]) -> list[Removed]:
    """Forget machines and their failures. Each is named by its alias or its ID."""
    with context.store.write() as db:
        selected = _find(db, machines, prefer_approved=False)
        _remove(db, context, selected)
    return [Removed(machine.machine_id, machine.alias) for machine in selected]


def remove_missing(
    context: RequestContext, group: str = "", seconds: int = 0, off: bool = False
) -> RemovedMissing:
    """Forget the machines that have stopped reporting, in all groups or in one.

    Only those are removed whose last report is at least `seconds` old. Machines that have shut down
    on purpose are removed only with `off`. Those that belong to a cluster or hold a reboot lock are
    kept.
    """
    if not 0 <= seconds <= _MAX_SECONDS:
        raise UserError("the time must be between zero and ten years", kind=ErrorKind.USAGE)
    latest = stamp(context.now - timedelta(seconds=seconds))
    removed = 0
    kept_off = 0
    kept_in_use = 0
    after = None
    while True:
        # Each page has its own transaction, so that update checks are answered in between.
        with context.store.write() as db:
            buckets = stored.buckets(db, [group] if group else None)
            missing = {bucket: number for bucket, number in buckets.items() if bucket.missing}
            page = search.in_buckets(db, missing, search.BY_GROUP, after, _MAX_NAMES)
            late = [machine for machine in page.machines if machine.last_seen <= latest]
            selected = [machine for machine in late if off or not machine.off]
            used = uses(db, [machine.machine_id for machine in selected])
            gone = [machine for machine in selected if machine.machine_id not in used]
            _remove(db, context, gone)
        removed += len(gone)
        kept_off += len(late) - len(selected)
        kept_in_use += len(used)
        if (after := page.next) is None:
            return RemovedMissing(removed, kept_off, kept_in_use)


def uses(db: Connection, ids: Collection[str]) -> dict[str, str]:
    """Return why machines are still in use, by ID: a cluster or a reboot lock."""
    by_machine = {
        machine_id: f"belongs to the cluster {cluster}"
        for machine_id, cluster in clusters.of_machines(db, ids).items()
    }
    for reboot in reboots.listed(db):
        if reboot.id in ids:
            by_machine[reboot.id] = f"holds the reboot lock of {reboot.group}"
    return by_machine


def approve_machines(context: RequestContext, machines: Sequence[str]) -> list[ListedMachine]:
    """Approve machines, so that their reports count. Those with a key must then always sign."""
    with context.store.write() as db:
        selected = _find(db, machines, prefer_approved=False)
        return _save(db, context, selected, list(map(enrolment.approved, selected)), "approved")


def approve_all(context: RequestContext, group: str = "") -> Approved:
    """Approve all machines that the server knows, or those of one group, but no revoked ones."""
    with context.store.write() as db:
        number = stored.approve(db, [group] if group else None)
        context.log(db, "group", group or "all", f"{count(number)} approved")
    return Approved(number)


def revoke_machines(context: RequestContext, machines: Sequence[str]) -> list[ListedMachine]:
    """Forget the keys and approvals of machines. They can then enrol again."""
    with context.store.write() as db:
        selected = _find(db, machines)
        new = list(map(enrolment.revoked, selected))
        return _save(db, context, selected, new, "no longer trusted")


def pin_machines(
    context: RequestContext, machines: Sequence[str], version: str = ""
) -> list[ListedMachine]:
    """Keep machines at a version, by default the one that they run. Rollouts leave them out."""
    if version:
        published(context, version, "pin the machines")
    with context.store.write() as db:
        selected = _find(db, machines)
        for machine in selected:
            if not version and machine.is_on_trial:
                message = printable(
                    f"{machine.name} is trying {machine.version}, and may roll back"
                )
                raise UserError(message, hint="Wait, or add --version.", kind=ErrorKind.WRONG_STATE)
        new = [machine._replace(pin=version or machine.version) for machine in selected]
        return _save(db, context, selected, new, f"pinned to {version or 'its version'}")


def unpin_machines(context: RequestContext, machines: Sequence[str]) -> list[ListedMachine]:
    """Let machines follow their channels again."""
    with context.store.write() as db:
        selected = _find(db, machines)
        return _save(
            db, context, selected, [machine._replace(pin="") for machine in selected], "unpinned"
        )


def label_machine(
    context: RequestContext, machine: str, labels: dict[str, str | None]
) -> ListedMachine:
    """Set labels of a machine. Those without a value are removed."""
    return label_machines(context, [machine], labels)[0]


def label_machines(
    context: RequestContext, machines: Sequence[str], labels: dict[str, str | None]
) -> list[ListedMachine]:
    """Set labels of several machines. Those without a value are removed."""
    for name, value in labels.items():
        if not _LABEL.fullmatch(name):
            hint = "Use up to 63 letters, digits, dots, slashes, dashes and underscores."
            raise UserError(f"{name!r} is not a valid label", hint=hint, kind=ErrorKind.USAGE)
        if value and (len(value) > _MAX_VALUE or not value.isprintable()):
            message = f"the value of {name} must be one line of at most {_MAX_VALUE} characters"
            raise UserError(message, kind=ErrorKind.USAGE)
    with context.store.write() as db:
        selected = _find(db, machines)
        for machine in selected:
            for name, value in labels.items():
                stored.save_label(db, machine.machine_id, name, value)
        changes = (
            f"{name}-" if value is None else f"{name}={value}" for name, value in labels.items()
        )
        return _save(db, context, selected, selected, f"labelled {' '.join(changes)}")


def _find(db: Connection, names: Sequence[str], *, prefer_approved: bool = True) -> list[Machine]:
    if len(names) > _MAX_NAMES:
        raise UserError(f"name at most {count(_MAX_NAMES)} at once", kind=ErrorKind.USAGE)
    selected = (find_machine(db, name, prefer_approved=prefer_approved) for name in names)
    return list(dict.fromkeys(selected))


def _remove(db: Connection, context: RequestContext, gone: Sequence[Machine]) -> None:
    for machine in gone:
        stored.remove(db, machine)
        context.log(db, "machine", machine.machine_id, f"{machine.name} was removed")


def _save(
    db: Connection,
    context: RequestContext,
    before: Sequence[Machine],
    after: Sequence[Machine],
    text: str,
) -> list[ListedMachine]:
    stored.save(db, zip(before, after, strict=True))
    for machine in after:
        context.log(db, "machine", machine.machine_id, text)
    return inventory.describe(db, context, after)
