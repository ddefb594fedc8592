"""Answer Omaha requests: store what machines report, decide, and build the responses.

Many requests share one transaction, because writing to disk takes much longer than deciding.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from sqlalchemy import Connection

from proa.server.model import Machine, Rollout, Status, Trust, stamp
from proa.server.repository.catalogue import Catalogue, Release
from proa.server.store import events, health_reports, machines, settings
from proa.server.store.database import Store
from proa.server.updates import (
    applications,
    attrition_records,
    blocks,
    enrolment,
    health,
    lagging,
    lifecycle,
    pace,
    policy,
    progress,
    quota,
    waves,
)
from proa.server.updates.earlier_releases import lock_proofs, unreported_variant
from proa.server.updates.enrolment import Replayed
from proa.server.updates.figure_intake import FigureIntake
from proa.server.updates.log_limit import LogLimit
from proa.server.updates.policy import Decision
from proa.server.updates.progress import UpdateProgress
from proa.server.updates.wave_assignment import WaveAssigner
from proa.wire import omaha, variant
from proa.wire.disk_trouble import DiskTrouble
from proa.wire.omaha import (
    AppRequest,
    AppResponse,
    EventResult,
    Package,
    Request,
    Response,
    UpdateCheck,
)
from proa.wire.report import Signed
from proa.wire.text import printable

SERVER_NAME = "proa"
REJECTED = "rejected"
"""The value of ``trust`` in the answer to a request that lacks its machine's signature."""

# Real clients send one app, and queue at most 50 events.
MAX_APPS = 8
_MAX_EVENTS = 64
# In characters. PostgreSQL limits the size of what an index has of one machine.
_MAX_ID = 128
_MAX_ALIAS = 253
_MAX_NAME = 80
_OUR_APP = omaha.bare_app_id(omaha.DEFAULT_APP_ID)
_log = logging.getLogger("proa.server")
untrusted_log = logging.getLogger("proa.server.untrusted")
"""For lines that anybody can cause. A running server limits them."""


class CheckRequest(NamedTuple):
    """An update check or a report, and how it has reached the server."""

    request: Request
    base: str
    """The URL of this server, without a final slash."""
    ip: str
    """The client's address."""
    signed: Signed | None = None
    """The request's verified signature, if it has one."""


def answer(
    store: Store,
    catalogue: Catalogue,
    checks: Sequence[CheckRequest],
    now: datetime,
    log_limit: LogLimit | None = None,
) -> list[Response | Replayed]:
    """Answer requests. What they have reported is on disk when this returns.

    Checks that change nothing are logged only as far as ``log_limit`` allows.
    """
    with store.write() as db:
        batch = _Batch(db, catalogue, checks, now)
        responses = [batch.answer(check) for check in checks]
        batch.save()
    if log_limit:
        for machine, app, decision in batch.unchanged[: log_limit.take(len(batch.unchanged))]:
            batch.log_answer(machine, app, decision)
    for log, line in batch.log_lines:
        log.info("%s", printable(line))
    return responses


