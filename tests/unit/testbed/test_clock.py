"""Time-outs of a test machine leave out the time in which the host had no processor for it."""

import contextlib
import os
import subprocess
import time

import pytest

from proa.testbed import process
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Accelerator, Firmware

BUSY = ["sh", "-c", "while :; do :; done"]


@contextlib.contextmanager
def machine_that_runs(command, directory, *, competitors):
    """Yield a machine whose process shares one processor with busy ones."""
    processor = {min(os.sched_getaffinity(0))}
    children = [subprocess.Popen(arguments) for arguments in [command, *[BUSY] * competitors]]
    try:
        for child in children:
            os.sched_setaffinity(child.pid, processor)
        qemu = process.identify(children[0].pid)
        record = machine.Record("web", "1.0.0", Firmware.BIOS, Accelerator.TCG, 1, 1, 2, 3, qemu)
        yield machine.Machine(directory, record)
    finally:
        for child in children:
            child.kill()
            child.wait()


def seconds_until_time_out(guest, timeout):
    started = time.monotonic()
    with pytest.raises(machine.WaitTimedOut):
        guest.wait_until(None, lambda shell: None, what="answer", timeout=timeout, pause=0.1)
    return time.monotonic() - started


def test_a_machine_with_a_fifth_of_a_processor_gets_more_time(tmp_path):
    with machine_that_runs(BUSY, tmp_path, competitors=4) as guest:
        assert seconds_until_time_out(guest, 0.3) > 0.8


def test_an_idle_machine_does_not(tmp_path):
    with machine_that_runs(["sleep", "60"], tmp_path, competitors=4) as guest:
        assert 0.3 <= seconds_until_time_out(guest, 0.3) < 10
