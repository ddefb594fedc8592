"""Make a root file system that is mirrored, encrypted, or both."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from proa.machine.disks import clone, crypt, member, raid
from proa.machine.install import second
from proa.machine.install.disk import Disk
from proa.machine.system.machine import System


@dataclass(frozen=True)
class Layout:
    """The second disk of a mirror, and the recovery key if the data is to be encrypted."""

    mirror: Disk | None = None
    key: str = field(default="", repr=False)

    @property
    def is_plain(self) -> bool:
        return self.mirror is None and not self.key


def is_plain(disk: Disk) -> bool:
    """Return whether the partition ROOT contains ext4, and no mirror or encrypted data."""
    with disk.partitions["ROOT"].open("rb") as device:
        return device.read(1082)[1080:] == b"\x53\xef"


@contextlib.contextmanager
def made(system: System, disk: Disk, layout: Layout, report: clone.Report) -> Iterator[Path]:
    """Yield the device with the root file system. Then copy the system to the second disk."""
    device = disk.partitions["ROOT"]
    if layout.is_plain:
        yield device
        return
    system.output("wipefs", "--all", str(device))
    with contextlib.ExitStack() as stack:
        if layout.mirror:
            report(f"mirroring to {layout.mirror.node}")
            stamp = member.Stamp(uuid.uuid4()).next()
            member.write_stamp(system, disk.partitions["BIOS"], stamp)
            first = second.as_member(system, disk)
            other = second.prepare(system, first, layout.mirror)
            roots = [disk.partitions["ROOT"] for disk in (first, other)]
            raid.create(system, stamp.mirror, [r.node for r in roots], min(r.size for r in roots))
            stack.callback(system.run, ["mdadm", "--stop", raid.DEVICE], 60)
            device = Path(raid.DEVICE)
        if layout.key:
            report("encrypting the root file system")
            crypt.create(system, device, layout.key)
            stack.callback(system.run, ["cryptsetup", "close", crypt.NAME], 60)
            device = Path(crypt.DEVICE)
        stack.callback(system.run, ["udevadm", "settle"], 60)
        system.output("mkfs.ext4", "-qF", "-LROOT", "-m0", "-b4096", "-Tdefault", str(device))
        yield device
        if layout.mirror:
            clone.clone(system, first, other, "a", report)
