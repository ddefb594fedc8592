"""Test which version ``proa try`` builds, and where it finds the verdict."""

import dataclasses

import pytest

from proa.lab import tryout
from proa.machine.update.state import Outcome, State
from proa.wire.errors import UserError


@pytest.mark.parametrize(
    ("used", "requested", "in_recipe", "version"),
    [
        ([], "", "", "1.0.1"),
        (["1.0.0", "1.10.0", "1.9.0"], "", "", "1.10.1"),
        (["1.0.0"], "", "2.0.0", "2.0.0"),
        (["2.0.0"], "", "2.0.0", "2.0.1"),
        (["1.0.0"], "3.0.0", "2.0.0", "3.0.0"),
    ],
)
def test_the_version_is_newer_than_all_others(used, requested, in_recipe, version):
    assert tryout.choose_version(used, requested, in_recipe) == version


def test_a_version_that_the_machine_would_not_install_is_rejected():
    with pytest.raises(UserError, match=r"1\.1\.0 is not newer than 1\.2\.0"):
        tryout.choose_version(["1.2.0"], "1.1.0", "")


def test_only_the_verdict_on_this_version_counts():
    state = dataclasses.asdict(State(outcome=Outcome(0, "1.0.1", "bad", "the shop is down")))
    assert tryout.verdict_in(state, "1.0.1") == ("bad", "the shop is down")
    assert tryout.verdict_in(state, "1.0.2") is None


def test_a_rollback_to_a_release_without_verdicts_is_bad():
    assert tryout.verdict_in({"failed": {"1.0.1": {"reason": "why"}}}, "1.0.1") == ("bad", "why")
