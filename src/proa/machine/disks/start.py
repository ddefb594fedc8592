"""Open a mirrored or encrypted root file system. os/init.c runs this before it is mounted."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Sequence
from pathlib import Path
from uuid import UUID

from proa.machine.disks import choose, crypt, esp, member, raid, sync, usr
from proa.machine.disks.member import Member
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.machine.system.progress import Report

_TIMERS = "/run/systemd/system/timers.target.wants"
_TIMER = "proa-mirror.timer"
_VARIABLES = "/sys/firmware/efi/efivars"
_BOOTED_FROM = f"{_VARIABLES}/LoaderDevicePartUUID-4a67b082-0a4c-41cf-b6c7-440b29bb8c4f"


class Reboot(Exception):
    """The machine must start again. The argument is the reason."""


def open_root(system: System, partition: Path, report: Report) -> Path:
    """Return the device with the root file system, given the ROOT of one disk."""
    device = partition
    name = system.path(f"/sys/class/block/{partition.name}").resolve().parent.name
    if first := member.read(system, name):
        _open_mirror(system, first.stamp.mirror, report)
        device = system.path(raid.DEVICE).resolve()
    if not crypt.is_encrypted(device):
        return device
    if not crypt.unlock(system, device, report):
        # During a trial, this leads back to the previous version, which may be able to unlock it.
        raise Reboot("nobody has typed the recovery key")
    return Path(crypt.DEVICE)


def _open_mirror(system: System, mirror: UUID, report: Report) -> None:
    disks = _wait(system, mirror, report)
    raid.assemble(system, [disk.node("ROOT") for disk in choose.current(disks)])
    states = raid.states(system)
    active = [disk for disk in disks if states.get(disk.name) is raid.State.ACTIVE]
    if len(active) < 2:
        report(f"the mirror is degraded: only {active[0]} is complete")
    booted = _boot_disk(system, disks)
    source = choose.source(active, booted.name if booted else "")
    if booted and booted is not source:
        try:
            _reconcile(system, booted, source)
        except (MachineError, OSError) as error:
            report(f"cannot update the boot files on {booted}: {error}")
    if usr.slot_on(source, usr.device(system)) is None:
        message = f"only an outdated disk has this version: remove it, or boot from {source}"
        raise MachineError(Code.SLOT_FAILED, message)
    usr.read_from(system, [source, *(disk for disk in active if disk is not source)])
    sync.use(system, source)
    # It starts after quiet updates, too, whose new /usr reads from only one disk at first.
    system.path(_TIMERS).mkdir(parents=True)
    (system.path(_TIMERS) / _TIMER).symlink_to(f"/usr/lib/systemd/system/{_TIMER}")


def _wait(system: System, mirror: UUID, report: Report) -> list[Member]:
    """Return the disks when all are there, or when it is time to start without one."""
    started = system.monotonic()
    has_reported = False
    while True:
        disks = member.find(system, mirror)
        waited = system.monotonic() - started
        if waited >= choose.seconds_to_wait(disks):
            break
        if waited > 2 and not has_reported:
            report("waiting for the other disk of the mirror")
            has_reported = True
        system.sleep(0.5)
    if not choose.current(disks):
        message = "the disk that has all data of the mirror is missing; the rebuild had not ended"
        raise MachineError(Code.SLOT_FAILED, message)
    return disks


def _reconcile(system: System, booted: Member, source: Member) -> None:
    """Handle a boot from another disk than the source."""
    with (
        esp.mounted(system, booted.node("ESP")) as started,
        esp.mounted(system, source.node("ESP")) as newest,
    ):
        if booted.stamp.has_esp_of(source.stamp):
            esp.copy(system.files, started, newest)  # the boot loader may have counted a try
            return
        has_changed = esp.copy(system.files, newest, started)
    stamp = dataclasses.replace(source.stamp, complete=False)
    member.write_stamp(system, booted.node("BIOS"), stamp)
    if has_changed:
        raise Reboot(f"{booted} was outdated, and now has the boot files of {source}")


def _boot_disk(system: System, disks: Sequence[Member]) -> Member | None:
    """Return the disk whose boot loader has started the kernel."""
    cmdline = system.text("/proc/cmdline")  # GRUB adds proa.esp=UUID
    if system.uefi:
        options = ("-t", "efivarfs", "-o", "nosuid,nodev,noexec")
        system.run(["mount", *options, "efivarfs", _VARIABLES], 60)
        with contextlib.suppress(OSError):
            cmdline = system.path(_BOOTED_FROM).read_bytes()[4:].decode("utf-16-le", "replace")
    return next(
        (disk for disk in disks if str(disk.partitions["ESP"].uuid) in cmdline.lower()), None
    )
