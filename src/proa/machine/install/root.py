"""Make the root file system of a new installation. It can be mirrored, encrypted, or both."""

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
from proa.machine.system.progress import Report
from proa.wire.manifest import EXT4, XFS, Manifest

_DEFINITIONS = "/usr/lib/repart.d"
_XFS_FEATURES = "-coptions=/usr/lib/proa/mkfs.xfs.conf"
_MKFS = {
    EXT4: ("mkfs.ext4", "-qF", "-m0", "-b4096", "-Tdefault"),
    XFS: ("mkfs.xfs", "-qf", "-mreflink=1", _XFS_FEATURES),
}


@dataclass(frozen=True)
class Layout:
    """The second disk of a mirror, and the recovery key if the data is to be encrypted."""

    mirror: Disk | None = None
    key: str = field(default="", repr=False)

    @property
    def is_plain(self) -> bool:
        return self.mirror is None and not self.key


def add_partition(system: System, disk: Disk) -> None:
    """Create the partition ROOT with a file system if it is missing, as the first boot would."""
    system.output(
        *("env", f"SYSTEMD_REPART_MKFS_OPTIONS_XFS={_XFS_FEATURES}", "systemd-repart"),
        *("--dry-run=no", "--pretty=no", f"--definitions={_DEFINITIONS}", str(disk.node)),
    )


def filesystem(disk: Disk) -> str:
    """Return the file system on the partition ROOT, or "" for a mirror or encrypted data."""
    with disk.partitions["ROOT"].open("rb") as device:
        start = device.read(1082)
    if start.startswith(b"XFSB"):
        return XFS
    return EXT4 if start[1080:] == b"\x53\xef" else ""


@contextlib.contextmanager
def made(
    system: System, disk: Disk, layout: Layout, release: Manifest, report: Report
) -> Iterator[Path]:
    """Yield the device with the root file system. Then copy the system to the second disk.

    The file system is of the type that :func:`add_partition` has made, or ext4 if the release
    cannot mount that.
    """
    device = disk.partitions["ROOT"]
    default = XFS if f"Format={XFS}" in system.text(f"{_DEFINITIONS}/40-root.conf") else EXT4
    kind = default if default in release.root_filesystems else EXT4
    if layout.is_plain and kind == default:
        yield device
        return
    if kind != default:
        report(f"using ext4, because {release.version} cannot mount XFS")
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
        system.output(*_MKFS[kind], "-LROOT", str(device))
        yield device
        if layout.mirror:
            clone.clone(system, first, other, "a", report)
