"""Decide how many machines may try a release. Pure functions."""

from __future__ import annotations

from proa.server.model import Rollout, Rules

FACTOR = 10
"""How many machines may try a release for each one that runs it and is healthy."""


def max_unproven(rollout: Rollout, healthy: int) -> int:
    """Return how many machines may have a place without being healthy with the version yet.

    Wave sizes that the owner has chosen or forced take precedence.
    Scouts are admitted beyond it; see ``admission.gets_place``.
    """
    sizes = _chosen_sizes(rollout.rules)[: rollout.wave]
    forced = [rollout.sizes[wave] for wave in rollout.forced if wave < rollout.last_wave]
    return max(1, FACTOR * healthy, *sizes, *forced)


def first_plan(machines: int, rules: Rules, variants: int = 1) -> tuple[int, ...]:
    """Return the planned size of each wave: 1, 10, 100 and so on, unless the rules have sizes."""
    first = _usual_size(rules, 1) if rules.canaries else max(_usual_size(rules, 1), variants)
    first = min(first, max(machines, 1))
    return _forecast((first,), machines - first, rules)


def next_plan(rollout: Rollout, waiting: int, healthy: int | None) -> tuple[int, ...]:
    """Return the size of each wave, planned again when the open wave ends.

    ``waiting`` machines still need a place. The number of ``healthy`` machines limits the next
    wave, unless it is None.
    """
    opened = rollout.sizes[: rollout.wave]
    size = _forecast(opened, waiting, rollout.rules)[len(opened)]
    if healthy is not None and len(opened) >= len(_chosen_sizes(rollout.rules)):
        size = min(size, max_unproven(rollout, healthy))
    return _forecast((*opened, size), waiting - size, rollout.rules)


def latecomers_plan(rollout: Rollout, healthy: int) -> tuple[int, ...]:
    """Return the sizes of the waves so far, and of one for machines that have yet to come."""
    opened = rollout.sizes[: rollout.wave]
    sizes = _chosen_sizes(rollout.rules)
    size = sizes[len(opened)] if len(opened) < len(sizes) else max_unproven(rollout, healthy)
    return (*opened, size)


def _forecast(sizes: tuple[int, ...], left: int, rules: Rules) -> tuple[int, ...]:
    """Return ``sizes``, extended by enough waves for the machines that are ``left``."""
    while left > 0:
        wave = len(sizes) + 1
        size = min(_usual_size(rules, wave), left)
        if wave == 2 and len(_chosen_sizes(rules)) < wave:
            size = min(size, max(left // 3, 1))  # a small fleet gets three waves, too
        sizes += (size,)
        left -= size
    return sizes


def _usual_size(rules: Rules, wave: int) -> int:
    """Return the chosen size of a wave, or else the next power of ten after the one before."""
    sizes = _chosen_sizes(rules) or (1,)
    if wave <= len(sizes):
        return sizes[wave - 1]
    digits = len(str(sizes[-1]))
    return int(FACTOR ** (digits + wave - len(sizes) - 1))


def _chosen_sizes(rules: Rules) -> tuple[int, ...]:
    """Return the sizes that the owner has chosen, starting with the canaries."""
    return (len(rules.canaries), *rules.sizes) if rules.canaries else rules.sizes
