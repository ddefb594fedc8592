"""The phases of a trial and its transitions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from proa.machine.boot.entry import BootEntry
from proa.machine.update import trial
from proa.machine.update.state import Candidate, FailedBoot, Store, UpdaterState
from proa.machine.update.trial import TRANSITIONS, Phase, Trial, Trigger
from support import payload_machine
from support.payload_machine import Network, Pair

CANDIDATE = Candidate("1.1.0", "b", "1.0.0", 0)


@pytest.mark.parametrize(
    ("candidate", "slot", "entries", "phase"),
    [
        (None, "a", {"a": BootEntry(None, 0)}, Phase.COMMITTED),
        (None, "a", {"a": BootEntry(2, 1)}, Phase.ON_TRIAL),
        (CANDIDATE, "b", {"b": BootEntry(0, 3)}, Phase.ON_TRIAL),
        (CANDIDATE, "b", {"b": BootEntry(None, 0)}, Phase.PASSED),
        (replace(CANDIDATE, left_in="this boot"), "b", {"b": BootEntry(0, 3)}, Phase.ABANDONED),
        (replace(CANDIDATE, left_in="last boot"), "b", {"b": BootEntry(2, 1)}, Phase.ON_TRIAL),
        (replace(CANDIDATE, passed_in="this boot"), "b", {"b": BootEntry(3, 0)}, Phase.COMMITTED),
        (replace(CANDIDATE, passed_in="last boot"), "b", {"b": BootEntry(2, 1)}, Phase.ON_TRIAL),
        (CANDIDATE, "a", {"b": BootEntry(3, 0)}, Phase.STAGED),
        (CANDIDATE, "a", {"b": BootEntry(0, 3)}, Phase.ROLLED_BACK),
        (CANDIDATE, "a", {}, Phase.INTERRUPTED),
        (CANDIDATE, "a", {"b": BootEntry(None, 0)}, Phase.INTERRUPTED),
    ],
)
def test_the_phase_follows_from_the_record_and_the_boot_entries(
    candidate: Candidate | None,
    slot: str,
    entries: dict[str, BootEntry],
    phase: Phase,
) -> None:
    assert trial.phase_of(candidate, slot, entries, "this boot") is phase


def test_the_failure_reason_has_no_duplicates_and_counts_boots() -> None:
    boots = (FailedBoot("1", "unit x failed"), FailedBoot("2"), FailedBoot("3", "unit x failed"))
    assert trial.failure_reason(replace(CANDIDATE, boots=boots)) == (
        "unit x failed (in 2 of 3 boots; the health check did not finish in the others)"
    )


def test_only_the_first_reason_of_a_boot_is_kept() -> None:
    state = UpdaterState(candidate=CANDIDATE)
    for reason in ("unit x failed", "no answer in time"):
        assert state.candidate is not None
        now = trial.Facts("1.1.0", "1", 0, reason)
        fail = TRANSITIONS[Phase.ON_TRIAL][Trigger.UNHEALTHY]
        state = fail.record(state, state.candidate, now)
    assert state.candidate and state.candidate.boots == (FailedBoot("1", "unit x failed"),)


def test_the_updater_and_the_health_check_may_end_a_trial_at_once(
    tmp_path: Path, network: Network, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = payload_machine.make_machine(tmp_path, pair)
    payload_machine.stage_release(machine, payload_machine.serve(network, pair))
    while machine.boot().version != pair.old.version:
        pass  # no boot of the new version reaches its health check
    change = Store.change

    def change_second(store: Store, act: Callable[[UpdaterState], UpdaterState]) -> UpdaterState:
        monkeypatch.setattr(Store, "change", change)
        Trial(machine.system()).settle()
        return change(store, act)

    monkeypatch.setattr(Store, "change", change_second)
    Trial(machine.system()).settle()
    state = Store(machine.system()).load()
    assert list(state.failed) == [pair.new.version]
    assert [event.error_version for event in state.events] == [pair.new.version]
