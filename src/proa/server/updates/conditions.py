"""Describe a machine's status, and why it needs attention. Pure functions."""

from __future__ import annotations

from enum import StrEnum

from proa.server.model import (
    Bucket,
    Channel,
    Health,
    Machine,
    Rollout,
    RolloutState,
    Status,
    Trust,
    WaitKind,
)
from proa.server.repository.catalogue import Catalogue
from proa.server.updates import policy, progress, waves

UP_TO_DATE = "up to date"


class Concern(StrEnum):
    """Why a machine needs attention, the most urgent first."""

    UNHEALTHY = "unhealthy"
    DISK_PROBLEM = "disk-problem"
    UPDATE_FAILED = "update-failed"
    UNKNOWN_GROUP = "unknown-group"
    MISSING = "missing"
    STOPPED_RELEASE = "stopped-release"
    UPDATE_DEFERRED = "update-deferred"
    NOT_APPROVED = "not-approved"


def concerns(machine: Bucket | Machine, rollout: Rollout | None) -> list[Concern]:
    """Return why a machine needs attention. ``rollout`` is the current one of its channel."""
    applies = {
        Concern.UNHEALTHY: health(machine) is Health.UNHEALTHY,
        Concern.DISK_PROBLEM: bool(machine.degraded),
        Concern.UPDATE_FAILED: machine.status in (Status.FAILED, Status.ROLLED_BACK),
        Concern.UNKNOWN_GROUP: machine.status is Status.UNKNOWN_GROUP,
        Concern.MISSING: bool(machine.missing and not machine.off),
        Concern.STOPPED_RELEASE: _runs_stopped_release(machine, rollout),
        Concern.UPDATE_DEFERRED: machine.status is Status.DEFERRED,
        Concern.NOT_APPROVED: machine.trust is Trust.PENDING,
    }
    return [concern for concern in Concern if applies[concern]]


def urgency(machine: Bucket | Machine, rollout: Rollout | None) -> int:
    """Return a rank: machines with concerns come first, then updating, idle and off ones."""
    if own_concerns := concerns(machine, rollout):
        return list(Concern).index(own_concerns[0])
    if machine.off:
        return len(Concern) + 2
    return len(Concern) + (1 if machine.status is Status.CURRENT else 0)


def health(machine: Bucket | Machine) -> Health:
    """Return a machine's present health. It is unknown while the machine does not report."""
    return Health.UNKNOWN if machine.missing else Health(machine.health)


def status_text(
    machine: Machine,
    channel: Channel | None,
    rollout: Rollout | None,
    decision: policy.Decision,
    catalogue: Catalogue,
) -> str:
    """Return a machine's status. ``decision`` is what its next update check would get."""
    if machine.status is not Status.CURRENT or machine.wait_kind in (
        WaitKind.TRIAL,
        WaitKind.CLOCK,
    ):
        return progress.describe(progress.of(machine), machine.waits_for)
    if machine.missing:
        return "shut down" if machine.off else "stopped reporting"
    if decision.unfit:
        return f"cannot get {decision.unfit.version} in its variant"
    if machine.pin:
        return f"pinned to {machine.pin}"
    if machine.version in catalogue.withdrawn:
        return f"runs {machine.version}, which was withdrawn"
    if rollout and (text := _in_rollout(machine, rollout)):
        return text
    if decision.release:
        return f"gets {decision.release.version} at its next check"
    if decision.awaited:
        return f"waits for {decision.awaited}"
    if channel is None:
        return "unknown group"
    return _against_channel(machine, channel, rollout)


def _runs_stopped_release(machine: Bucket | Machine, rollout: Rollout | None) -> bool:
    if rollout is None or machine.pin or machine.version != rollout.version:
        return False
    return rollout.state in (RolloutState.STOPPED, RolloutState.TAKEN_BACK)


def _in_rollout(machine: Machine, rollout: Rollout) -> str:
    """Return the status of an idle machine, if the rollout of its channel explains it."""
    if _runs_stopped_release(machine, rollout):
        return f"runs {rollout.version}, which was {rollout.state.replace('-', ' ')}"
    if not waves.needs(machine, rollout):
        return ""
    if rollout.state in waves.LIVE:
        return f"waits for {rollout.version}"
    if rollout.state is RolloutState.STOPPED:
        return f"does not get the stopped {rollout.version}"
    return ""


def _against_channel(machine: Machine, channel: Channel, rollout: Rollout | None) -> str:
    """Return the status of an idle machine that is offered nothing."""
    if machine.version == channel.version or (rollout and machine.version == rollout.version):
        return UP_TO_DATE
    if channel.version is None:
        return f"channel {channel.name} has no version"
    if waves.is_older(channel.version, machine.version):
        return f"ahead of channel {channel.name}"
    return f"does not get {channel.version}"
