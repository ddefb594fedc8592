"""Open and free the slots' dm-verity devices.

After a quiet update, containers may still use files of the old version. Its device then moves to a
file, so that its slot can receive the next update.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from proa.machine.boot.slot import Slot, partitions_below
from proa.machine.system.disk import CHUNK
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

_ASIDE = "/var/lib/proa/aside"
_BLOCK = 4096


@dataclass(frozen=True)
class Device:
    """A dm-verity device. ``table`` has the words of its table (``dmsetup table``)."""

    name: str
    table: tuple[str, ...]

    @property
    def data(self) -> str:
        """Return the device number of the data."""
        return self.table[4]

    @property
    def tree(self) -> str:
        """Return the device number of the hash tree."""
        return self.table[5]

    @property
    def size(self) -> int:
        """Return the size of the data in bytes."""
        return int(self.table[6]) * int(self.table[8])

    @property
    def root_hash(self) -> str:
        return self.table[11]


def devices(system: System) -> Iterator[Device]:
    """Yield the open dm-verity devices."""
    for line in system.output("dmsetup", "table", "--target", "verity").splitlines():
        name, _, table = line.partition(": ")
        words = tuple(table.split())
        if len(words) > 12:
            yield Device(name, words)


def open_slot(system: System, slot: Slot) -> str:
    """Open the ``/usr`` of a slot, and return the name of its device."""
    for device in devices(system):
        if device.root_hash == slot.root_hash and _is_on(system, device, slot):
            return device.name  # still open, from before the last quiet update
    name = f"usr-{slot.root_hash[:8]}-{system.monotonic():.0f}"  # no name that was used before
    nodes = (str(slot.usr.node), name, str(slot.verity.node))
    system.output("veritysetup", "open", "--panic-on-corruption", *nodes, slot.root_hash)
    return name


def free(system: System, slot: Slot) -> None:
    """Close the device of a slot that does not run, or move it to a file if it is in use."""
    for device in devices(system):
        if _is_on(system, device, slot):
            info = ("dmsetup", "info", "--columns", "--noheadings", "-o", "open", device.name)
            if system.output(*info).strip() == "0":
                system.output("dmsetup", "remove", device.name)
            else:
                _move_aside(system, device)


def _move_aside(system: System, device: Device) -> None:
    """Let a device read from a file without a name, which disappears with its last user."""
    directory = system.path(_ASIDE)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    # The tree has a hash of 32 bytes for each block of 4096, and some levels.
    tree_size = (device.size // 64 // _BLOCK + 1) * _BLOCK
    if system.free(directory) < 2 * (device.size + tree_size):
        raise MachineError(
            Code.NO_ROOM,
            f"containers still use files of the old version, and a copy needs {device.size} bytes",
            "restart the containers, or reboot",
        )
    loops: list[str] = []
    try:
        for number, size in ((device.data, device.size), (device.tree, tree_size)):
            copy = directory / number.replace(":", "-")
            try:
                _copy(system.path(f"/dev/block/{number}"), copy, size)
                loops.append(system.output("losetup", "-r", "-f", "--show", str(copy)).strip())
            finally:
                copy.unlink(missing_ok=True)
        table = " ".join((*device.table[:4], *loops, *device.table[6:]))
        system.output("dmsetup", "load", "--readonly", device.name, "--table", table)
        system.output("dmsetup", "suspend", device.name)
        system.output("dmsetup", "resume", device.name)
    finally:
        # The kernel does both when nobody uses them any more.
        system.run(["dmsetup", "remove", "--deferred", device.name], 60)
        if loops:
            system.run(["losetup", "--detach", *loops], 60)


def _copy(source: Path, target: Path, size: int) -> None:
    with source.open("rb") as old, target.open("wb") as new:
        while size > 0 and (data := old.read(min(CHUNK, size))):
            new.write(data)
            size -= len(data)


def _is_on(system: System, device: Device, slot: Slot) -> bool:
    """Return whether a device reads from a slot, also through a mirror."""
    return slot.usr.node.name in (path.name for path in partitions_below(system, device.data))
