"""Prepare the second disk of a mirror, at the installation or as a replacement."""

from __future__ import annotations

import uuid

from proa.machine.boot import Loaders, mirror, slot
from proa.machine.disks import choose, clone, member, raid, status, sync
from proa.machine.disks.member import Member
from proa.machine.install import disk as disks
from proa.machine.install import drivers, firmware
from proa.machine.install.disk import Disk
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, running, size_words
from proa.machine.system.progress import Report

_MIB = 1 << 20
_NEXT_DISK = b"\xcd\x18"  # int 0x18 lets a BIOS try its next disk
_FAILING = "a disk may be failing: look for I/O errors with `journalctl -k`"


def add(system: System, disk: Disk, report: Report, *, erase: bool) -> None:
    """Add a disk to the running mirror. md then copies the data in the background."""
    if not mirror.is_mirrored(system):
        hint = "a mirror is made at the installation: `proa-install DISK --mirror DISK`"
        raise MachineError(Code.USAGE, "this machine's system is not on a mirror", hint)
    name = disk.node.name
    with sync.locked(system):
        raid.forget_unplugged(system)
        (source, others), states = sync.disks(system), raid.states(system)
        working = raid.working(system)
        if name in working:  # the command may have been interrupted before its last step
            _add_entries(system, source, disk, report)
            return
        if len(working) > 1:
            hint = f"to replace one, run `sudo mdadm {raid.DEVICE} --fail PARTITION` first"
            raise MachineError(Code.USAGE, "the mirror already has two disks", hint)
        own = next((disk for disk in others if disk.name == name), None)
        if name in states and own:  # it has failed, and the owner wants to try it again
            system.output("mdadm", raid.DEVICE, "--remove", str(own.node("ROOT")))
            sync.spread_usr(system)
        if erase or own is None or choose.has_own_data(own):
            _check(system, source, disk, erase=erase)
            erased = firmware.to_be_erased(system, [disk.node])
            report(f"partitioning {disk.node}")
            try:
                prepare(system, source, disk)
            except OSError as error:
                message = f"cannot write {disk.node}: {error.strerror}"
                raise MachineError(Code.SLOT_FAILED, message, _FAILING) from None
            firmware.remove_entries(system, erased, report)
        sync.run(system, report, first=name)
        if name in raid.working(system):
            _add_entries(system, source, disk, report)
    if note := status.notes(system).get(name):
        raise MachineError(Code.SLOT_FAILED, f"{disk.node} {note}", _FAILING)


def _add_entries(system: System, source: Member, disk: Disk, report: Report) -> None:
    """Put both disks in the boot order. The new one comes second, because it lacks the data."""
    nodes = dict.fromkeys([system.path(str(source)), disk.node])
    firmware.add_entries(system, nodes, report)


def _check(system: System, source: Member, disk: Disk, *, erase: bool) -> None:
    root = next(
        entry for entry in slot.table(system.path(str(source))).entries() if entry.name == "ROOT"
    )
    needed = 512 * root.first_lba + (source.raid.needed if source.raid else 0) + 2 * _MIB
    disks.check(system, disk, needed)
    if image := Loaders(system).image(slot.find(system).running):
        drivers.check(system, image, str(running(system).version), [disk])
    if not erase and (content := disks.content(system, disk)):
        hint = f"to delete everything on it, run `sudo proactl disk add {disk.node} --erase`"
        size = size_words(disk.size)
        raise MachineError(Code.USAGE, f"{disk.node} ({size}) contains {content}", hint)


def prepare(system: System, source: Member, disk: Disk) -> Member:
    """Erase a disk, and give it the partitions of the source. They are empty."""
    table = slot.table(system.path(str(source))).on_disk(disk.size).with_id(uuid.uuid4())
    entries = {entry.name: entry for entry in table.entries()}
    ids = {entry.index: uuid.uuid4() for entry in entries.values()}
    for name, source_slot in source.slots.items():
        ids[source_slot.usr.index], ids[source_slot.verity.index] = slot.empty_uuids(name)
    table = table.with_uuids(ids).ending(entries["ROOT"].index, (disk.size // _MIB - 1) * _MIB)
    with system.path(str(source)).open("rb") as file:
        protective = table.protective_mbr(file.read(512))[clone.BOOT_CODE :]
    disks.erase(system, disk)
    with system.files.target(disk.node) as target:
        for start in (0, *(entry.first_lba * table.sector for entry in entries.values())):
            target.write(start, bytes(_MIB))
        target.write(0, _NEXT_DISK.ljust(clone.BOOT_CODE, b"\0") + protective)
        for writes in table.copies():
            for offset, data in writes:
                target.write(offset, data)
        target.sync()
    disk = disks.reread(system, disk)
    system.output("mkfs.fat", "-F", "32", "-n", "ESP", str(disk.partitions["ESP"]))
    member.write_stamp(system, disk.partitions["BIOS"], member.Stamp(source.stamp.mirror))
    return as_member(system, disk)


def as_member(system: System, disk: Disk) -> Member:
    """Read a disk that has just got its stamp."""
    mirror_member = member.read(system, disk.node.name)
    if mirror_member is None:
        raise MachineError(Code.SLOT_FAILED, f"{disk.node} does not contain what was written to it")
    return mirror_member
