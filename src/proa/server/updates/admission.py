"""Decide whether a machine that checks for updates gets or keeps a place in a wave.

These functions are pure. A *place* is the permission to try a rollout's version. No machine is
chosen in advance, so a wave consists of machines that are running when it opens.

A release with several variants gets a *scout* for each: one machine that tries the variant before
the others, whatever the size of the open wave.
"""

from __future__ import annotations

from proa.server.model import Bucket, Machine, Rollout, RolloutState, Stage
from proa.server.updates import sizing, waves
from proa.server.updates.earlier_releases import unsigned
from proa.server.updates.evidence import Evidence

_ADMITTING = (RolloutState.RUNNING, RolloutState.DONE)


def wants_place(machine: Bucket | Machine, rollout: Rollout) -> bool:
    """Return whether a machine could use a place in the open wave."""
    if rollout.state not in _ADMITTING or waves.has_place(machine, rollout):
        return False
    return waves.stage_of(machine, rollout) in waves.NOT_STARTED


def is_proving(machine: Machine, rollout: Rollout, now: int) -> bool:
    """Return whether a machine has committed a rollout's version too recently to be healthy."""
    if machine.rollout != rollout.id or machine.stage is not Stage.COMMITTED:
        return False
    return now - machine.stage_since < rollout.rules.healthy_seconds


def gets_place(machine: Machine, evidence: Evidence, window_in: int | None = None) -> bool:
    """Return whether a waiting machine is admitted to the open wave.

    ``window_in`` is the number of seconds until its reboot window opens, if it has one.
    """
    rollout = evidence.rollout
    variant = waves.variant_of(machine, rollout)
    if _needs_scout(evidence, variant):
        places = 1
        waiting = evidence.by_variant[variant][Stage.WAITING]
    elif waits_for_scout(machine, rollout):
        return False
    else:
        places = free_places(evidence)
        waiting = evidence.waiting
    if waves.stage_of(machine, rollout) is Stage.DELAYED:
        return places > waiting  # it has had its turn, so the others come first
    # While places are scarce, they go to machines that can reboot long before they would lose them.
    if window_in is not None and window_in > rollout.rules.patience_seconds // 2:
        return places >= waiting
    return places > 0


def free_places(evidence: Evidence) -> int:
    """Return how many more machines may be offered the version now, not counting scouts."""
    rollout = evidence.rollout
    below_limit = sizing.max_unproven(rollout, evidence.healthy) - evidence.unproven.total()
    if below_limit <= 0:
        return 0
    reserved = sum(
        _needs_scout(evidence, variant) and evidence.by_variant[variant][Stage.WAITING] > 0
        for variant in rollout.untried
    )
    return max(min(evidence.vacancies, below_limit) - reserved, 0)


def waits_for_scout(machine: Machine, rollout: Rollout) -> bool:
    """Return whether a machine without a place must wait until its variant has been tried."""
    first_free_wave = 2 if rollout.rules.canaries else 1
    return rollout.wave > first_free_wave and waves.variant_of(machine, rollout) in rollout.untried


def can_lose_place(machine: Machine, rollout: Rollout) -> bool:
    """Return whether a machine has a place, and would not start the version without an offer."""
    if not waves.has_place(machine, rollout) or waves.is_canary(machine, rollout):
        return False
    if unsigned.starts_without_offer(machine, rollout.version):
        return False
    return machine.stage in (*waves.NOT_STARTED, Stage.STAGED)


def keeps_place(machine: Machine, evidence: Evidence) -> bool:
    """Return whether a machine that can lose its place keeps it."""
    rollout = evidence.rollout
    if rollout.state not in (*_ADMITTING, RolloutState.NEEDS_APPROVAL):
        return False
    variant = waves.variant_of(machine, rollout)
    is_scout = variant in rollout.untried and evidence.unproven[variant] == 1
    return is_scout or evidence.unproven.total() <= sizing.max_unproven(rollout, evidence.healthy)


def with_place(machine: Machine, rollout: Rollout, now: int) -> Machine:
    """Return a machine as a member of the open wave."""
    stage = Stage.STAGED if machine.next_version == rollout.version else Stage.OFFERED
    if waves.stage_of(machine, rollout) is Stage.DELAYED:
        stage = Stage.DELAYED
    return machine._replace(
        rollout=rollout.id, wave=rollout.wave, stage=stage, stage_since=now, settled=0, problem=""
    )


def without_place(machine: Machine) -> Machine:
    """Return a machine that waits for a place again."""
    if machine.stage is Stage.DELAYED:
        return machine._replace(wave=0)
    return outside(machine)


def outside(machine: Machine) -> Machine:
    """Return a machine that takes part in no rollout."""
    return machine._replace(rollout=0, wave=0, stage=Stage.NONE, settled=0)


def _needs_scout(evidence: Evidence, variant: str) -> bool:
    """Return whether a variant is untried, and no machine is trying it."""
    rollout = evidence.rollout
    if variant not in rollout.untried or waves.has_canaries(rollout, rollout.wave):
        return False
    return not evidence.unproven[variant] and not evidence.by_variant[variant][Stage.HEALTHY]
