"""KVM is used only if a kernel runs with it."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from proa.testbed.machines import accelerator

# In place of QEMU. `say` writes to the serial port, and `spin` takes processor time.
PROLOGUE = """
while [ "$1" != -serial ]; do shift; done
serial=${2#file:}
say() { echo "$1" >> "$serial"; }
spin() { for ((n = 0; n != $1; n++)); do :; done; }
"""


@pytest.mark.parametrize(
    ("script", "runs"),
    [
        ("say 'Linux version 6'; spin 100000; say 'Kernel panic'", True),
        ("sleep 0.5; say 'Linux version 6'; say 'Kernel panic'", True),
        ("say 'Probing EDD'; spin -1", False),
        ("exit 1", False),
    ],
)
def test_a_slow_kernel_counts_and_one_that_hangs_is_noticed_early(script, runs, monkeypatch):
    monkeypatch.setattr(accelerator, "_SPINNING_SECONDS", 0.1)
    monkeypatch.setattr(accelerator, "_TIMEOUT", 120)
    emulator = SimpleNamespace(system=lambda *words: ["bash", "-c", PROLOGUE + script, "-", *words])
    started = time.monotonic()
    assert accelerator._kvm_runs(emulator, Path("vmlinuz")) == runs
    assert time.monotonic() - started < 60
