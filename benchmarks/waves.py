"""Simulate rollouts to a million machines with the server's decisions and default rules.

    python -m benchmarks.waves > benchmarks/results/waves.txt

Machines check at the pace that the server asks for. An update takes 8 minutes, a failure is known
43 minutes after the offer, and a machine that dies does so while it starts the version.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from dataclasses import dataclass, replace

import numpy as np

from proa.server.fleet import pace, waves
from proa.server.model import Rollout, Rules, Stage, State

MINUTE = 60
UPDATE, FAILURE = 8 * MINUTE, 43 * MINUTE


@dataclass(frozen=True)
class Result:
    """How a rollout has ended. ``failed`` includes the machines that were updating at its stop."""

    state: State
    offered: int
    failed: int
    seconds: int


def simulate(
    machines: int, seed: int, failing: float = 0, dying: float = 0, rules: Rules | None = None
) -> Result:
    """Run a rollout until it is done, stops or pauses."""
    rules, random = rules or Rules(), np.random.default_rng(seed)
    sizes = waves.plan(machines, rules)
    rollout = Rollout(1, "stable", "1.1.0", "amd64", rules)
    rollout = replace(rollout, state=State.RUNNING, sizes=sizes, wave=1)
    counts = [waves.Tally({Stage.WAITING: size}) for size in sizes]
    moves: dict[int, list[tuple[waves.Tally, Stage, Stage, int]]] = defaultdict(list)
    now = offered = failed = 0
    while rollout.state is State.RUNNING:
        now += MINUTE
        urgent = sum(waves.among(one, waves.PENDING) for one in counts[: rollout.wave + 1])
        _, interval = pace.intervals(pace.Load(), machines, urgent)
        for own in counts[: rollout.wave]:
            asking = int(random.binomial(own[Stage.WAITING], MINUTE / interval))
            bad, dead, good = map(int, random.multinomial(asking, (failing, dying, 0)))
            offered, failed = offered + asking, failed + bad
            moves[now].append((own, Stage.WAITING, Stage.ON_TRIAL, asking))
            moves[now + FAILURE].append((own, Stage.ON_TRIAL, Stage.BAD, bad))
            late = now + UPDATE + rules.silent_seconds
            moves[late].append((own, Stage.ON_TRIAL, Stage.SILENT, dead))
            moves[now + UPDATE].append((own, Stage.ON_TRIAL, Stage.COMMITTED, good))
            healthy = now + UPDATE + rules.healthy_seconds + interval // MINUTE * MINUTE
            moves[healthy].append((own, Stage.COMMITTED, Stage.HEALTHY, good))
        for own, before, after, number in moves.pop(now, ()):
            own.update({before: -number, after: number})
        rollout = waves.step(rollout, counts, now)
    return Result(rollout.state, offered, failed, now)


def main() -> None:
    runs, million = 1000, 1_000_000
    print(f"A million machines, {runs} seeded runs each.\n")
    bad = [simulate(million, seed, failing=0.05) for seed in range(runs)]
    failed = sorted(one.failed for one in bad)
    print("A release that fails on 5 % of the machines")
    print(f"  stopped or paused   {sum(one.state is not State.DONE for one in bad)} of {runs}")
    print(f"  failed, median      {statistics.median(failed):.0f}")
    print(f"  failed, 90 % below  {failed[runs * 9 // 10]}")
    print(f"  failed, most        {failed[-1]}")
    at_once = simulate(million, 0, failing=0.05, rules=Rules(sizes=(million,), stop_percent=99))
    print(f"  without waves       {at_once.failed}\n")
    good = [simulate(million, seed, dying=0.001) for seed in range(runs)]
    print("A good release, while 0.1 % of the machines die for other reasons")
    for state in (State.STOPPED, State.PAUSED):
        print(f"  {state:18}  {sum(one.state is state for one in good)} of {runs}")
    hours = statistics.median(one.seconds for one in good if one.state is State.DONE) / 3600
    print(f"  done after, median  {hours:.1f} hours")


if __name__ == "__main__":
    main()
