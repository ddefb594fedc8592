"""The pure decisions of a rollout, and a seeded model of a fleet."""

import random
import statistics
from dataclasses import replace

import pytest
from benchmarks.waves import simulate
from hypothesis import given
from hypothesis import strategies as st

from proa.server.fleet import pace, waves
from proa.server.fleet.waves import Tally
from proa.server.model import Rollout, Rules, Stage, State

MILLION = 1_000_000
ROLLOUT = Rollout(1, "stable", "1.1.0", "amd64", Rules(), State.RUNNING, sizes=(1, 10, 100), wave=2)


@pytest.mark.parametrize(
    ("machines", "rules", "sizes"),
    [
        (1, Rules(), (1,)),
        (2, Rules(), (1, 1)),
        (3, Rules(), (1, 1, 1)),
        (11, Rules(), (1, 3, 7)),
        (1000, Rules(), (1, 10, 100, 889)),
        (MILLION, Rules(), (1, 10, 100, 1000, 10_000, 100_000, 888_889)),
        (1000, Rules(canaries=("a", "b")), (2, 10, 100, 888)),
        (1000, Rules(sizes=(5, 50)), (5, 50, 100, 845)),
        (10, Rules(sizes=(5, 50)), (5, 5)),
    ],
)
def test_waves_grow_tenfold(machines, rules, sizes):
    assert waves.plan(machines, rules) == sizes


@given(st.integers(3, 10 * MILLION))
def test_the_last_wave_is_never_the_second_one(machines):
    sizes = waves.plan(machines, Rules())
    assert (sum(sizes), sizes[0]) == (machines, 1)
    assert len(sizes) > 2 and min(sizes) > 0


def step(now=0, rollout=ROLLOUT, **second):
    own = Tally({Stage[name.upper()]: number for name, number in second.items()})
    return waves.step(rollout, [Tally({Stage.HEALTHY: 1}), own, Tally({Stage.WAITING: 100})], now)


@pytest.mark.parametrize(
    ("counts", "state", "wave"),
    [
        ({"healthy": 9, "offered": 1}, State.RUNNING, 3),
        ({"healthy": 8, "committed": 2}, State.RUNNING, 2),
        ({"healthy": 8, "unreachable": 2}, State.RUNNING, 3),
        ({"unreachable": 10}, State.RUNNING, 2),
        ({}, State.RUNNING, 2),
        ({"healthy": 9, "bad": 1}, State.STOPPED, 2),
        ({"healthy": 48, "bad": 1}, State.RUNNING, 3),
        ({"healthy": 47, "bad": 1}, State.STOPPED, 2),
        ({"healthy": 9, "bad": 1, "on_trial": 90}, State.STOPPED, 2),
        ({"healthy": 9, "excused": 1}, State.RUNNING, 3),
        ({"healthy": 9, "silent": 1}, State.PAUSED, 2),
        ({"healthy": 9, "inconclusive": 1}, State.PAUSED, 2),
        ({"healthy": 9, "unhealthy": 1}, State.PAUSED, 2),
    ],
)
def test_what_follows_from_the_results(counts, state, wave):
    after = step(**counts)
    assert (after.state, after.wave) == (state, wave)


def test_a_wave_waits_half_an_hour_for_verdicts_that_could_stop_the_rollout():
    waiting = step(100, healthy=9, staged=1)
    assert step(1899, waiting, healthy=9, staged=1).wave == 2
    assert step(1900, waiting, healthy=9, staged=1).wave == 3


def test_a_wave_that_cannot_pass_any_more_pauses():
    tolerant = replace(ROLLOUT, rules=Rules(stop_percent=50))
    assert "wave 2 cannot pass" in step(0, tolerant, healthy=8, bad=2).reason


STAGES = st.sampled_from([stage for stage in Stage if stage])
TALLIES = st.lists(st.dictionaries(STAGES, st.integers(0, 60)).map(Tally), min_size=3, max_size=3)


@given(TALLIES, st.sampled_from(State), st.integers(1, 3))
def test_a_wave_passes_only_with_healthy_machines_and_few_failures(counts, state, wave):
    before = replace(ROLLOUT, state=state, wave=wave)
    after, everyone = waves.step(before, counts, 0), waves.total(counts)
    if state not in (*waves.LIVE, State.DONE):
        assert after == before
    elif after.wave != wave:
        assert after.wave == wave + 1
        assert counts[wave - 1][Stage.HEALTHY] * 10 >= 9 * waves.awaited(before, counts) > 0
        assert everyone[Stage.BAD] * 50 <= waves.among(everyone, waves.TRIED)


def test_few_of_a_million_machines_get_a_release_that_fails_on_5_percent():
    results = [simulate(MILLION, random.getrandbits(32), failing=0.05) for _ in range(41)]
    assert {one.state for one in results} == {State.STOPPED}
    assert statistics.median(one.failed for one in results) <= 20


def test_machines_that_die_for_other_reasons_stop_no_good_release():
    states = [simulate(MILLION, random.getrandbits(32), dying=0.001).state for _ in range(15)]
    assert State.STOPPED not in states and states.count(State.DONE) >= 12


@given(st.integers(0, MILLION), st.integers(0, MILLION))
def test_machines_check_within_the_load_that_the_server_can_bear(machines, urgent):
    slow, fast = pace.intervals(pace.Load(), machines, urgent)
    assert machines / slow + urgent / fast <= pace.Load().checks_per_second
    assert 60 <= fast <= 2700 and 300 <= slow <= 2700
