"""The pure decisions of a rollout, and a seeded model of a fleet."""

import random
import statistics
from collections import Counter
from dataclasses import replace

import pytest
from benchmarks.million import simulate
from hypothesis import given
from hypothesis import strategies as st

from proa.server.model import Machine, Rollout, RolloutState, Rules, Stage, Trust
from proa.server.updates import admission, attrition, judging, pace, sizing, waves
from proa.server.updates.attrition import Attrition, Sample
from proa.server.updates.evidence import Evidence

MILLION = 1_000_000
HOUR = 3600
ROLLOUT = Rollout(
    1, "stable", "1.1.0", "amd64", Rules(), RolloutState.RUNNING, True, sizes=(1, 10, 100), wave=2
)
WAITING = Machine(version="1.0.0", trust=Trust.SIGNED)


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
    assert sizing.first_plan(machines, rules) == sizes


@given(st.integers(3, 10 * MILLION))
def test_the_last_wave_is_never_the_second_one(machines):
    sizes = sizing.first_plan(machines, Rules())
    assert (sum(sizes), sizes[0]) == (machines, 1)
    assert len(sizes) > 2 and min(sizes) > 0


def bucket(name, wave):
    """Return the cell of the machines of a wave that count as being in a stage."""
    stage = Stage[name.upper()]
    member = WAITING._replace(rollout=1, wave=wave, stage=stage)
    return {
        Stage.UNREACHABLE: member._replace(stage=Stage.OFFERED, missing=1),
        Stage.SILENT: member._replace(stage=Stage.ON_TRIAL, missing=1),
        Stage.ABSENT: member._replace(stage=Stage.HEALTHY, missing=1, off=1),
    }.get(stage, member).bucket


def evidence(rollout=ROLLOUT, **second):
    """Return the evidence with a healthy first wave, a second one, and 100 waiting machines."""
    buckets = Counter({bucket("healthy", 1): 1, WAITING.bucket: 100})
    buckets.update({bucket(name, 2): number for name, number in second.items()})
    return Evidence.of(buckets, rollout)


def step(now=0, rollout=ROLLOUT, unusual=True, **second):
    return judging.step(evidence(rollout, **second), now, unusual_silence=unusual)


@pytest.mark.parametrize(
    ("counts", "state", "wave"),
    [
        ({"healthy": 9, "offered": 1}, RolloutState.RUNNING, 3),
        ({"healthy": 8, "committed": 2}, RolloutState.RUNNING, 2),
        ({"healthy": 8, "unreachable": 2}, RolloutState.RUNNING, 2),  # others take their places
        ({"healthy": 7, "absent": 2, "offered": 1}, RolloutState.RUNNING, 3),
        ({"unreachable": 10}, RolloutState.RUNNING, 2),
        ({}, RolloutState.RUNNING, 2),
        ({"healthy": 9, "bad": 1}, RolloutState.STOPPED, 2),
        ({"healthy": 48, "bad": 1}, RolloutState.RUNNING, 3),
        ({"healthy": 47, "bad": 1}, RolloutState.STOPPED, 2),
        ({"healthy": 9, "bad": 1, "on_trial": 90}, RolloutState.STOPPED, 2),
        ({"healthy": 9, "excused": 1}, RolloutState.RUNNING, 3),
        ({"healthy": 9, "silent": 1}, RolloutState.PAUSED, 2),
        ({"healthy": 9, "inconclusive": 1}, RolloutState.PAUSED, 2),
        ({"healthy": 9, "unhealthy": 1}, RolloutState.PAUSED, 2),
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


def test_silence_that_the_control_group_explains_only_frees_a_place():
    assert step(unusual=False, healthy=8, silent=2).state is RolloutState.RUNNING
    assert admission.free_places(evidence(healthy=8, silent=2)) == 2


def test_the_next_wave_is_sized_by_the_machines_that_are_healthy_now():
    assert step(healthy=10).sizes == (1, 10, 100)
    assert step(healthy=2, absent=8).sizes == (1, 10, 30, 70)
    chosen = replace(ROLLOUT, rules=Rules(sizes=(1, 10, 80)))
    assert step(0, chosen, healthy=2, absent=8).sizes == (1, 10, 80, 20)


STAGES = st.sampled_from([stage.name for stage in Stage if stage])
COUNTS = st.dictionaries(STAGES, st.integers(0, 60))


@given(COUNTS, st.sampled_from(RolloutState))
def test_a_wave_passes_only_with_healthy_machines_and_few_failures(counts, state):
    known = evidence(replace(ROLLOUT, state=state), **counts)
    after = judging.step(known, 0, unusual_silence=True)
    if state not in (*waves.LIVE, RolloutState.DONE):
        assert after == known.rollout
    elif after.wave != 2:
        assert after.wave == 3
        assert known.total[Stage.BAD] * 50 <= waves.among(known.total, waves.TRIED)
        if state is not RolloutState.NEEDS_APPROVAL:  # that one has passed before
            assert known.proved.total() * 10 >= 9 * (known.awaited + 1) - 1


@given(COUNTS, st.integers(1, 1000))
def test_free_places_never_exceed_the_limit(counts, size):
    known = evidence(replace(ROLLOUT, sizes=(1, size, 100)), **counts)
    if free := admission.free_places(known):
        assert known.unproven.total() + free <= 10 * known.healthy


STILL = Sample(0, 50 * 168 * HOUR)
SCALING = Sample(1400, 50 * 168 * HOUR)  # machines live six hours


@pytest.mark.parametrize(
    ("silent", "hours", "earlier", "control", "is_unusual"),
    [
        (1, 1, STILL, Sample(0, 49 * HOUR), True),
        (1, 1, SCALING, Sample(8, 49 * HOUR), False),
        (4, 11, SCALING, Sample(8, 49 * HOUR), False),
        (4, 1, SCALING, Sample(8, 49 * HOUR), True),
        (11, 8, SCALING, Sample(8, 49 * HOUR), True),
        # An outage hits both groups.
        (11, 11, STILL, Sample(189, 189 * HOUR), False),
        # A slight difference in a large fleet.
        (22_000, 100_000, Sample(10**6, 6 * 10**6 * HOUR), Sample(), False),
    ],
)
def test_silence_counts_if_it_is_more_frequent_than_in_the_control_group(
    silent, hours, earlier, control, is_unusual
):
    record = Attrition(earlier, control, Sample(silent, hours * HOUR))
    assert attrition.is_unusual(silent, record) is is_unusual


def test_few_of_a_million_machines_get_a_release_that_fails_on_5_percent():
    results = [simulate(MILLION, random.getrandbits(32), failing=0.05) for _ in range(41)]
    assert {one.state for one in results} == {RolloutState.STOPPED}
    assert statistics.median(one.failed for one in results) <= 20


def test_machines_that_die_for_other_reasons_stop_no_good_release():
    states = [simulate(MILLION, random.getrandbits(32), dying=0.001).state for _ in range(15)]
    assert RolloutState.STOPPED not in states and states.count(RolloutState.DONE) >= 12


@given(st.integers(0, MILLION), st.integers(0, MILLION))
def test_machines_check_within_the_load_that_the_server_can_bear(machines, urgent):
    slow, fast = pace.intervals(pace.Load(), machines, urgent)
    assert machines / slow + urgent / fast <= pace.Load().checks_per_second
    assert 60 <= fast <= 2700 and 300 <= slow <= 2700
