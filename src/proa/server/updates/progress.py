"""Derive a machine's status and its stage in a rollout from its reports. Pure functions."""

from __future__ import annotations

from typing import NamedTuple

from proa.server.model import Machine, Rollout, RolloutState, Stage, Status, WaitKind
from proa.server.updates import admission, waves
from proa.server.updates.earlier_releases import unsigned
from proa.server.updates.policy import Decision
from proa.wire import health_report, omaha
from proa.wire.omaha import AppRequest, ErrorCode, Event, EventResult, EventType

SETTLE_SECONDS = 24 * 3600
"""After a machine has been healthy for so long, new trouble is not blamed on the release."""

_HAS_COMMITTED = (Stage.COMMITTED, Stage.HEALTHY, Stage.UNHEALTHY)
_WATCHED = (Stage.ON_TRIAL, *_HAS_COMMITTED, Stage.EXCUSED)
_VERDICTS = {Status.ROLLED_BACK: Stage.BAD, Status.DEFERRED: Stage.INCONCLUSIVE}


class UpdateProgress(NamedTuple):
    """A machine's status and the version that it refers to."""

    status: Status = Status.SEEN
    version: str = ""


def of(machine: Machine) -> UpdateProgress:
    """Return a machine's stored progress."""
    return UpdateProgress(machine.status, machine.status_version)


def after_event(before: UpdateProgress, event: Event) -> UpdateProgress:
    """Return a machine's progress after it reported ``event``."""
    failed = event.error_version or before.version
    match event.type, event.result:
        case _, EventResult.ERROR:
            rolled_back = omaha.mask_error(event.errorcode or 0) == ErrorCode.ROLLBACK
            return UpdateProgress(Status.ROLLED_BACK if rolled_back else Status.FAILED, failed)
        case _, EventResult.DEFERRED:
            return UpdateProgress(Status.DEFERRED, failed)
        case EventType.UPDATE_COMPLETE, EventResult.CANCELLED:
            return UpdateProgress(Status.OFFERED, before.version)
        case EventType.DOWNLOAD_STARTED, EventResult.SUCCESS:
            return UpdateProgress(Status.DOWNLOADING, before.version)
        case EventType.DOWNLOAD_FINISHED, EventResult.SUCCESS:
            return UpdateProgress(Status.DOWNLOADED, before.version)
        case ((EventType.UPDATE_COMPLETE | EventType.INSTALLED), EventResult.SUCCESS):
            return UpdateProgress(Status.STAGED, before.version)
        case EventType.UPDATE_COMPLETE, EventResult.SUCCESS_REBOOT if is_news(event):
            return UpdateProgress(Status.CURRENT, before.version)
    return before


def after_check(before: UpdateProgress, app: AppRequest, decision: Decision) -> UpdateProgress:
    """Return a machine's progress after its update check was answered with ``decision``."""
    if decision.unknown_group:
        return UpdateProgress(Status.UNKNOWN_GROUP)
    offered = decision.release.version if decision.release else None
    failed = before.status in (Status.FAILED, Status.ROLLED_BACK)
    if app.next_version and not failed and offered in (None, app.next_version):
        return UpdateProgress(Status.STAGED, app.next_version)
    if offered is not None:
        # Keep the status of a machine that is installing this version, or that failed to.
        same_offer = before.version == offered and before.status is not Status.CURRENT
        return before if same_offer else UpdateProgress(Status.OFFERED, offered)
    if failed and before.version != app.version:
        return before
    return UpdateProgress(Status.CURRENT, app.version)


def is_news(event: Event) -> bool:
    """Return True unless ``event`` is the one that update_engine sends with every check.

    That event is "complete after reboot" without a previous version.
    """
    routine = (EventType.UPDATE_COMPLETE, EventResult.SUCCESS_REBOOT)
    has_previous = event.previous_version not in (None, "", "0.0.0.0")  # noqa: S104 - a version
    return (event.type, event.result) != routine or has_previous


def _versions_left(app: AppRequest) -> list[str | None]:
    """Return the previous version of each commit in a request."""
    commit = (EventType.UPDATE_COMPLETE, EventResult.SUCCESS_REBOOT)
    events = filter(is_news, app.events)
    return [event.previous_version for event in events if (event.type, event.result) == commit]


def describe(progress: UpdateProgress, waits_for: str = "") -> str:
    """Return a machine's progress as text. ``waits_for`` is why it does not reboot yet."""
    if WaitKind.of(waits_for) is WaitKind.CLOCK:
        return waits_for
    version = progress.version
    return {
        Status.SEEN: "no update check yet",
        Status.UNKNOWN_GROUP: "unknown group",
        Status.CURRENT: waits_for if WaitKind.of(waits_for) is WaitKind.TRIAL else "up to date",
        Status.OFFERED: f"{version} blocked" if waits_for else f"{version} offered",
        Status.DOWNLOADING: f"downloading {version}",
        Status.DOWNLOADED: f"{version} downloaded",
        Status.STAGED: f"{version} staged; {waits_for or 'waiting to start'}",
        Status.DEFERRED: f"{version} deferred",
        Status.FAILED: f"update to {version} failed" if version else "update failed",
        Status.ROLLED_BACK: f"rolled back from {version}" if version else "rolled back",
    }[progress.status]


