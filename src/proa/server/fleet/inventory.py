"""Operations that list machines and the activity log."""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from dataclasses import dataclass

from sqlalchemy import Connection

from proa.server.fleet import policy, progress, waves
from proa.server.fleet.context import UNKNOWN_EXIT, USAGE_EXIT, Fleet, find_machines
from proa.server.model import Cell, Failure, Machine, Outcome, Rollout, Stage, Status, Trust
from proa.server.store import activity, channels, events, machines, search
from proa.server.store.activity import Entry
from proa.server.store.search import Position
from proa.wire.errors import UserError
from proa.wire.text import printable

MAX_PAGE = 1000


@dataclass(frozen=True)
class ListedMachine:
    """A machine with its last failed update and its last verdict.

    It is `missing` if it has not reported when it should have. `wave` and `stage` are those in the
    rollout of its channel. `variant` is empty if it is unknown. `disk_problem` is usually empty.
    """

    id: str
    alias: str
    version: str
    next_version: str
    group: str
    board: str
    ip: str
    boot_id: str
    status: Status
    status_version: str
    status_text: str
    status_since: str
    waits_for: str
    first_seen: str
    last_seen: str
    last_failure: Failure | None
    verdict: Outcome | None
    trust: Trust
    public_key: str
    missing: bool
    pin: str | None
    labels: dict[str, str]
    wave: int | None
    stage: Stage | None
    variant: str = ""
    disk_problem: str = ""


@dataclass(frozen=True)
class MachinePage:
    """Machines by group and name. Pass `next` as `after` to get the next page.

    `total` counts those on all pages. It is a minimum if a search has too many to be `exact`.
    """

    machines: list[ListedMachine]
    total: int
    exact: bool
    next: str | None


@dataclass(frozen=True)
class FailureLog(Failure):
    """A failed update with the end of its log."""

    log: str


def list_machines(
    fleet: Fleet,
    *,
    query: str = "",
    channel: str = "",
    group: str = "",
    version: str = "",
    status: Status | None = None,
    trust: Trust | None = None,
    missing: bool | None = None,
    pinned: bool | None = None,
    wave: int | None = None,
    stage: Stage | None = None,
    variant: str = "",
    disk_problem: bool | None = None,
    label: Sequence[str] = (),
    after: str = "",
    limit: int = 100,
) -> MachinePage:
    """List the machines that match all filters.

    `query` is the beginning of a name, an ID or an address, a version, a label, or a part of an
    error. Each `label` is `NAME=VALUE`.
    """
    _check_limit(limit)
    start, labels = _position(after), dict(one.partition("=")[::2] for one in label)
    with fleet.store.read() as db:
        rollouts = rollouts_by_group(db)

        def matches(cell: Cell) -> bool:
            own = (*_place(cell, rollouts), cell.variant, cell.degraded)
            wanted = (
                version or None,
                status,
                trust,
                missing,
                pinned,
                wave,
                stage,
                variant or None,
                disk_problem,
            )
            actual = (cell.version, cell.status, cell.trust, cell.missing, bool(cell.pin), *own)
            return all(one in (None, other) for one, other in zip(wanted, actual, strict=True))

        found = machines.cells(db, [group] if group else None)
        if channel:
            groups = channels.followers(db, channel)
            found = {cell: number for cell, number in found.items() if cell.group_name in groups}
        cells = {cell: number for cell, number in found.items() if matches(cell)}
        if query or labels:
            page = search.matching(db, cells, query, labels, start, limit + 1)
        else:
            page = search.in_cells(db, cells, start, limit + 1)
        shown, has_more = page.machines[:limit], len(page.machines) > limit
        last = json.dumps(search.position(shown[-1])).encode() if has_more else b""
        cursor = base64.urlsafe_b64encode(last).decode() or None
        return MachinePage(describe(db, fleet, shown), page.total, page.exact, cursor)


