"""The search for the updates that make a release fail."""

from math import ceil, log2

from hypothesis import given
from hypothesis import strategies as st

from proa.autopilot import blame
from proa.autopilot.state import Attempt, Job, Update

NAMES = tuple(f"package-{n:02}" for n in range(24))


def search(sources, faults):
    """Return the last finding and all builds. A release fails if it has a whole fault."""
    failures = {}
    while not (finding := blame.search(sources, failures)).is_over:
        assert finding.sources not in failures
        fault = next((one for one in faults if one <= {*finding.sources}), None)
        failures[finding.sources] = "" if fault is None else f"fails with {sorted(fault)}"
    return finding, failures


def test_a_good_release_is_built_once():
    finding, builds = search(NAMES, [])
    assert (finding.sources, finding.blamed, len(builds)) == (NAMES, {}, 1)


@given(st.sets(st.sampled_from(NAMES), min_size=1, max_size=5))
def test_exactly_the_bad_packages_are_blamed_and_the_rest_has_passed_together(bad):
    finding, builds = search(NAMES, [{name} for name in sorted(bad)])
    assert {*finding.blamed} == bad
    assert finding.sources == tuple(name for name in NAMES if name not in bad)
    assert builds[finding.sources] == ""
    assert all(name in reason for name, reason in finding.blamed.items())
    assert len(builds) <= len(bad) * (ceil(log2(len(NAMES))) + 1) + 2


@given(st.lists(st.sets(st.sampled_from(NAMES), min_size=1, max_size=3), max_size=4))
def test_packages_that_fail_only_together_are_not_all_held(faults):
    finding, builds = search(NAMES, faults)
    assert builds[finding.sources] == ""
    assert len(finding.blamed) <= len(faults)
    assert all(any(name in fault for fault in faults) for name in finding.blamed)


@given(st.integers(0, len(NAMES)))
def test_no_package_is_blamed_for_a_broken_recipe(number):
    finding, _ = search(NAMES[:number], [set()])
    assert (finding.blamed, finding.failure) == ({}, "fails with []")


@given(st.randoms(use_true_random=False))
def test_with_random_results_the_search_ends_and_ships_only_what_has_passed(random):
    failures = {}
    while not (finding := blame.search(NAMES[:8], failures)).is_over:
        failures[finding.sources] = random.choice(["", "worse"])
    assert finding.failure or failures[finding.sources] == ""


def test_without_the_old_packages_a_failure_ends_the_search():
    updates = (Update("a", "1", "2"), Update("b", "1", "2"))
    attempts = (Attempt(("a", "b"), "worse"),)
    job = Job("1.0.1", "1.0.0", "1.0.0", "", updates, can_hold=False, attempts=attempts)
    assert (blame.of(job).is_over, blame.of(job).failure) == (True, "worse")
