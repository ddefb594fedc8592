"""Encrypt the root file system with LUKS2, and unlock it with the TPM or the recovery key."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path

from proa.machine.disks import console, status
from proa.machine.system import CommandFailed, programs
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.system.progress import Report
from proa.wire import recovery

NAME = "root"
DEVICE = f"/dev/mapper/{NAME}"

_TPM = "/dev/tpmrm0"
_KEY = "/proc/self/fd/0"  # keys are never in a file or on a command line
_WAIT = 600  # seconds


def is_encrypted(device: Path) -> bool:
    with device.open("rb") as file:
        return file.read(6) == b"LUKS\xba\xbe"


def has_tpm(system: System) -> bool:
    """Return whether the machine has a TPM 2.0."""
    return system.path(_TPM).exists()


def check_tpm(system: System) -> None:
    """Raise :class:`MachineError` unless the TPM can unlock a volume. It may be locked."""
    key = recovery.new()
    with tempfile.NamedTemporaryFile(dir=system.path("/run")) as file:
        file.truncate(4 << 20)
        _format(Path(file.name), key, "--luks2-keyslots-size=1M")
        _enrol(Path(file.name), key)
        _run(["cryptsetup", "open", "--token-only", "--test-passphrase", file.name], "")


def create(system: System, device: Path, key: str) -> None:
    """Encrypt a device, and open it with the TPM as :data:`DEVICE`."""
    _format(device, key)
    token = json.dumps({"type": "systemd-recovery", "keyslots": ["0"]})
    _run(["cryptsetup", "token", "import", str(device)], token)
    _enrol(device, key)
    system.output("cryptsetup", "open", "--token-only", str(device), NAME)


def unlock(system: System, device: Path, report: Report) -> bool:
    """Open a device as :data:`DEVICE`. Return False if nobody types a key that it needs."""
    system.run(["modprobe", "--all", "dm_crypt", "aesni_intel"], 60)
    state = system.path(status.ENCRYPTED)
    state.touch()
    for _ in range(3):  # a TPM can be late or busy
        result = system.run(["cryptsetup", "open", "--token-only", str(device), NAME], 120)
        if result.code == 0:
            return True
        system.sleep(1)
    reason = "The TPM cannot unlock the disk" if has_tpm(system) else "This machine has no TPM"
    report(f"cannot unlock the disk: {' '.join(result.output.split()) or reason}")
    key = _ask(system, device, f"{reason}.")
    if key is None:
        return False
    try:
        if not has_tpm(system):
            raise MachineError(Code.UNEXPECTED, "there is none")
        # Otherwise, systemd-cryptenroll takes the old entry for that of this TPM.
        system.output("systemd-cryptenroll", "--wipe-slot=tpm2", str(device))
        _enrol(device, key)
        report("the TPM unlocks the disk from now on")
    except MachineError as error:
        report(f"cannot use the TPM: {error.message}")
        state.write_text("the TPM does not unlock the disk, so each boot needs the recovery key")
    return True


def _ask(system: System, device: Path, text: str) -> str | None:
    """Return the key that has opened the device."""
    with console.opened(system) as consoles:
        while (typed := console.ask(consoles, f"{text}\nRecovery key: ", _WAIT)) is not None:
            key = recovery.parse(typed) or typed  # the owner may have added a passphrase
            try:
                if key:
                    _run(["cryptsetup", "open", f"--key-file={_KEY}", str(device), NAME], key)
                    return key
            except MachineError:
                text = "This key does not unlock the disk. It has 8 groups of 8 letters."
    return None


def _format(device: Path, key: str, *options: str) -> None:
    # The key is random, so a slow derivation would add nothing.
    options += ("--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000")
    _run(["cryptsetup", "luksFormat", "-q", "--type=luks2", *options, str(device), _KEY], key)


def _enrol(device: Path, key: str) -> None:
    # No PCRs: see docs/decisions/0037-system-disks.md.
    options = ("--tpm2-device=auto", "--tpm2-pcrs=", f"--unlock-key-file={_KEY}")
    _run(["systemd-cryptenroll", *options, str(device)], key)


def _run(command: Sequence[str], text: str) -> None:
    """Run a program with this input."""
    try:
        code, output = programs.run(command, text.encode(), timeout=300)
    except CommandFailed as error:
        raise MachineError(Code.UNEXPECTED, str(error)) from None
    if code != 0:
        reason = output.decode(errors="replace").strip() or f"exit status {code}"
        raise MachineError(Code.UNEXPECTED, f"`{command[0]}` failed: {reason}")
