"""Keep the disks of a running mirror equal, and add disks again that reappear."""

from __future__ import annotations

import dataclasses
import json
from contextlib import AbstractContextManager
from uuid import UUID

from proa.machine.boot import mirror, slot
from proa.machine.disks import choose, clone, member, raid, status, usr
from proa.machine.disks.member import Member
from proa.machine.system import file_locks
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.system.progress import Report

_ID = f"{mirror.STATE}/id"
_SOURCE_ESP = f"{mirror.STATE}/esp"  # for 61-proa-esp.rules
_COMPARED = f"{mirror.STATE}/compared"


def locked(system: System) -> AbstractContextManager[object]:
    return file_locks.acquire(system.path(_ID), create=None)


def disks(system: System) -> tuple[Member, list[Member]]:
    """Return the source, and the other disks. If the source has failed, choose another one."""
    members = member.find(system, UUID(system.text(_ID)))
    states = raid.states(system)
    active = [disk for disk in members if states.get(disk.name) is raid.State.ACTIVE]
    if not active:
        raise MachineError(Code.SLOT_FAILED, "no disk of the mirror can be read")
    recorded = mirror.source(system)
    source = next((d for d in active if d.name == recorded), None) or choose.source(active, "")
    if source.name != recorded:
        use(system, source)
        if " /boot vfat " in system.text("/proc/self/mounts"):
            system.run(["umount", "--lazy", "/boot"], 60)
        system.run(["udevadm", "trigger", "--settle", "--property-match=PARTNAME=ESP"], 60)
    return source, [disk for disk in members if disk is not source]


def use(system: System, source: Member) -> None:
    """Make this disk the source."""
    system.path(_SOURCE_ESP).mkdir(parents=True, exist_ok=True)
    if not system.path(_ID).exists():
        system.path(_ID).write_text(str(source.stamp.mirror))
    for path in system.path(_SOURCE_ESP).iterdir():
        path.unlink()
    (system.path(_SOURCE_ESP) / source.node("ESP").name).touch()
    system.files.replace(system.path(f"{mirror.STATE}/source"), source.name)


def run(system: System, report: Report, *, changed: bool = False, first: str = "") -> None:
    """Bring all disks up to date. ``changed`` says that the source has new content.

    The disk ``first`` may join before others. The caller holds the lock. What fails for one disk
    is recorded for ``status``.
    """
    raid.forget_unplugged(system)
    source, others = disks(system)
    # A power cut may have come between a change and its stamp.
    if changed or not system.path(_COMPARED).exists():
        source = dataclasses.replace(source, stamp=source.stamp.next())
        member.write_stamp(system, source.node("BIOS"), source.stamp)
        system.path(_COMPARED).touch()
    others.sort(key=lambda disk: disk.name != first)
    notes = {disk.name: note for disk in others if (note := _update(system, source, disk, report))}
    for name, note in notes.items():
        if status.notes(system).get(name) != note:
            report(f"/dev/{name} {note}")
    system.files.replace(system.path(status.NOTES), json.dumps(notes))
    is_alone = len(raid.working(system)) < 2
    if is_alone != bool(source.alone_since):
        member.write_alone_since(system, source, int(system.now()) if is_alone else 0)
    spread_usr(system)


def spread_usr(system: System) -> None:
    """Let /usr use the disks that md uses."""
    (source, others), working = disks(system), raid.working(system)
    usr.read_from(system, [source, *(disk for disk in others if disk.name in working)])


def _update(system: System, source: Member, disk: Member, report: Report) -> str:
    """Bring a disk up to date. Return what is wrong with it, or ""."""
    states = raid.states(system)
    if states.get(disk.name) is raid.State.FAILED:
        return ""
    note = ""
    try:
        try:
            # Even a disk that the mirror does not use needs this: the firmware may start it.
            if clone.is_needed(source, disk):
                clone.clone(system, source, disk, slot.find(system).running, report)
        except clone.OnlyRunningSlot as error:
            # A bad sector in the source's unused slot must not leave the data on one disk.
            note = f"is incomplete: {error.message}"
        if disk.name in states:
            return note
        if choose.has_own_data(disk):
            return status.OWN_DATA
        if len(raid.working(system)) < 2:
            system.output("mdadm", raid.DEVICE, "--add", str(disk.node("ROOT")))
            report(f"{disk} has joined the mirror")
    except MachineError as error:
        return f"cannot be updated: {error.message}"
    except OSError as error:
        return f"cannot be updated: {error.strerror}"
    return note
