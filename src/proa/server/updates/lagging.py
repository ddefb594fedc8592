"""Detect running machines that stay behind the version of their channel or pin."""

from __future__ import annotations

from datetime import datetime, timedelta

from proa.server.model import Channel, Machine, Trust, stamp
from proa.server.updates import waves

GRACE_PERIOD = timedelta(days=1)
GRACE_PERIOD_WITH_WINDOW = timedelta(days=8)
"""A reboot window may be weekly."""


def after_check(
    machine: Machine, before: Machine | None, channel: Channel | None, now: datetime
) -> Machine:
    """Return a machine with ``behind_since`` and ``lagging`` updated after its check."""
    if not _is_behind(machine, channel):
        return machine._replace(behind_since="", lagging=0) if machine.behind_since else machine
    if before is None or not machine.behind_since or before.version != machine.version:
        return machine._replace(behind_since=stamp(now), lagging=0)
    if machine.lagging:
        return machine
    since = datetime.fromisoformat(machine.behind_since)
    # The time in which it was off does not count, unless it has a reboot window.
    if before.missing and not machine.has_window:
        since += now - datetime.fromisoformat(before.last_seen)
        machine = machine._replace(behind_since=stamp(since))
    grace_period = GRACE_PERIOD_WITH_WINDOW if machine.has_window else GRACE_PERIOD
    return machine._replace(lagging=1) if now - since > grace_period else machine


def _is_behind(machine: Machine, channel: Channel | None) -> bool:
    if machine.trust is Trust.PENDING:
        return False
    if machine.pin:
        return machine.version != machine.pin
    if channel is None or channel.version is None or machine.version == channel.version:
        return False
    return not waves.is_older(channel.version, machine.version)
