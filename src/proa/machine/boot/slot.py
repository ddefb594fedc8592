"""Find the two slots on the disk, and change the IDs of their partitions.

The IDs of a slot's two partitions are the halves of its dm-verity root hash. The kernel command
line has a root hash, too, but it is that of the last boot: a quiet update changes /usr without it.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from uuid import UUID, uuid5

from proa.machine.boot import gpt, mirror
from proa.machine.system import file_locks
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.record import dataclass

SLOTS = ("a", "b")

# The partition IDs of an empty slot are derived from this one. They match no root hash, so no
# kernel can mount a slot that is being written.
_EMPTY = UUID("6d3b1d0f-52a1-4f6b-9d53-3c1f3b2f4c11")


def other(slot: str) -> str:
    return "b" if slot == "a" else "a"


def empty_uuids(slot: str) -> tuple[UUID, UUID]:
    """Return the IDs of the usr and verity partitions of an empty slot."""
    return uuid5(_EMPTY, f"usr-{slot}"), uuid5(_EMPTY, f"usr-{slot}-verity")


def uuids_of(root_hash: str) -> tuple[UUID, UUID]:
    """Return the IDs of the usr and verity partitions with this root hash (64 hex digits)."""
    return UUID(root_hash[:32]), UUID(root_hash[32:])


@dataclass(frozen=True)
class Partition:
    """A partition. ``index`` is its number on the disk, ``size`` is in bytes."""

    index: int
    node: Path
    size: int
    uuid: UUID
    busy: bool

    @property
    def number(self) -> str:
        """Return the device number, such as ``8:3``."""
        device = self.node.stat().st_rdev
        return f"{os.major(device)}:{os.minor(device)}"


@dataclass(frozen=True)
class Slot:
    """One copy of the system: a usr partition and its verity partition."""

    name: str
    usr: Partition
    verity: Partition

    @property
    def root_hash(self) -> str:
        """Return the root hash of its /usr, in 64 hex digits."""
        return self.usr.uuid.hex + self.verity.uuid.hex

    @property
    def busy(self) -> bool:
        """Return whether a device or program uses the slot."""
        return self.usr.busy or self.verity.busy

    @property
    def empty(self) -> bool:
        """Return whether the slot contains no complete release."""
        return (self.usr.uuid, self.verity.uuid) == empty_uuids(self.name)


@dataclass(frozen=True)
class Disk:
    """The disk that the machine booted from. If the system is in memory, there are no slots."""

    node: Path
    running: str
    slots: Mapping[str, Slot]

    @property
    def active(self) -> Slot:
        return self.slots[self.running]

    @property
    def passive(self) -> Slot:
        if not self.slots:
            raise MachineError(
                Code.SLOT_FAILED,
                "this system runs in memory, so it has no slots",
                "to start another version, change what the machine boots from the network",
            )
        return self.slots[other(self.running)]


def find(system: System) -> Disk:
    """Return the disk that the machine booted from, or the source of a mirror, with its slots."""
    if system.in_memory:
        return Disk(Path(), "", {})
    below = partitions_below(system, usr_device(system))
    names = {uevent(partition).get("PARTNAME", ""): partition for partition in below}
    running = next((slot for slot in SLOTS if f"usr-{slot}" in names), None)
    if running is None:
        raise _broken("/usr is on no partition with the name usr-a or usr-b")
    disk = names[f"usr-{running}"].parent
    source = mirror.source(system)
    if source and system.path(f"/sys/block/{source}").exists():
        disk = system.path(f"/sys/block/{source}")
    try:
        return Disk(system.path("/dev") / disk.name, running, slots_in(partitions(system, disk)))
    except KeyError as error:
        raise _broken(f"the disk {disk.name} has no partition named {error}") from None


def partitions(system: System, disk: Path) -> dict[str, Partition]:
    """Return the partitions of a disk by name. ``disk`` is its directory in /sys."""
    ids = {entry.index: entry.uuid for entry in table(system.path("/dev") / disk.name).entries()}
    by_name = {}
    for number in disk.glob("*/partition"):
        directory = number.parent
        values = uevent(number.parent)
        index = int(number.read_text())
        by_name[values.get("PARTNAME", "")] = Partition(
            index=index,
            node=system.path("/dev") / values["DEVNAME"],
            size=512 * int((directory / "size").read_text()),
            uuid=ids.get(index, UUID(int=0)),
            busy=any((directory / "holders").glob("*")),
        )
    return by_name


def slots_in(by_name: Mapping[str, Partition]) -> dict[str, Slot]:
    return {
        slot: Slot(slot, by_name[f"usr-{slot}"], by_name[f"usr-{slot}-verity"]) for slot in SLOTS
    }


def partitions_below(system: System, number: str) -> list[Path]:
    """Return the directories in /sys of the attached partitions that a device reads from."""
    result = []
    waiting = [system.path(f"/sys/dev/block/{number}")]
    while waiting:
        device = waiting.pop().resolve()
        result += [device] if (device / "partition").exists() else []
        waiting += device.glob("slaves/*")
    return result


def usr_device(system: System) -> str:
    """Return the device number of ``/usr``, which may be below extensions (systemd-sysext(8))."""
    for line in system.text("/proc/self/mountinfo").splitlines():
        _, _, number, _, point, *_, kind, _, _ = line.split()
        if (point, kind) == ("/usr", "erofs"):
            return number
    device = system.path("/usr").stat().st_dev
    return f"{os.major(device)}:{os.minor(device)}"


def uevent(directory: Path) -> dict[str, str]:
    """Return what the kernel says about a device, by its directory in /sys."""
    pairs = (line.partition("=") for line in (directory / "uevent").read_text().splitlines())
    return {key: value for key, _, value in pairs}


def _broken(message: str) -> MachineError:
    return MachineError(
        Code.SLOT_FAILED,
        f"cannot find the slots of this machine: {message}",
        "run this command on a machine that booted from a Proa disk",
    )


# --- Changing -----------------------------------------------------------------------------------


def set_uuids(system: System, disk: Disk, slot: Slot, uuids: tuple[UUID, UUID]) -> None:
    """Set the IDs of a slot's two partitions so that a power cut does no harm.

    The kernel and udev keep the IDs that they read at boot, which nothing uses.
    """
    if slot.name == disk.running:
        raise AssertionError("the running slot must not be written")
    write_uuids(system, disk.node, slot, uuids)


def write_uuids(system: System, disk: Path, slot: Slot, uuids: tuple[UUID, UUID]) -> None:
    """Like :func:`set_uuids`, for any slot of any disk."""
    with _locked(disk), system.files.target(disk) as target:
        loaded = _load(disk)
        tables = [loaded.table.with_uuids({slot.usr.index: uuids[0], slot.verity.index: uuids[1]})]
        if not loaded.intact:
            # A power cut interrupted an earlier change. Repair the damaged copy before the next
            # change, which could otherwise start with the good one.
            tables.insert(0, loaded.table)
        for gpt_table in tables:
            for writes in gpt_table.copies():
                for offset, data in writes:
                    target.write(offset, data)
                target.sync()


def table(disk: Path) -> gpt.Table:
    """Return the partition table of a disk."""
    return _load(disk).table


def _load(disk: Path) -> gpt.LoadedTable:
    try:
        with disk.open("rb", buffering=0) as device:
            size = device.seek(0, os.SEEK_END)
            return gpt.load(lambda offset, count: os.pread(device.fileno(), count, offset), size)
    except gpt.GptError as error:
        raise _broken(f"{disk.name}: {error}") from None


def _locked(disk: Path) -> AbstractContextManager[object]:
    """Hold a lock that keeps udev from probing the disk (systemd.io/BLOCK_DEVICE_LOCKING)."""
    return file_locks.acquire(disk, create=None)
