"""Handle machines whose release cannot sign its reports.

These releases lack three more features, so the missing key stands for all of them: unstaging a
version that is no longer offered, reporting a trial, and following the server's check interval.
Other Omaha clients behave the same way.
"""

from __future__ import annotations

from collections.abc import Mapping

import sqlalchemy as sa

from proa.server.model import Bucket, Machine, Rollout, Stage, Trust
from proa.server.store import machines
from proa.server.updates import waves


def cannot_unstage(machine: Machine) -> bool:
    """Return whether a machine keeps a staged version after the offer has ended."""
    return not machine.public_key


def ignores_check_interval(machine: Machine) -> bool:
    """Return whether a machine checks for updates by its own timer."""
    return not machine.public_key


def starts_without_offer(machine: Machine, version: str) -> bool:
    """Return whether a machine will start a version even if it is no longer offered."""
    return machine.next_version == version and cannot_unstage(machine)


def needs_offer_to_start(version: str) -> sa.ColumnElement[bool]:
    """Return the SQL condition for the opposite of :func:`starts_without_offer`."""
    return machines.has_key() | machines.has_not_staged(version)


def count_unstoppable(buckets: Mapping[Bucket, int]) -> int:
    """Return how many machines have staged a rollout's version, and may not unstage it."""
    return sum(
        number
        for bucket, number in buckets.items()
        if bucket.stage is Stage.STAGED and bucket.trust is Trust.UNSIGNED
    )


def may_be_on_trial(machine: Machine, before: Stage, rollout: Rollout, now: int) -> bool:
    """Return whether a machine that runs a rollout's version could be on an unreported trial.

    ``before`` is its previous stage. Such a machine reports only the commit. If that report is
    lost, the trial counts as over after ``silent_seconds``.
    """
    if machine.public_key or before not in waves.UNDECIDED:
        return False
    return before is Stage.STAGED or now - machine.stage_since < rollout.rules.silent_seconds