def reason(event: Event) -> str:
    """Return why an event's update has not succeeded, or ""."""
    if event.result == EventResult.ERROR:
        return event.reason or omaha.describe(event.errorcode or 0)
    # update_engine also defers updates, but gives no reason.
    return (event.reason or "") if event.result == EventResult.DEFERRED else ""


def in_rollout(machine: Machine, app: AppRequest, rollout: Rollout, now: int) -> Machine:
    """Return a machine with its stage in a rollout after a request.

    The machine must already have its new status. If it is not part of the rollout, and the request
    does not change that, it is returned unchanged.
    """
    is_member = machine.rollout == rollout.id
    before = machine.stage if is_member else Stage.NONE
    stage, problem = _stage(before, machine, app, rollout, now)
    if not is_member and stage in (Stage.NONE, Stage.WAITING):
        return machine
    if stage in (Stage.NONE, Stage.WAITING):
        return admission.outside(machine)
    if stage is before:
        is_settled = stage is Stage.HEALTHY and now - machine.stage_since >= SETTLE_SECONDS
        if is_settled and not machine.settled:
            return machine._replace(settled=1)
        return machine if problem in ("", machine.problem) else machine._replace(problem=problem)
    wave = machine.wave if waves.has_place(machine, rollout) else rollout.wave
    return machine._replace(
        rollout=rollout.id,
        wave=wave,
        stage=stage,
        stage_since=now,
        settled=machine.settled if is_member else 0,
        problem=problem,
    )


def _stage(
    before: Stage, machine: Machine, app: AppRequest, rollout: Rollout, now: int
) -> tuple[Stage, str]:
    """Return the new stage, and the problem behind it. That is "" if it has not changed."""
    if machine.version == rollout.version:
        return _while_running(before, machine, app, rollout, now)
    if not waves.is_older(machine.version, rollout.version):
        return Stage.NONE, ""
    if rollout.state is RolloutState.TAKEN_BACK and before in (*_HAS_COMMITTED, Stage.RETURNED):
        return Stage.RETURNED, ""
    if before in _HAS_COMMITTED and machine.pin == machine.version:
        return Stage.NONE, ""
    if failure := _failure(before, machine, app, rollout):
        return failure
    if before in (Stage.ON_TRIAL, Stage.DELAYED):
        return before, ""  # after a trial, the verdict follows
    is_staged = machine.next_version == rollout.version
    if before in _HAS_COMMITTED and machine.awaits_verdict:
        return before, ""  # a rollback by hand, whose report follows
    if before in _HAS_COMMITTED:
        # It has reported no rollback, so it was restored from a backup. It needs a new place.
        return Stage.WAITING, ""
    if waves.has_place(machine, rollout):
        return (Stage.STAGED if is_staged else Stage.OFFERED), ""
    if unsigned.starts_without_offer(machine, rollout.version):
        return Stage.STAGED, ""
    return Stage.WAITING, ""


def _failure(
    before: Stage, machine: Machine, app: AppRequest, rollout: Rollout
) -> tuple[Stage, str] | None:
    """Return the stage of a machine with an older version, if the new one has not worked on it."""
    for event in reversed(app.events):
        status, version = after_event(of(machine), event)
        if version == rollout.version and status in _VERDICTS and (text := reason(event)):
            return _VERDICTS[status], text
    if before in (Stage.BAD, Stage.INCONCLUSIVE, Stage.EXCUSED):
        return before, ""
    has_ended_trial = before is Stage.ON_TRIAL and machine.next_version != rollout.version
    has_gone_back = before is not Stage.NONE and rollout.version in _versions_left(app)
    if has_ended_trial or has_gone_back:
        return Stage.BAD, f"it runs {machine.version} again"
    if of(machine) == (Status.ROLLED_BACK, rollout.version):
        return Stage.BAD, "it has rolled back from this version before"
    return None


def _while_running(
    before: Stage, machine: Machine, app: AppRequest, rollout: Rollout, now: int
) -> tuple[Stage, str]:
    """Return the stage of a machine that runs the rollout's version, and its problem."""
    if machine.is_on_trial:
        return (before if before in _HAS_COMMITTED else Stage.ON_TRIAL), ""
    if unsigned.may_be_on_trial(machine, before, rollout, now) and not _versions_left(app):
        return Stage.ON_TRIAL, ""
    if before is Stage.NONE and not any(map(is_news, app.events)):
        return before, ""  # it was installed with this version, or updated before the rollout
    if before not in (*_HAS_COMMITTED, Stage.EXCUSED):
        return (Stage.UNHEALTHY, app.worse) if app.worse else (Stage.COMMITTED, "")
    has_checked_health = (
        app.update_check and not app.leaving and app.health != health_report.UNKNOWN
    )
    if not has_checked_health and not app.worse:
        return before, ""
    if app.worse:
        return (before if before is Stage.EXCUSED else Stage.UNHEALTHY), app.worse
    # A restore also settles machines that have not proved the version yet.
    if before is Stage.HEALTHY or (machine.settled and before is not Stage.COMMITTED):
        return Stage.HEALTHY, ""
    waited = now - machine.stage_since
    is_due = before is Stage.COMMITTED and waited >= rollout.rules.healthy_seconds
    return (Stage.HEALTHY if is_due else Stage.COMMITTED), ""


def is_watched(machine: Machine) -> bool:
    """Return whether a rollout needs to know if the machine stays healthy."""
    return machine.stage in _WATCHED
