"""The record for the owner's reboot has the node as it was before kubelet stopped its pods."""

import pytest

from proa.machine.kubernetes import shutdown
from proa.machine.system.machine import Completed, System

RUNNING = Completed(0, "b false\n")
SHUTTING_DOWN = Completed(0, "b true\n")
NO_LOGIND = Completed(1, "Failed to connect to bus\n")


def look(root, logind, result):
    system = System(root, run=lambda command, seconds: logind)
    return shutdown.cached_during_shutdown(system, "probe", lambda: result)


@pytest.mark.parametrize("last", ["", "no network"])
def test_a_shutdown_gets_the_last_result(tmp_path, last):
    assert look(tmp_path, RUNNING, "older") == "older"
    assert look(tmp_path, RUNNING, last) == last
    assert look(tmp_path, SHUTTING_DOWN, "the pods have stopped") == last


def test_without_an_earlier_result_it_looks(tmp_path):
    assert look(tmp_path, SHUTTING_DOWN, "the pods have stopped") == "the pods have stopped"


def test_without_logind_it_looks(tmp_path):
    look(tmp_path, RUNNING, "older")
    assert look(tmp_path, NO_LOGIND, "newer") == "newer"