class _Batch:
    """The requests of one transaction, and what they change."""

    def __init__(
        self, db: Connection, catalogue: Catalogue, checks: Sequence[CheckRequest], now: datetime
    ) -> None:
        self._db = db
        self._catalogue = catalogue
        self._now = now
        self._timestamp = stamp(now)
        self._clock = settings.clock(db)
        self._assigner = WaveAssigner(db, self._clock.seconds)
        apps = [app for check in checks for app in check.request.apps[:MAX_APPS]]
        self._stored = machines.get(db, {app.machine_id for app in apps})
        self._figures = FigureIntake(db, {app.machine_id for app in apps if app.figures}, now)
        self._changed: dict[str, Machine] = {}
        self._returned: list[Machine] = []
        self._were_missing: dict[str, Machine] = {}
        self._events: list[events.StoredEvent] = []
        self._activity: list[tuple[str, str]] = []
        self._health_reports: dict[str, health_reports.NewReport] = {}
        self._rollouts_to_judge: dict[int, Rollout] = {}
        self._verdicts: dict[tuple[str, str], list[events.VerdictReport]] = {}
        self._quota = quota.Quota(db, catalogue, self._assigner.groups)
        self.log_lines: list[tuple[logging.Logger, str]] = []
        self.unchanged: list[tuple[Machine, AppRequest, Decision]] = []

    def answer(self, check: CheckRequest) -> Response | Replayed:
        try:
            apps = tuple(self._answer(app, check) for app in check.request.apps[:MAX_APPS])
        except Replayed as error:
            return error
        return Response(SERVER_NAME, apps)

    def save(self) -> None:
        """Store the changes, and judge the rollouts in which a machine has failed."""
        self._flush()
        self._figures.save()
        attrition_records.observe_returns(
            self._db, ((self._assigner.source(machine), machine) for machine in self._returned)
        )
        for rollout in self._rollouts_to_judge.values():
            lifecycle.judge(self._db, rollout, self._now)

    def _flush(self) -> None:
        """Write the changes so far to the database."""
        machines.save(
            self._db, ((self._stored.get(key), new) for key, new in self._changed.items())
        )
        back = [(old, self._changed[key]) for key, old in self._were_missing.items()]
        applications.save(self._db, self._health_reports, back, self._now)
        self._health_reports = {}
        self._were_missing = {}
        self._assigner.mark_stored()
        self._stored |= self._changed
        quota.add_events(self._db, self._stored, self._events)
        quota.add_reports(self._db, self._stored, self._activity, self._now)
        self._changed = {}
        self._events = []
        self._activity = []

    def _answer(self, app: AppRequest, check: CheckRequest) -> AppResponse:
        if omaha.bare_app_id(app.app_id) != _OUR_APP:
            update = UpdateCheck("noupdate") if app.update_check else None
            return AppResponse(
                app_id=app.app_id,
                status="error-unknownApplication",
                ping=app.ping,
                update_check=update,
                events=len(app.events),
            )

        before = self._changed.get(app.machine_id) or self._stored.get(app.machine_id)
        is_authentic = before is None or enrolment.is_authentic(
            before, check.signed, app.version, self._catalogue
        )
        machine = self._reported(before, app, check.ip)
        if is_authentic and 0 < len(app.machine_id) <= _MAX_ID:
            machine, decision, interval = self._apply_request(before, machine, app, check)
            machine = self._with_lag(before, machine)
            self._keep(before, machine, app)
        else:
            # A machine that has lost its key still gets updates, like one that is not approved.
            machine = machine._replace(trust=Trust.PENDING)
            decision = self._decide(machine, check)
            interval = self._clock.slow_interval
            if before:
                self._changed[before.machine_id] = before._replace(rejected_at=self._timestamp)

        if app.update_check:
            if before is None or _has_changed(before, machine) or _is_manual(check):
                self.log_answer(machine, app, decision)
            else:
                self.unchanged.append((machine, app, decision))
        return self._response(machine, app, check, decision, interval, is_authentic=is_authentic)

    def _keep(self, before: Machine | None, machine: Machine, app: AppRequest) -> None:
        """Record the result of a genuine request, for the next flush."""
        if admitted := self._quota.admit(before, machine):
            self._changed[machine.machine_id] = admitted
        if before and before.missing:
            self._returned.append(before)
            if admitted and not machine.missing and machine.trust is not Trust.PENDING:
                self._were_missing[machine.machine_id] = before
        if before and app.leaving:
            attrition_records.observe_shutdown(self._db, self._assigner.source(machine), machine)
        lock_proofs.confirm(self._db, machine, app, self._now)

    def _response(
        self,
        machine: Machine,
        app: AppRequest,
        check: CheckRequest,
        decision: Decision,
        interval: int,
        *,
        is_authentic: bool,
    ) -> AppResponse:
        status = "ok"
        update_check = None
        withheld = ""
        if app.update_check:
            update_check = _update_check(decision, check.base, interval)
            if decision.unknown_group:
                status = omaha.UNKNOWN_GROUP
            if check.signed and not decision.release and _is_manual(check):
                withheld = policy.withheld(machine, self._assigner.source(machine).current)
        trust = ""
        if check.signed:
            trust = machine.trust if is_authentic else REJECTED
        figures_after = None
        if app.figures and trust == Trust.SIGNED:
            figures_after = self._figures.add(machine.machine_id, app.figures)
        return AppResponse(
            app_id=app.app_id,
            status=status,
            ping=app.ping,
            update_check=update_check,
            events=len(app.events),
            blocked=self._block(machine, decision),
            watch=progress.is_watched(machine),
            trust=trust,
            withheld=withheld,
            figures_after=figures_after,
            figures_pause=0 if figures_after is None else self._figures.pause,
            send_health=is_authentic and health.lacks_report(machine, app),
            enrolment_problem=machine.enrolment_problem if is_authentic and check.signed else "",
        )

    def _reported(self, before: Machine | None, app: AppRequest, ip: str) -> Machine:
        """Return a machine with the fields that its request reports."""
        machine = before or Machine(
            machine_id=app.machine_id,
            hash=machines.hash_of(app.machine_id),
            first_seen=self._timestamp,
            status_since=self._timestamp,
        )
        reported = app.variant if variant.NAME.fullmatch(app.variant) else ""
        return machine._replace(
            alias=app.machine_alias[:_MAX_ALIAS],
            version=app.version[:_MAX_NAME],
            next_version=app.next_version,
            group_name=app.track[:_MAX_NAME],
            board=app.board[:_MAX_NAME],
            variant=reported or unreported_variant.infer(app.version, self._catalogue),
            reports_variant=int(bool(reported)),
            degraded=int(app.disk_trouble or DiskTrouble.DEVICE) if app.disk_problem else 0,
            disk_problem=app.disk_problem,
            oem=app.oem,
            aleph_version=app.aleph_version,
            boot_id=app.boot_id,
            ip=ip,
            waits_for=app.waits_for,
            missing=int(app.leaving),
            off=int(app.leaving),
            signs_lock=int(app.signs_lock),
            has_window=int(app.window_in is not None),
            last_seen=self._timestamp,
        )

    def _apply_request(
        self, before: Machine | None, machine: Machine, app: AppRequest, check: CheckRequest
    ) -> tuple[Machine, Decision, int]:
        """Return a machine after its request, its offer, and the seconds until its next check."""
        refusal = machine.enrolment_problem
        machine = enrolment.enrol(self._db, machine, check.signed, self._now)
        if machine.enrolment_problem not in ("", refusal):
            self._log_later(machine, f"cannot enrol: {machine.enrolment_problem}")
        machine = self._with_status(machine, self._add_events(machine, app))
        if app.update_check or app.health:
            machine = self._with_health(machine, app)
        elif before and before.missing and not machine.missing:
            machine = machine._replace(health_digest="")  # its last report is outdated
        rollout = self._assigner.source(machine).current
        stage = machine.stage
        machine = self._assigner.after_report(before, machine, app)
        if rollout and machine.stage is not stage and machine.stage in waves.FAILED:
            self._rollouts_to_judge[rollout.id] = rollout
        # Somebody who asks for the update does not wait for the reboot window.
        window_in = None if _is_manual(check) else app.window_in
        if app.update_check:
            machine = self._assigner.after_check(machine, window_in)
        decision = self._decide(machine, check)
        if app.update_check or any(event.result == EventResult.CANCELLED for event in app.events):
            status = progress.after_check(progress.of(machine), app, decision)
            machine = self._with_status(machine, status)
        elif app.next_version:
            machine = self._with_status(machine, UpdateProgress(Status.STAGED, app.next_version))
        interval = pace.interval(machine, rollout, self._clock)
        due = pace.due(machine, rollout, self._clock, interval if check.signed else None, window_in)
        # Only the answer to an update check changes the machine's interval.
        if not app.update_check:
            due = max(due, machine.due)
        return machine.with_due(due), decision, interval

    def _decide(self, machine: Machine, check: CheckRequest) -> Decision:
        channel, rollout, earlier = self._assigner.source(machine)
        manual = _is_manual(check)
        return policy.decide(
            machine, channel, rollout, self._catalogue, self._now, manual=manual, earlier=earlier
        )

    def _with_status(self, machine: Machine, new: UpdateProgress) -> Machine:
        if new == (machine.status, machine.status_version):
            return machine
        return machine._replace(
            status=new.status, status_version=new.version, status_since=self._timestamp
        )

    def _with_lag(self, before: Machine | None, machine: Machine) -> Machine:
        channel = self._assigner.source(machine).channel
        return self._assigner.count(
            machine, lagging.after_check(machine, before, channel, self._now)
        )

    def _with_health(self, machine: Machine, app: AppRequest) -> Machine:
        update = health.after_check(machine, app, self._now)
        if update.report is not None:
            self._health_reports[machine.machine_id] = update.report
        if update.activity:
            self._activity.append((machine.machine_id, update.activity))
            self._log_later(machine, update.activity)
        return update.machine

    def _add_events(self, machine: Machine, app: AppRequest) -> UpdateProgress:
        """Keep the events of a request, and return the machine's progress after them."""
        status = progress.of(machine)
        for event in filter(progress.is_news, app.events[-_MAX_EVENTS:]):
            status = progress.after_event(status, event)
            errorcode = None if event.errorcode is None else omaha.mask_error(event.errorcode)
            self._events.append(
                events.StoredEvent(
                    machine_id=machine.machine_id,
                    at=self._timestamp,
                    type=event.type,
                    result=event.result,
                    errorcode=errorcode,
                    version=machine.version,
                    previous_version=event.previous_version or "",
                    error_version=status.version,
                    reason=event.reason or "",
                    log=event.log or "",
                    compared=event.compared or "",
                )
            )
            if reason := progress.reason(event):
                text = f"{progress.describe(status)}: {reason}"
            elif status.status is Status.CURRENT:
                text = f"updated from {event.previous_version} to {app.version}"
            else:
                continue
            self._verdicts.clear()
            self._activity.append((machine.machine_id, text))
            self._log_later(machine, text)
        return status

    def _block(self, machine: Machine, decision: Decision) -> str:
        """Return why the machine's group must not start the offered version, or ""."""
        if decision.release is None or not decision.blockable:
            return ""
        group = machine.group_name
        version = decision.release.version
        key = (group, version)
        if key not in self._verdicts:
            if self._activity:
                self._flush()  # the verdicts of this batch count, too
            self._verdicts[key] = blocks.reports(self._db, group, version)
        return blocks.explain(self._verdicts[key], group, version, machine.machine_id)

    def log_answer(self, machine: Machine, app: AppRequest, decision: Decision) -> None:
        outcome = f"offered {decision.release.version}" if decision.release else "no update:"
        self._log_later(machine, f"({app.track}, {app.version}): {outcome} {decision.explanation}")

    def _log_later(self, machine: Machine, text: str) -> None:
        """Add a line to log once the transaction has been committed."""
        separator = " " if text.startswith("(") else ": "
        log = untrusted_log if machine.trust is Trust.PENDING else _log
        self.log_lines.append((log, f"{machine.name or 'machine without an ID'}{separator}{text}"))


def _has_changed(before: Machine, after: Machine) -> bool:
    return (
        before.status != after.status
        or before.status_version != after.status_version
        or before.group_name != after.group_name
    )


def _is_manual(check: CheckRequest) -> bool:
    """Return whether a person has started an update check."""
    return check.request.install_source == "ondemandupdate"


def _update_check(decision: Decision, base: str, interval: int) -> UpdateCheck:
    if decision.unknown_group:
        return UpdateCheck("error-internal")
    return _offer(decision.release, base, interval)


@functools.lru_cache(maxsize=64)
def _offer(release: Release | None, base: str, interval: int) -> UpdateCheck:
    if release is None:
        return UpdateCheck("noupdate", poll_interval=interval)
    return UpdateCheck(
        "ok",
        codebases=(f"{base}/repository/targets/{release.version}/",),
        version=release.version,
        packages=tuple(Package(file.name, file.size, file.sha1_b64) for file in release.files),
        poll_interval=interval,
        sha256_b64=release.files[0].sha256_b64,
        disable_payload_backoff=True,
    )
