"""Let the running /usr read from both disks, so that the machine survives the loss of one."""

from __future__ import annotations

import os
from collections.abc import Sequence

from proa.machine.boot import slot, verity
from proa.machine.disks.member import Member
from proa.machine.system.machine import System


def device(system: System) -> verity.Device:
    """Return the dm-verity device of the running /usr."""
    name = system.text(f"/sys/dev/block/{slot.usr_device(system)}/dm/name")
    return next(device for device in verity.devices(system) if device.name == name)


def slot_on(disk: Member, usr: verity.Device) -> slot.Slot | None:
    """Return the slot of a disk that has this /usr."""
    return next((copy for copy in disk.slots.values() if copy.root_hash == usr.root_hash), None)


def read_from(system: System, disks: Sequence[Member]) -> None:
    """Use these disks, as far as they have the running version. The first one is preferred."""
    usr = device(system)
    slots = [slots_on_disk for disk in disks if (slots_on_disk := slot_on(disk, usr))]
    used = {path.name for path in slot.partitions_below(system, usr.data)}
    has_lost_one = len(slots) == 1 and usr.data != slots[0].usr.number
    if not slots or (used == {copy.usr.node.name for copy in slots} and not has_lost_one):
        return
    mirrors: list[str] = []

    def join(partitions: Sequence[slot.Partition]) -> str:
        if len(partitions) == 1:
            return partitions[0].number
        name = f"usr-mirror-{os.urandom(4).hex()}"
        legs = " ".join(f"{partition.number} 0" for partition in partitions)
        table = f"0 {partitions[0].size // 512} mirror core 2 8192 nosync {len(partitions)} {legs}"
        # No handle_errors: reads need none, and it would block flushes after a disk has failed.
        system.output("dmsetup", "create", "--readonly", name, "--table", table)
        mirrors.append(name)
        return system.output("dmsetup", "info", "-C", "--noheadings", "-o", "devno", name).strip()

    try:
        data, tree = join([copy.usr for copy in slots]), join([copy.verity for copy in slots])
        table = " ".join((*usr.table[:4], data, tree, *usr.table[6:]))
        system.output("dmsetup", "load", "--readonly", usr.name, "--table", table)
        # In one call: no program can start while /usr is suspended.
        system.output("dmsetup", "resume", "--nolockfs", usr.name)
    finally:
        for name in mirrors:  # the kernel removes them when /usr no longer uses them
            system.run(["dmsetup", "remove", "--deferred", name], 60)
