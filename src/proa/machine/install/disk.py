"""Describe disks, and check whether Proa can be installed on one."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Sequence
from pathlib import Path

from proa.machine.boot import slot
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, size_words
from proa.wire.record import dataclass

MINIMUM = 6_500_000_000
"""Bytes. The release's partitions need 5.7 GB of them."""

RULES = ("smallest", "largest")

# The volume identifier in ISO 9660's primary volume descriptor (factory/platforms/iso.py).
_VOLUME_ID = 16 * 2048 + 40
_MEDIUM = b"PROA "


@dataclass(frozen=True)
class Disk:
    """A disk. ``partitions`` are its device nodes by name."""

    node: Path
    size: int
    model: str
    partitions: dict[str, Path]

    def __str__(self) -> str:
        details = filter(None, (size_words(self.size), self.model))
        return f"{self.node} ({', '.join(details)})"


def choose(system: System, name: str, taken: Disk | None = None) -> Disk:
    """Return the disk with this device node, or the "smallest" or "largest" one that is usable.

    It must be another disk than ``taken``.
    """
    if name not in RULES:
        candidate_disk = describe(system, Path(name))
        if taken and candidate_disk.node == taken.node:
            raise _unusable(candidate_disk.node, "is named twice", "a mirror needs two disks")
        check(system, candidate_disk)
        return candidate_disk
    disks: list[Disk] = []
    problems: list[str] = []
    for entry in sorted(system.path("/sys/block").glob("*/device")):
        if system.text(f"/sys/block/{entry.parent.name}/removable") == "1":
            continue  # a USB stick or a memory card
        candidate = describe(system, Path("/dev", entry.parent.name))
        if taken and candidate.node == taken.node:
            continue
        try:
            check(system, candidate)
        except MachineError as error:
            problems.append(error.message)
        else:
            disks.append(candidate)
    if not disks:
        reasons = "; ".join(problems) or f"this machine has no {'other ' if taken else ''}disk"
        raise MachineError(Code.USAGE, f"no disk can be used: {reasons}")
    disks.sort(key=lambda disk: disk.size)
    return disks[0 if name == "smallest" else -1]


def describe(system: System, path: Path) -> Disk:
    """Return the disk with this device node, or raise :class:`MachineError`."""
    node = path.resolve()
    directory = system.path(f"/sys/class/block/{node.name}")
    if node.parent != Path("/dev") or not directory.exists():
        disk_names = sorted(
            entry.parent.name for entry in system.path("/sys/block").glob("*/device")
        )
        raise _unusable(
            path, "is not a disk", f"this machine has: {', '.join(disk_names) or 'none'}"
        )
    if (directory / "partition").exists():
        raise _unusable(path, "is a partition", "name the whole disk")
    partitions = {}
    for number in sorted(directory.glob("*/partition")):
        values = slot.uevent(number.parent)
        label = values.get("PARTNAME", values["DEVNAME"])
        partitions[label] = system.path("/dev") / values["DEVNAME"]
    model = system.text(f"/sys/class/block/{node.name}/device/model").strip()
    size = 512 * int((directory / "size").read_text())
    return Disk(system.path("/dev") / node.name, size, model, partitions)


def others_with_proa(system: System, targets: Sequence[Disk]) -> list[Disk]:
    """Return the other disks that have Proa's partitions, such as the rest of an old mirror."""
    names = {entry.parent.name for entry in system.path("/sys/block").glob("*/device")}
    names -= {disk.node.name for disk in targets}
    others = (describe(system, Path("/dev", name)) for name in sorted(names))
    return [disk for disk in others if disk.partitions.keys() >= {"ESP", "usr-a"}]


