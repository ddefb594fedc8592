"""A change is blamed for what is worse than before, and only for that."""

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from proa.wire import findings
from proa.wire.findings import Finding, Role, State
from proa.wire.health import Verdict, judge


def finding(state, role="permanent", name="x"):
    works = state in ("healthy", "running", "finished")
    return Finding(State(state), "" if works else f"{name} is {state}", Role(role))


def condition(role="permanent", **states):
    return {name: finding(state, role, name) for name, state in states.items() if state}


@pytest.mark.parametrize(
    ("role", "before", "after", "verdict"),
    [
        ("system", None, "failed", "bad"),
        ("system", "failed", "failed", "good"),
        ("system", "healthy", None, "good"),
        ("system", "healthy", "unreachable", "bad"),
        ("system", "unreachable", "unreachable", "good"),
        ("system", "unreachable", "failed", "bad"),
        ("permanent", "running", None, "bad"),
        ("permanent", "running", "stopped", "bad"),
        ("permanent", "running", "finished", "good"),
        ("permanent", "healthy", "finished", "bad"),
        ("system", "unreachable", "broken", "bad"),
        ("permanent", "finished", "failed", "bad"),
        ("permanent", "healthy", "starting", "bad"),
        ("permanent", "starting", "broken", "bad"),
        ("permanent", "broken", "failed", "good"),
        ("permanent", "stopped", "broken", "good"),
        ("temporary", "running", None, "good"),
        ("temporary", "running", "broken", "bad"),
        ("temporary", None, "broken", "good"),
    ],
)
def test_only_what_is_worse_counts(role, before, after, verdict):
    assert judge(condition(role, x=before), condition(role, x=after)).verdict == verdict


def test_without_a_record_the_system_counts_and_the_workload_does_not():
    after = condition("system", backup="failed") | condition(shop="broken")
    assert list(judge(None, after).worse) == ["backup"]


def test_a_configuration_may_remove_a_container_but_not_add_a_broken_one():
    judged = judge(condition(old="running"), condition(new="broken"), change=Change.CONFIGURATION)
    assert list(judged.worse) == ["new"]


def test_the_verdict_is_inconclusive_only_if_the_rollback_solves_nothing():
    before = condition(shop="healthy", db="healthy", backup="failed")
    after = condition(shop="broken", db="broken", backup="failed")
    assert judge(before, after, after).verdict is Verdict.INCONCLUSIVE
    judged = judge(before, after, after | condition(shop="healthy"))
    assert judged.verdict is Verdict.BAD
    assert judged.sentence == "shop is broken; already broken: backup is failed"


settled = st.sampled_from([state for state in State if state is not State.STARTING])
conditions = st.dictionaries(
    st.sampled_from("abc"), st.builds(finding, settled, st.sampled_from(Role))
)


@seed(23)
@given(conditions, conditions)
def test_the_verdict_follows_what_the_change_and_the_rollback_did(before, after):
    assert judge(before, before).verdict is Verdict.GOOD
    assert judge(before, after, after).verdict is not Verdict.BAD
    assert judge(before, after, before).verdict is not Verdict.INCONCLUSIVE
    assert findings.load(findings.dump(before)) == before


@pytest.mark.parametrize("text", ["", "[]", '{"x": 1}', '{"x": {"state": "unknown"}}'])
def test_a_damaged_record_is_no_record(text):
    assert findings.load(text) is None


def test_what_has_disappeared_on_both_versions_is_remembered():
    after = condition(shop="broken")
    assert judge(condition(shop="running", db="running"), after, after).missing == ("db",)
