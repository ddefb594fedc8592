"""A rollout to so many machines that only their counts are simulated.

The decisions are the server's. Machines check at the pace that it asks for. An update takes 8
minutes, a failure is known 43 minutes after the offer, and a machine that dies does so while it
starts the version.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass

import numpy as np

from proa.server.model import Bucket, Machine, Rollout, RolloutState, Rules, Stage, Trust
from proa.server.updates import admission, judging, pace, sizing
from proa.server.updates.evidence import Evidence

MINUTE = 60
UPDATE = 8 * MINUTE
FAILURE = 43 * MINUTE

_WAITING = Machine(version="1.0.0", trust=Trust.SIGNED).bucket


@dataclass(frozen=True)
class Result:
    """How a rollout has ended. ``failed`` includes the machines that were updating at its stop."""

    state: RolloutState
    offered: int
    failed: int
    seconds: int


def simulate(
    machines: int, seed: int, failing: float = 0, dying: float = 0, rules: Rules | None = None
) -> Result:
    """Run a rollout until it is done, stops or pauses."""
    rules = rules or Rules()
    random = np.random.default_rng(seed)
    sizes = sizing.first_plan(machines, rules)
    rollout = Rollout(
        1,
        "stable",
        "1.1.0",
        "amd64",
        rules,
        RolloutState.RUNNING,
        current=True,
        sizes=sizes,
        wave=1,
    )
    buckets = Counter({_WAITING: machines})
    moves: dict[int, list[tuple[Bucket, Bucket, int]]] = defaultdict(list)
    now = offered = failed = 0
    while rollout.state is RolloutState.RUNNING:
        now += MINUTE
        urgent = sum(
            number for bucket, number in buckets.items() if pace.is_urgent(bucket, rollout)
        )
        slow, fast = pace.intervals(pace.Load(), machines, urgent)
        # Each waiting machine checks once in an interval.
        interval = fast if pace.is_urgent(_WAITING, rollout) else slow
        asking = min(-(-machines * MINUTE // interval), buckets[_WAITING])
        admitted = min(asking, admission.free_places(Evidence.of(buckets, rollout)))
        bad, dead, good = map(int, random.multinomial(admitted, (failing, dying, 0)))
        offered += admitted
        failed += bad
        on_trial = _WAITING._replace(rollout=1, wave=rollout.wave, stage=Stage.ON_TRIAL)
        committed = on_trial._replace(version="1.1.0", stage=Stage.COMMITTED)
        next_check = fast // MINUTE * MINUTE
        silent_at = now + UPDATE + next_check + max(rules.silent_seconds, next_check)
        healthy_at = now + UPDATE + rules.healthy_seconds + next_check
        moves[now].append((_WAITING, on_trial, admitted))
        moves[now + FAILURE].append((on_trial, on_trial._replace(stage=Stage.BAD), bad))
        moves[silent_at].append((on_trial, on_trial._replace(missing=1), dead))
        moves[now + UPDATE].append((on_trial, committed, good))
        moves[healthy_at].append((committed, committed._replace(stage=Stage.HEALTHY), good))
        for before, after, number in moves.pop(now, ()):
            buckets[before] -= number
            buckets[after] += number
        buckets = +buckets
        # No other machine vanishes here, so all silence is unusual.
        rollout = judging.step(Evidence.of(buckets, rollout), now, unusual_silence=True)
    return Result(rollout.state, offered, failed, now)
