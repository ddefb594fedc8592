"""Estimate when the waves of a rollout open, and detect that it is overdue."""

from __future__ import annotations

from sqlalchemy import Connection

from proa.server.model import (
    Rollout,
    RolloutState,
    ServerClock,
)
from proa.server.store import settings
from proa.server.updates import judging, membership, pace, waves
from proa.server.updates.evidence import Evidence
from proa.wire.words import duration

# What an update takes on a machine, until a wave has shown it.
_INSTALL_SECONDS = 300
_OVERDUE_MARGIN = 3600


def overdue(db: Connection, rollout: Rollout) -> str:
    """Return a sentence if a rollout has not advanced for longer than its rules allow, or ""."""
    if rollout.state is not RolloutState.RUNNING:
        return ""
    return overdue_note(membership.evidence(db, rollout), settings.clock(db))


def overdue_note(evidence: Evidence, clock: ServerClock) -> str:
    """Like :func:`overdue`, for a caller that already has the evidence."""
    rollout = evidence.rollout
    allowed = rollout.rules.patience_seconds
    if evidence.with_window:
        allowed = max(allowed, waves.WINDOW_PERIOD)
    waited = clock.seconds - rollout.opened
    is_late = waited > allowed + rollout.rules.healthy_seconds + _OVERDUE_MARGIN
    if not rollout.current or rollout.state is not RolloutState.RUNNING or not is_late:
        return ""
    name = f"The rollout of {rollout.version} on {rollout.channel}"
    wave = rollout.final_wave or rollout.wave
    return f"{name} is overdue: wave {wave} has not ended for {duration(waited)}."


def seconds_until(
    evidence: Evidence, wave: int, clock: ServerClock, *, has_unsigned: bool
) -> int | None:
    """Estimate the seconds until a wave opens.

    Return None if that depends on a person or a reboot window, or if the open wave is far too late.
    ``has_unsigned`` is whether some machines check for updates by their own, slower timer.
    """
    rollout = evidence.rollout
    between = range(rollout.wave + 1, wave + 1)
    needs_person = any(judging.needs_approval(rollout, number) for number in between)
    if rollout.state is not RolloutState.RUNNING or needs_person or evidence.with_window:
        return None
    checks = 2 * (pace.TIMER_SECONDS if has_unsigned else clock.fast_interval)
    wave_seconds = rollout.rules.healthy_seconds + _INSTALL_SECONDS + checks
    for number, seconds in enumerate(rollout.durations, start=1):
        if number not in rollout.forced:
            wave_seconds = seconds
    waited = clock.seconds - rollout.opened
    if waited > 2 * wave_seconds + rollout.rules.silent_seconds:
        return None
    if rollout.final_wave:  # only the last machines of the last wave are left
        return max(wave_seconds // 2 - waited, wave_seconds // 10)
    return max(wave_seconds - waited, wave_seconds // 10) + max(len(between) - 1, 0) * wave_seconds