def check(system: System, disk: Disk, least: int = MINIMUM) -> None:
    """Raise :class:`MachineError` unless the disk is large enough and unused."""
    if disk.size < least:
        has = size_words(disk.size)
        needs = size_words(least)
        if has == needs:
            has = f"{disk.size} bytes"
            needs = f"{least}"
        raise _unusable(disk.node, f"has {has}; Proa needs {needs}")
    if system.text(f"/sys/class/block/{disk.node.name}/queue/logical_block_size", "512") != "512":
        raise _unusable(disk.node, "has sectors of 4096 bytes, which Proa does not support")
    check_unused(system, disk)


def check_unused(system: System, disk: Disk) -> None:
    """Raise :class:`MachineError` if the disk is in use, or if Proa has been started from it."""
    nodes = [disk.node]
    if arrays := _arrays(system, disk):  # idle arrays do not count: udev starts them all
        nodes = [arrays.get(node.name, node) for node in _parts(system, disk) or nodes]
    try:
        for node in nodes:
            os.close(os.open(node, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
        is_read_only = system.text(f"/sys/class/block/{disk.node.name}/ro") == "1"
        with disk.node.open("rb") as device:
            volume = os.pread(device.fileno(), len(_MEDIUM), _VOLUME_ID)
    except OSError as error:
        if error.errno == errno.EBUSY:
            hint = "unmount its file systems, or choose another disk"
            raise _unusable(disk.node, "is in use", hint) from None
        raise _unusable(disk.node, f"cannot be written: {error.strerror}") from None
    if is_read_only:
        raise _unusable(disk.node, "cannot be written: it is read-only")
    if volume == _MEDIUM:
        hint = f"to use it anyway, run `sudo wipefs --all {disk.node}` first"
        raise _unusable(disk.node, "has Proa's CD image", hint)


def content(system: System, disk: Disk) -> str:
    """Say what is on a disk, or return "" if it looks empty."""
    if disk.partitions:
        return f"the partitions {', '.join(disk.partitions)}"
    document = json.loads(system.output("wipefs", "--json", str(disk.node)) or "{}")
    if kinds := sorted({signature["type"] for signature in document.get("signatures", ())}):
        return f"data ({', '.join(kinds)})"
    with disk.node.open("rb") as device:
        return "data" if device.read(1 << 20).strip(b"\0") else ""


def stop_arrays(system: System, disk: Disk) -> None:
    system.run(["udevadm", "settle"], 60)
    for array in sorted({*_arrays(system, disk).values()}):
        system.output("mdadm", "--stop", str(array))


def erase(system: System, disk: Disk) -> None:
    """Make the content of a disk unrecognizable. Old arrays can have superblocks at its end."""
    stop_arrays(system, disk)
    for node in (*_parts(system, disk), disk.node):
        system.run(["wipefs", "--all", "--force", str(node)], 60)


def reread(system: System, disk: Disk) -> Disk:
    """Let the kernel read a new partition table, and return the disk with its partitions."""
    system.output("udevadm", "settle")
    # udev must not probe the disk at the same time.
    node = str(disk.node)
    system.output("udevadm", "lock", f"--device={node}", "blockdev", "--rereadpt", node)
    system.output("udevadm", "settle")
    return describe(system, Path("/dev", disk.node.name))


def _parts(system: System, disk: Disk) -> list[Path]:
    """Return the nodes of all partitions. Several can have the same name."""
    numbers = system.path(f"/sys/class/block/{disk.node.name}").glob("*/partition")
    return sorted(system.path("/dev") / number.parent.name for number in numbers)


def _arrays(system: System, disk: Disk) -> dict[str, Path]:
    """Return the nodes of md arrays by the name of the disk or the partition that they use."""
    directory = system.path(f"/sys/class/block/{disk.node.name}")
    holders = (*directory.glob("holders/md*"), *directory.glob("*/holders/md*"))
    return {path.parent.parent.name: system.path("/dev") / path.name for path in holders}


def _unusable(path: Path, problem: str, hint: str | None = None) -> MachineError:
    return MachineError(Code.USAGE, f"{path} {problem}", hint)
