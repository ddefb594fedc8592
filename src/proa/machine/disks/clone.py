"""Copy everything but ROOT from one disk of a mirror to the other."""

from __future__ import annotations

import os
import struct
from pathlib import Path

from proa.machine.boot import slot
from proa.machine.disks import esp, member
from proa.machine.disks.member import Member
from proa.machine.system.disk import CHUNK
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.system.progress import Report

BOOT_CODE = 440
"""So many bytes at the start of a disk are the program that a BIOS runs."""


class OnlyRunningSlot(MachineError):
    """The target starts the running version, but the other slot could not be copied."""


def is_needed(source: Member, target: Member) -> bool:
    return source.stamp != target.stamp or bool(_different(source, target))


def clone(system: System, source: Member, target: Member, running: str, report: Report) -> None:
    """Make ``target`` start the same versions as ``source``, whose slot ``running`` is in use.

    The ESP comes first: a kernel finds its /usr on any disk, so the target boots at every step.
    """
    disks = [system.path(str(disk)) for disk in (source, target)]
    different = _different(source, target)
    passive = slot.other(running)
    with (
        # While a partition is in use, udev does not make the kernel remove and add all of them.
        esp.mounted(system, source.node("ESP")) as old,
        esp.mounted(system, target.node("ESP")) as new,
    ):
        # If the source fails now, the target must not try a version that it lacks.
        esp.copy(system.files, old, new, without=passive if passive in different else "")
        _copy(system, source.node("BIOS"), target.node("BIOS"), member.STAMP_AT)
        _copy(system, disks[0], disks[1], BOOT_CODE)
        if running in different:
            _copy_slot(system, source.slots[running], disks[1], target.slots[running], report)
        if passive in different:
            try:
                _copy_slot(system, source.slots[passive], disks[1], target.slots[passive], report)
            except (MachineError, OSError) as error:
                reason = error.strerror if isinstance(error, OSError) else error.message
                message = f"slot {passive} was not copied from {source}: {reason}"
                raise OnlyRunningSlot(Code.SLOT_FAILED, message) from None
            esp.copy(system.files, old, new)
        member.write_stamp(system, target.node("BIOS"), source.stamp)
        system.run(["udevadm", "settle", "--timeout=20"], 60)


def _different(source: Member, target: Member) -> list[str]:
    return [s for s in slot.SLOTS if source.slots[s].root_hash != target.slots[s].root_hash]


def _copy_slot(system: System, old: slot.Slot, disk: Path, new: slot.Slot, report: Report) -> None:
    slot.write_uuids(system, disk, new, slot.empty_uuids(new.name))
    with old.verity.node.open("rb") as tree:
        head = tree.read(512)
    if head.startswith(b"verity\0\0") and not old.empty:
        report(f"copying slot {old.name} to {disk}")
        block, _, blocks = struct.unpack_from("<IIQ", head, 64)  # as in os/init.c
        _copy(system, old.usr.node, new.usr.node, block * blocks)
        # The tree has a hash of 32 bytes for each block, and some levels.
        _copy(system, old.verity.node, new.verity.node, min(64 * blocks + CHUNK, new.verity.size))
        nodes = (str(new.usr.node), str(new.verity.node))
        if system.run(["veritysetup", "verify", *nodes, old.root_hash], 1800).code != 0:
            raise MachineError(Code.SLOT_FAILED, f"the copy of slot {old.name} does not verify")
    slot.write_uuids(system, disk, new, slot.uuids_of(old.root_hash))


def _copy(system: System, source: Path, target: Path, size: int) -> None:
    """Copy the start of a device. Small ones are written only if they differ."""
    with source.open("rb") as old:
        if size <= CHUNK:
            with target.open("rb") as new:
                if os.pread(old.fileno(), size, 0) == new.read(size):
                    return
        with system.files.target(target) as device:
            for offset in range(0, size, CHUNK):
                device.write(offset, old.read(min(CHUNK, size - offset)))
            device.sync()
            device.forget_cache()
