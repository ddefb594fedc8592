"""Which ends of an update count as passed, as failed, and as no result."""

import subprocess
from unittest import mock

import pytest

from proa.machine.system.errors import Code
from proa.testbed.guest import READ_VERSION, Guest
from proa.testbed.machines.machine import WaitTimedOut
from proa.testbed.machines.shell import ShellError
from proa.testbed.trial import Baseline, Boot, Image, MachineVerdict, Outcome, try_update
from proa.wire.errors import UserError
from proa.wire.health import Verdict

BEFORE = Baseline(Boot("first", "1.0.0"), Image(has_server=True, knows_variants=True), [])


@pytest.fixture
def machine():
    """Return a machine that passes: it updates quietly, reboots, and rolls back."""
    machine = mock.Mock()
    machine.verdict.return_value = MachineVerdict(Verdict.GOOD, "why", "1.0.1")
    machine.image.return_value = BEFORE.image
    machine.wait_for_boot.return_value = Boot("first", "1.0.1")
    machine.reboot.side_effect = [Boot("second", "1.0.1"), Boot("third", "1.0.0")]
    machine.problems.return_value = []
    return machine


@pytest.mark.parametrize(
    ("verdict", "outcome"),
    [("good", "passed"), ("bad", "failed"), ("inconclusive", "no result")],
)
def test_the_verdict_decides_if_the_machine_stays_on_the_version(machine, verdict, outcome):
    machine.verdict.return_value = MachineVerdict(Verdict(verdict), "why", "1.0.1")
    assert try_update(machine, "alpha", "1.0.1").outcome == outcome
    machine.roll_back.assert_not_called()


@pytest.mark.parametrize(
    ("method", "results", "outcome", "reason"),
    [
        ("problems", [[], []], "passed", "why"),
        ("problems", [["down"]], "failed", "after a reboot: down"),
        ("problems", [[], ["down"]], "failed", "after the rollback to 1.0.0: down"),
        ("reboot", [Boot("second", "1.0.0")], "failed", "after a reboot: why"),
        ("reboot", [Boot("second", "1.0.1")] * 2, "failed", "cannot roll back to 1.0.0"),
        ("image", [Image(has_server=False, knows_variants=True)], "failed", "os.server"),
        ("image", ShellError("cat", 127, "not found"), "failed", "not found"),
        ("roll_back", ShellError("proactl", 255, "Broken pipe"), "no result", "Broken pipe"),
    ],
)
def test_the_reboot_and_the_rollback(machine, method, results, outcome, reason):
    getattr(machine, method).side_effect = results
    result = try_update(machine, "alpha", "1.0.1", return_to=BEFORE)
    assert result.outcome == outcome
    assert reason in result.reason


def outcome_with_waits(*waits):
    """Return the outcome on a real guest whose waits for the update and the verdict end so."""
    guest = Guest(mock.Mock(wait_until=mock.Mock(side_effect=waits)), mock.Mock(), print, 1)
    return try_update(guest, "alpha", "1.0.1").outcome


def test_only_a_silence_after_the_installation_counts_against_a_version():
    staged = {"code": 0, "version": "1.0.1", "staged": True}
    assert outcome_with_waits(WaitTimedOut("no update")) is Outcome.NO_RESULT
    assert outcome_with_waits(staged, WaitTimedOut("no verdict")) is Outcome.FAILED
    assert outcome_with_waits(staged, UserError("QEMU has ended")) is Outcome.NO_RESULT


@pytest.mark.parametrize(
    ("code", "outcome"),
    [
        (Code.NO_ROOM, "failed"),
        (Code.UNEXPECTED, "no result"),
        (Code.SERVER_UNREACHABLE, "no result"),
        (Code.DOWNLOAD_FAILED, "no result"),
    ],
)
def test_an_installation_that_fails(code, outcome):
    assert outcome_with_waits({"code": code, "error": "why"}) == outcome


def test_the_version_is_read_from_os_release(tmp_path):
    (tmp_path / "os-release").write_text('ID=proa\nIMAGE_VERSION="1.2.3"\n')
    command = READ_VERSION.replace("/etc", str(tmp_path))
    assert subprocess.check_output(command, shell=True, text=True) == "1.2.3\n"
