"""Emulate a machine's TPM 2.0 with swtpm. Its state is in ``tpm/`` in the machine's directory."""

from __future__ import annotations

import dataclasses
import json
import shutil
import struct
import time
from pathlib import Path

from proa.testbed import process
from proa.testbed.machines import qemu
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qmp import unix_socket
from proa.testbed.process import Process
from proa.wire.errors import UserError

_STATE = "tpm"
_PROCESS = "tpm.json"
_LOG = "tpm.log"

# From the TPM 2.0 specification, part 2.
_SHA1 = 0x04
_SHA256 = 0x0B
_SHA384 = 0x0C
_SHA512 = 0x0D
_WITH_SESSIONS = 0x8002
_PCR_ALLOCATE = 0x12B
_PLATFORM = 0x4000000C
_PASSWORD = 0x40000009


def start(emulator: Emulator, directory: Path, *, die_with_parent: bool) -> None:
    """Start the TPM of the machine in ``directory``, and wait until QEMU can connect to it."""
    stop(directory)
    if not (directory / _STATE).exists():
        (directory / _STATE).mkdir()
        _manufacture(emulator, directory)
    _run(emulator, directory, "--ctrl", die_with_parent=die_with_parent)


def stop(directory: Path) -> None:
    """Stop the TPM if it is running."""
    if (record := directory / _PROCESS).exists():
        process.stop(Process(**json.loads(record.read_text())))
        record.unlink()
        (directory / qemu.TPM).unlink(missing_ok=True)


def clear(directory: Path) -> None:
    """Erase the TPM of a stopped machine. It has new keys at the next start."""
    shutil.rmtree(directory / _STATE, ignore_errors=True)


def _run(
    emulator: Emulator, directory: Path, channel: str, *options: str, die_with_parent: bool
) -> None:
    command = emulator.program(
        *("swtpm", "socket", "--tpm2", "--tpmstate", f"dir={_STATE}"),
        *(channel, f"type=unixio,path={qemu.TPM}", *options),
    )
    log = directory / _LOG
    started = process.start(command, directory=directory, log=log, die_with_parent=die_with_parent)
    (directory / _PROCESS).write_text(json.dumps(dataclasses.asdict(started)))
    end = time.monotonic() + 60
    while not _listens(directory):
        if not process.is_running(started) or time.monotonic() > end:
            stop(directory)
            raise UserError(f"swtpm did not start: {log.read_text(errors='replace').strip()}")
        time.sleep(0.02)


def _listens(directory: Path) -> bool:
    try:
        with unix_socket(directory / qemu.TPM, 5):
            return True
    except OSError:
        return False


def _manufacture(emulator: Emulator, directory: Path) -> None:
    """Leave only the SHA-256 bank active: firmware hashes each boot image once for each bank."""
    body = struct.pack(">IIIHBHI", _PLATFORM, 9, _PASSWORD, 0, 0, 0, 4)
    for bank in (_SHA1, _SHA256, _SHA384, _SHA512):
        body += struct.pack(">HB3s", bank, 3, b"\xff\xff\xff" if bank == _SHA256 else b"")
    flags = ("--flags", "not-need-init,startup-clear")
    _run(emulator, directory, "--server", *flags, die_with_parent=True)
    try:
        with unix_socket(directory / qemu.TPM, 60) as connection:
            connection.sendall(
                struct.pack(">HII", _WITH_SESSIONS, 10 + len(body), _PCR_ALLOCATE) + body
            )
            code = connection.recv(4096)[6:10]
    finally:
        stop(directory)
    if code != bytes(4):
        clear(directory)
        raise UserError(f"swtpm cannot select its PCR banks: error 0x{code.hex()}")
