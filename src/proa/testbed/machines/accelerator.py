"""Choose between KVM and emulation.

Under some hypervisors /dev/kvm exists, but an ordinary kernel hangs at its first instructions. So
KVM is tested by booting a kernel without a root file system, which must end in a panic. The result
is cached until the host's kernel, processor or QEMU changes.
"""

from __future__ import annotations

import json
import os
import platform
import subprocess
import tempfile
import time
from pathlib import Path

from proa.testbed.machines import qemu
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator
from proa.wire.architecture import HOST

_EXPECTED = b"Kernel panic"
_TIMEOUT = 15.0  # seconds; with KVM the panic comes within two
_BANNER = b"Linux version"
_SPINNING_SECONDS = 3
"""A kernel that has used this much processor time without printing its banner is stuck."""


def choose(emulator: Emulator, kernel: Path, cache: Path) -> Accelerator:
    """Return the fastest accelerator that can run ``kernel`` on this host."""
    if emulator.architecture != HOST:
        return Accelerator.TCG
    if os.environ.get("PROA_ACCEL"):
        return Accelerator(os.environ["PROA_ACCEL"])
    if not os.access("/dev/kvm", os.R_OK | os.W_OK):
        return Accelerator.TCG
    host = _host(emulator)
    cached = cache / "accelerator.json"
    try:
        result = json.loads(cached.read_text())
        if result["host"] == host:
            return Accelerator(result["accelerator"])
    except (OSError, ValueError, KeyError, TypeError):
        pass  # missing, or written by another version
    accelerator = Accelerator.KVM if _kvm_runs(emulator, kernel) else Accelerator.TCG
    cached.parent.mkdir(parents=True, exist_ok=True)
    cached.write_text(json.dumps({"host": host, "accelerator": accelerator}) + "\n")
    return accelerator


def expected(cache: Path) -> Accelerator:
    """Return what :func:`choose` will probably return, without starting QEMU."""
    try:
        return Accelerator(json.loads((cache / "accelerator.json").read_text())["accelerator"])
    except (OSError, ValueError, KeyError, TypeError):
        return Accelerator.KVM if os.access("/dev/kvm", os.W_OK) else Accelerator.TCG


def _host(emulator: Emulator) -> str:
    """Describe the host's kernel and processor and the QEMU version, in one line."""
    version = subprocess.run(
        emulator.system("--version"), capture_output=True, text=True, check=True
    ).stdout.splitlines()[0]
    models = [
        line.partition(":")[2].strip()
        for line in Path("/proc/cpuinfo").read_text().splitlines()
        if line.startswith("model name")
    ]
    return f"{platform.release()}; {models[0] if models else platform.machine()}; {version}"


def _kvm_runs(emulator: Emulator, kernel: Path) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        serial = Path(directory, "serial")
        process = subprocess.Popen(
            emulator.system(
                *("-machine", qemu.board(HOST)),
                *qemu.accelerator_options(Accelerator.KVM),
                *("-m", "256", "-nodefaults", "-display", "none", "-no-reboot"),
                *("-serial", f"file:{serial}"),
                *("-kernel", str(kernel)),
                *("-append", f"console={HOST.console} earlyprintk=serial rdinit=/none panic=-1"),
            ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        try:
            end = time.monotonic() + _TIMEOUT
            while time.monotonic() < end:
                ended = process.poll() is not None
                output = serial.read_bytes() if serial.exists() else b""
                if _EXPECTED in output:
                    return True
                if ended:
                    return False
                if _BANNER not in output and _processor_seconds(process.pid) > _SPINNING_SECONDS:
                    return False
                time.sleep(0.1)
            return False
        finally:
            process.kill()
            process.wait()


def _processor_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user, system = fields[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
