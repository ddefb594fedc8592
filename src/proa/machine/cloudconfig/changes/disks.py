"""Partition tables, arrays, encrypted volumes, file systems, mounts and swap."""

from __future__ import annotations

from proa.machine.cloudconfig.changes.base import BaseChange
from proa.machine.cloudconfig.document import printable
from proa.wire.record import dataclass, field

WHOLE = 100_000


@dataclass(frozen=True)
class Disk(BaseChange):
    """A partition table to create. ``layout`` has (share, type) per partition. If it is empty, the
    table is removed."""

    device: str
    table: str
    """``mbr`` or ``gpt``."""
    layout: tuple[tuple[int, str], ...]
    """Shares in thousandths of a percent: :data:`WHOLE` is the whole disk."""
    overwrite: bool = False
    formerly = ("PartitionDisk", "disk")
    reversible = False
    can_rehearse = False
    erases = True

    def describe(self) -> str:
        return f"partition table on {printable(self.device, 200)}"

    @property
    def identity(self) -> str:
        return f"disk:{self.device}"


@dataclass(frozen=True)
class FileSystem(BaseChange):
    """A file system or swap space to create."""

    device: str
    kind: str
    label: str = ""
    partition: str = "any"
    """A number, ``auto``, ``any``, or ``none`` for the device itself."""
    overwrite: bool = False
    replace: str = ""
    """The type of file system that may be overwritten without ``overwrite``."""
    options: tuple[str, ...] = ()
    formerly = ("MakeFileSystem", "file_system")
    reversible = False
    can_rehearse = False
    erases = True

    def describe(self) -> str:
        label = f" {printable(self.label)}" if self.label else ""
        return f"file system {self.kind}{label} on {self.device}"

    @property
    def identity(self) -> str:
        return f"fs:{self.device}:{self.partition}:{self.label}"


@dataclass(frozen=True)
class Partition:
    """A GPT partition. What is 0 or empty is chosen, and matches every existing partition."""

    label: str = ""
    number: int = 0
    size_mib: int = 0
    start_mib: int = 0
    type_guid: str = ""
    guid: str = ""
    overwrite: bool = False


@dataclass(frozen=True)
class PartitionTable(BaseChange):
    device: str
    partitions: tuple[Partition, ...] = ()
    overwrite: bool = False

    def describe(self) -> str:
        return f"partitions on {printable(self.device, 200)}"

    @property
    def identity(self) -> str:
        return f"partitions:{self.device}"


@dataclass(frozen=True)
class Array(BaseChange):
    """A RAID array. The last ``spares`` of its devices are spares."""

    name: str
    level: str
    devices: tuple[str, ...]
    spares: int = 0
    options: tuple[str, ...] = ()
    overwrite: bool = False

    def describe(self) -> str:
        return f"array {self.name}"

    @property
    def identity(self) -> str:
        return f"raid:{self.name}"

    @property
    def path(self) -> str:
        return f"/dev/md/{self.name}"

    @property
    def aliases(self) -> tuple[str, ...]:
        return self.path, f"/dev/disk/by-id/md-name-any:{self.name}"


@dataclass(frozen=True)
class Volume(BaseChange):
    """A LUKS2 volume. Without a ``key``, it gets a random one. No fingerprint contains the key."""

    name: str
    device: str
    key: bytes = field(default=b"", repr=False, compare=False)
    tpm2: bool = False
    label: str = ""
    uuid: str = ""
    discard: bool = False
    options: tuple[str, ...] = ()
    open_options: tuple[str, ...] = ()
    overwrite: bool = False

    def describe(self) -> str:
        return f"volume {self.name}"

    @property
    def identity(self) -> str:
        return f"luks:{self.name}"

    @property
    def path(self) -> str:
        return f"/dev/mapper/{self.name}"

    @property
    def aliases(self) -> tuple[str, ...]:
        return self.path, f"/dev/disk/by-id/dm-name-{self.name}"


Part = PartitionTable | Disk | Array | Volume | FileSystem


@dataclass(frozen=True)
class Storage(BaseChange):
    """All data disks of a document, as one change: they are checked before any is changed."""

    tables: tuple[PartitionTable, ...] = ()
    arrays: tuple[Array, ...] = ()
    volumes: tuple[Volume, ...] = ()
    disks: tuple[Disk, ...] = ()
    file_systems: tuple[FileSystem, ...] = ()
    identity = "storage"
    reversible = False
    can_rehearse = False
    erases = True

    def describe(self) -> str:
        return "data disks"

    @property
    def parts(self) -> tuple[Part, ...]:
        return (*self.tables, *self.disks, *self.arrays, *self.volumes, *self.file_systems)

    @property
    def has_password(self) -> bool:
        return any(volume.key for volume in self.volumes)


@dataclass(frozen=True)
class MountLine(BaseChange):
    """A line of fstab(5). ``where`` is ``none`` for swap. As a change, it is mounted now."""

    device: str
    where: str
    kind: str
    options: str
    dump: str = "0"
    check: str = "2"
    reversible = False
    can_rehearse = False

    def describe(self) -> str:
        device = printable(self.device, 200)
        return (
            f"swap on {device}" if self.swap else f"mount {device} at {printable(self.where, 200)}"
        )

    @property
    def swap(self) -> bool:
        return self.kind == "swap"

    @property
    def is_nfs(self) -> bool:
        return self.kind in ("nfs", "nfs4")


@dataclass(frozen=True)
class BindDirectory(BaseChange):
    """Show the directory ``source`` at ``path`` too, unless that has files of its own."""

    path: str
    source: str
    reversible = False
    can_rehearse = False

    def describe(self) -> str:
        return f"mount {self.source} at {self.path}"

    @property
    def unit(self) -> str:
        return f"{self.path[1:].replace('/', '-')}.mount"


@dataclass(frozen=True)
class SetMounts(BaseChange):
    """Write our section of /etc/fstab."""

    lines: tuple[MountLine, ...]
    identity = "mounts"
    paths = ("/etc/fstab",)

    def describe(self) -> str:
        return f"mounts in /etc/fstab ({len(self.lines)})"


@dataclass(frozen=True)
class SwapFile(BaseChange):
    """A swap file; sizes in bytes."""

    path: str
    size: int | None
    """``None``: chosen by the machine's memory (``auto``)."""
    most: int | None = None
    """The limit for ``auto``."""
    formerly = ("MakeSwapFile", "swap")
    reversible = False
    can_rehearse = False

    def describe(self) -> str:
        return f"swap file {printable(self.path, 200)}"

    @property
    def identity(self) -> str:
        return f"swap:{self.path}"
