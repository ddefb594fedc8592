"""Test whether machines vanish more often with a new version than without it. Pure functions.

Autoscalers, power cuts and people remove machines all the time. So the machines that are trying the
version are compared with a control group: the other machines of their channel. A machine that
returns was no loss, so an outage or a night does not excuse later deaths.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from proa.server.model import Bucket, Machine, Rollout, RolloutState, Stage
from proa.server.updates import waves

_SIGNIFICANCE = 0.001
"""A difference counts only if its p-value is below this."""
_MINIMUM_RATIO = 2
"""The rates must also differ by this factor. In a large fleet, any difference is significant."""
_SHUTDOWNS_PER_LOSS = 10
"""This many shutdowns count as one loss, because a rebooting machine cannot report a shutdown."""
_SMALLEST_TURNOVER = 4
"""Fewer new machines do not show that machines are replaced all the time."""


@dataclass(frozen=True)
class Sample:
    """How many machines have vanished, and in how much running time."""

    vanished: int = 0
    seconds: int = 0
    """The running time of all observed machines together."""

    def __add__(self, other: Sample) -> Sample:
        return Sample(self.vanished + other.vanished, self.seconds + other.seconds)


_RETURN = Sample(vanished=-1)


@dataclass(frozen=True)
class Attrition:
    """The losses of machines in a channel."""

    earlier: Sample = Sample()
    """The losses before the current rollout. Each new rollout halves their weight."""
    control: Sample = Sample()
    """The losses during the current rollout, among machines that were not trying its version."""
    trying: Sample = Sample()
    """The losses during the current rollout, among machines that were trying its version."""
    shutdowns: int = 0
    """The shutdowns of control machines that do not count in ``earlier`` yet."""


@dataclass(frozen=True)
class Turnover:
    """How many machines have joined a channel around an outage of the server."""

    machines: int
    """The machines that it had when the outage began."""
    joined_before: int
    """Those of them that were younger than the outage was long."""
    joined_since: int
    """The machines that have first reported after the outage."""

    def explains(self, *, lost: int, among: int) -> bool:
        """Return whether it is usual to lose ``lost`` machines ``among`` so many in that time."""
        replaced = min(self.joined_before, self.joined_since)
        if replaced < _SMALLEST_TURNOVER:
            return False
        usually_left = 1 - replaced / self.machines
        return among - lost >= round(among * usually_left**_MINIMUM_RATIO)


def is_trying(machine: Bucket | Machine, rollout: Rollout | None) -> bool:
    """Return whether a machine would count as silent in a rollout if it vanished now."""
    if rollout is None or machine.rollout != rollout.id or machine.settled:
        return False
    return machine.stage in (*waves.STARTED, Stage.HEALTHY)


def is_control(machine: Bucket | Machine, rollout: Rollout | None) -> bool:
    """Return whether a machine that is not trying the version belongs to the control group."""
    if rollout is None or machine.version != rollout.version or machine.settled:
        return True
    # It has got the version in another way, such as from an image, or before a restore.
    return rollout.state is RolloutState.DONE


def with_shutdown(attrition: Attrition) -> Attrition:
    """Return the record after a machine of the control group has reported a shutdown."""
    losses, shutdowns = divmod(attrition.shutdowns + 1, _SHUTDOWNS_PER_LOSS)
    earlier = attrition.earlier + Sample(vanished=losses)
    return replace(attrition, earlier=earlier, shutdowns=shutdowns)


def without_shutdown(attrition: Attrition) -> Attrition:
    """Return the record after a machine of the control group has returned from a shutdown."""
    if attrition.shutdowns or not attrition.earlier.vanished:
        return replace(attrition, shutdowns=max(attrition.shutdowns - 1, 0))
    earlier = attrition.earlier + _RETURN
    return replace(attrition, earlier=earlier, shutdowns=_SHUTDOWNS_PER_LOSS - 1)


def without_loss(attrition: Attrition, *, was_trying: bool) -> Attrition:
    """Return the record after a machine that had vanished has returned.

    The record does not say when a machine has vanished, so this takes back the newest loss.
    """
    if was_trying and attrition.trying.vanished:
        return replace(attrition, trying=attrition.trying + _RETURN)
    if not was_trying and attrition.control.vanished:
        return replace(attrition, control=attrition.control + _RETURN)
    if not was_trying and attrition.earlier.vanished:
        return replace(attrition, earlier=attrition.earlier + _RETURN)
    return attrition


def for_next_rollout(attrition: Attrition, *, was_good: bool) -> Attrition:
    """Return the record for a new rollout. ``was_good`` is whether the previous one was done."""
    older = attrition.earlier
    halved = Sample((older.vanished + 1) // 2, older.seconds // 2)
    trying = attrition.trying if was_good else Sample()
    return Attrition(earlier=halved + attrition.control + trying, shutdowns=attrition.shutdowns)


def is_unusual(silent: int, attrition: Attrition) -> bool:
    """Return whether more machines are ``silent`` than the control group explains.

    The losses must exceed both the long-term rate and the rate during this rollout, because an
    outage hits both groups at once.
    """
    trying = Sample(silent, attrition.trying.seconds)
    always = attrition.earlier + attrition.control
    return _exceeds(trying, always) and _exceeds(trying, attrition.control)


def _exceeds(trying: Sample, control: Sample) -> bool:
    """Return whether the rate of losses is significantly higher than in the control group."""
    if not control.vanished or not control.seconds:
        return trying.vanished > 0
    if trying.vanished * control.seconds <= _MINIMUM_RATIO * control.vanished * trying.seconds:
        return False
    # If the version is harmless, each loss hits a group in proportion to its running time.
    share = max(trying.seconds, 1) / (max(trying.seconds, 1) + control.seconds)
    return (
        _binomial_tail(trying.vanished, trying.vanished + control.vanished, share) < _SIGNIFICANCE
    )


def _binomial_tail(hits: int, trials: int, chance: float) -> float:
    """Return the probability of at least so many hits."""
    misses = trials - hits
    ways = math.lgamma(trials + 1) - math.lgamma(hits + 1) - math.lgamma(misses + 1)
    term = math.exp(ways + hits * math.log(chance) + misses * math.log1p(-chance))
    tail = term
    for more in range(hits, trials):
        term *= (trials - more) / (more + 1) * chance / (1 - chance)
        if term <= tail * 1e-9:
            break
        tail += term
    return tail
