"""Keep the boot entries of UEFI firmware in step with the disks that are erased and written.

Failures are warnings, because most firmware also starts a disk without an entry.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable
from pathlib import Path

from proa.machine.boot import gpt, slot, uefi
from proa.machine.system.machine import System
from proa.machine.system.progress import Report

_MBR_ID = slice(440, 444)


def to_be_erased(
    system: System, disks: Collection[Path], keep: Collection[str] = ()
) -> set[uefi.Signature]:
    """Return the partitions that will be gone when ``disks`` are erased, except those in ``keep``.

    Copies of a disk have the same IDs, so an entry may belong to another disk as well.
    """
    if not system.uefi:
        return set()
    names = (entry.parent.name for entry in system.path("/sys/block").glob("*/device"))
    others = {system.path("/dev") / name for name in names} - {*disks}
    erased = {signature for disk in disks for signature in _signatures(disk, keep)}
    return erased - {signature for disk in others for signature in _signatures(disk)}


def _signatures(disk: Path, without: Collection[str] = ()) -> list[uefi.Signature]:
    signatures: list[uefi.Signature] = []
    # A drive can be empty, and a disk can lack a GPT.
    with contextlib.suppress(OSError, gpt.GptError), disk.open("rb") as file:
        if any(identifier := file.read(512)[_MBR_ID]):
            signatures.append(identifier)
        size = file.seek(0, os.SEEK_END)
        table = gpt.load(lambda at, count: os.pread(file.fileno(), count, max(at, 0)), size).table
        signatures += [entry.uuid for entry in table.entries() if entry.name not in without]
    return signatures


def remove_entries(system: System, erased: Collection[uefi.Signature], report: Report) -> None:
    """Remove the entries of partitions that :func:`to_be_erased` has returned."""
    try:
        if erased:
            uefi.remove(system, erased)
    except OSError as error:
        report(
            f"warning: cannot remove the old system's UEFI boot entries: {error.strerror}; "
            "remove them in the firmware's settings"
        )


def add_entries(system: System, disks: Iterable[Path], report: Report) -> None:
    """Let the firmware try these disks first, in this order."""
    if not system.uefi:
        return
    esps = [
        next(entry for entry in slot.table(disk).entries() if entry.name == "ESP") for disk in disks
    ]
    try:
        # The labels differ, so that the disks of a mirror can be distinguished in the boot menu.
        uefi.put_first(system, [uefi.entry_for(esp, f"Proa {esp.uuid.hex[:8]}") for esp in esps])
    except OSError as error:
        report(
            f"warning: cannot create a UEFI boot entry: {error.strerror}; "
            "put Proa's disks first in the boot order, in the firmware's settings"
        )