def describe(db: Connection, fleet: Fleet, found: Sequence[Machine]) -> list[ListedMachine]:
    """Return machines as operations show them."""
    ids, rollouts = [one.machine_id for one in found], rollouts_by_group(db)
    failures, outcomes = events.last_failures(db, ids), events.last_outcomes(db, ids)
    labels, followed, catalogue = machines.labels(db, ids), channels.followed(db), fleet.catalogue()

    def status_text(one: Machine) -> str:
        channel, rollout = followed.get(one.group_name), rollouts.get(one.group_name)
        return _status_text(
            one, rollout, policy.decide(one, channel, rollout, catalogue, fleet.now)
        )

    return [
        ListedMachine(
            id=one.machine_id,
            alias=one.alias,
            version=one.version,
            next_version=one.next_version,
            group=one.group_name,
            board=one.board,
            ip=one.ip,
            boot_id=one.boot_id,
            status=one.status,
            status_version=one.status_version,
            status_text=status_text(one),
            status_since=one.status_since,
            waits_for=one.waits_for,
            first_seen=one.first_seen,
            last_seen=one.last_seen,
            last_failure=failures.get(one.machine_id),
            verdict=outcomes.get(one.machine_id),
            trust=one.trust,
            public_key=one.public_key,
            missing=bool(one.missing),
            pin=one.pin or None,
            labels=labels[one.machine_id],
            wave=_place(one, rollouts)[0],
            stage=_place(one, rollouts)[1],
            variant=one.variant,
            disk_problem=one.disk_problem,
        )
        for one in found
    ]


def rollouts_by_group(db: Connection) -> dict[str, Rollout]:
    """Return the current rollout for each value of GROUP that has one."""
    current, followed = channels.current_rollouts(db), channels.followed(db).items()
    return {group: current[one.name] for group, one in followed if one.name in current}


def failure_log(fleet: Fleet, machine: str) -> FailureLog:
    """Return the last failed update of a machine, with the end of its log."""
    with fleet.store.read() as db:
        latest = max(find_machines(db, machine), key=lambda one: one.last_seen)
        found = events.last_log(db, latest.machine_id)
    if found is None:
        message = f"there is no log of a failed update from {printable(machine)}"
        raise UserError(message, code=UNKNOWN_EXIT)
    return FailureLog(**vars(found[0]), log=found[1])


def list_activity(
    fleet: Fleet, *, before: int | None = None, limit: int = 50, reports: bool = False
) -> list[Entry]:
    """List the audit log, the newest entry first. `reports` adds the updates of machines.

    Pass the last `id` as `before` to get the next page.
    """
    _check_limit(limit)
    with fleet.store.read() as db:
        last = None if before is None else max(min(before, 2**62), 0)
        return activity.latest(db, limit, last, reports=reports)


def _status_text(machine: Machine, rollout: Rollout | None, decision: policy.Decision) -> str:
    text = progress.describe(progress.of(machine), machine.waits_for)
    if machine.status is not Status.CURRENT or machine.waits_for:
        return text
    if decision.unfit:
        return f"cannot get {decision.unfit.version} in its variant"
    if machine.pin:
        return f"pinned to {machine.pin}"
    if rollout and rollout.state in waves.LIVE and waves.needs(machine, rollout):
        return f"waits for {rollout.version} in wave {waves.wave_of(machine, rollout)}"
    return text


def _place(
    machine: Cell | Machine, rollouts: dict[str, Rollout]
) -> tuple[int | None, Stage | None]:
    rollout = rollouts.get(machine.group_name)
    return (waves.place(machine, rollout) if rollout else None) or (None, None)


def _check_limit(limit: int) -> None:
    if not 1 <= limit <= MAX_PAGE:
        raise UserError(f"a page has from 1 to {MAX_PAGE:,} entries", code=USAGE_EXIT)


def _position(cursor: str) -> Position:
    try:
        group, alias, machine_id = (
            json.loads(base64.urlsafe_b64decode(cursor)) if cursor else [""] * 3
        )
        if b"\0" not in (group + alias + machine_id).encode():
            return group, alias, machine_id
    except (ValueError, TypeError, AttributeError, RecursionError):
        pass
    raise UserError("the position of the page is not valid", code=USAGE_EXIT)
