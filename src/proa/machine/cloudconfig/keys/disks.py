"""``disk_setup`` and ``fs_setup`` (cloud-init: cc_disk_setup), and the top-level keys for disks."""

from __future__ import annotations

import re
from collections.abc import Iterator

from proa.machine.cloudconfig.changes import (
    WHOLE,
    Change,
    Disk,
    FileSystem,
    MountLine,
    SetMounts,
    Storage,
    SwapFile,
)
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.parse import Items, Text
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    FILLED,
    FLAG,
    NO,
    TEXT,
    accepts,
    keys_of,
    list_of,
    mapping_of,
    matching,
    one_of,
)
from proa.machine.cloudconfig.keys.devices import (
    ALIASES,
    FOR_THE_SYSTEM,
    Aliases,
    bounded,
    device_path,
    warn_unstable,
)
from proa.machine.cloudconfig.keys.mounts import DEFAULT_FIELDS, DEFAULTS, MOUNTS, SWAP, mount_lines
from proa.wire.record import dataclass, replace

MAX_PARTITIONS = 128


@dataclass(frozen=True)
class Disks:
    tables: tuple[Disk, ...] = ()
    file_systems: tuple[FileSystem, ...] = ()
    mounts: tuple[MountLine, ...] | None = None
    """``None`` if the document has no ``mounts``; empty if there should be none."""
    swap: SwapFile | None = None

    def changes(self, storage: Storage | None = None) -> Iterator[Change]:
        if storage or any(file_system.kind == "xfs" for file_system in self.file_systems):
            yield replace(storage or Storage(), disks=self.tables, file_systems=self.file_systems)
        else:  # as in earlier releases, each of them is made even if another fails
            yield from self.tables
            yield from self.file_systems
        lines = self.mounts or ()
        if self.swap:
            yield self.swap
            lines = (*lines, MountLine(self.swap.path, "none", "swap", "sw,nofail", "0", "0"))
        if self.mounts is not None or self.swap:
            yield SetMounts(lines)
        yield from lines


_DEVICE = accepts(TEXT)(lambda value: value)
"""It is read with :func:`device_path` once the aliases are known."""

# disk_setup.

_MBR_TYPE = r"[0-9a-fA-F]{1,2}"
_GPT_TYPE = r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
# The codes of sgdisk, which cloud-init accepts, as shortcuts of sfdisk(8).
_SGDISK = {"8300": "L", "8200": "S", "EF00": "U", "8E00": "V", "FD00": "R"}


@accepts(list_of(TEXT, single=True))
def _partition(value: Value) -> tuple[int, Value | None] | None:
    """Return the share in thousandths of a percent, and the type."""
    pair = value.items() if isinstance(value.node, Items) else [value]
    if len(pair) not in (1, 2):
        value.reject("must be a percentage, or a percentage and a type")
        return None
    match = re.fullmatch(r"[0-9]{1,3}(\.[0-9]{0,9})?|\.[0-9]{1,9}", pair[0].word)
    share = round(float(match[0]) * 1000) if match else 0
    if not 0 < share <= WHOLE:
        value.reject("must be a percentage from 1 to 100")
        return None
    return share, pair[1] if pair[1:] else None


@accepts(FLAG, list_of(_partition), one_of("remove"))
def _layout(value: Value) -> tuple[tuple[int, Value | None], ...] | None:
    """Return the partitions; none to remove the table. The last one gets the remaining space."""
    if value.word == "remove":
        return () if one_of("remove").read(value) else None
    if isinstance(value.node, Text):
        return ((WHOLE, None),) if FLAG.read(value) else None
    parts = list_of(_partition).read(value) or ()
    shares = [share for share, _ in parts]
    if isinstance(value.node, Items) and not value.node.items:
        value.reject("is empty; true creates one partition")
    elif sum(shares[:-1]) >= WHOLE or sum(shares) > WHOLE * 1.005:
        value.reject("adds up to more than 100 percent")
    return parts or None


def _partition_type(value: Value | None, scheme: str) -> str:
    """Return the type for sfdisk."""
    if value is None:
        return "L" if scheme == "gpt" else "83"
    if scheme == "mbr":
        if not re.fullmatch(_MBR_TYPE, value.word):
            value.reject(f"{value.quoted} is not an MBR partition type like 83 or 82")
        return value.word
    if re.fullmatch(_GPT_TYPE, value.word):
        return value.word.upper()
    code = _SGDISK.get(value.word.upper().ljust(4, "0"))
    if code is None:
        value.reject(f"{value.quoted} is not {', '.join(_SGDISK)} or the GUID of a type")
    return code or "L"


class PartitionKeys(Section):
    table_type = Key(
        one_of("mbr", "gpt", any_case=True), "mbr", "logical partitions are not supported"
    )
    layout = Key(
        _layout,
        None,
        "`true` for one partition, or percentages or `[percentage, type]`. Types are hexadecimal"
        " for `mbr`; for `gpt` `8300`, `8200`, `EF00`, `8E00`, `FD00` or a GUID",
    )
    overwrite = Key(FLAG, False, "replaces a table that differs; required for `layout: remove`")


def _disk(name: Value, keys: PartitionKeys, aliases: Aliases) -> Disk | None:
    device = device_path(name, aliases)
    scheme = keys.table_type
    if device is None or keys.layout is None:
        return None
    layout = tuple((share, _partition_type(kind, scheme)) for share, kind in keys.layout)
    if len(layout) > (4 if scheme == "mbr" else MAX_PARTITIONS):
        reason = f"has {len(layout)} partitions, too many for a table of type {scheme}"
        keys.at("layout").reject(reason)
    if keys.overwrite:
        warn_unstable(keys.at("overwrite"), device)
    elif not layout:
        keys.at("layout").reject('"remove" needs "overwrite: true"')
    return Disk(device, scheme, layout, keys.overwrite)


# fs_setup.

KINDS = ("ext4", "ext3", "ext2", "xfs", "vfat", "swap")
LABEL_BYTES = {"ext4": 16, "ext3": 16, "ext2": 16, "xfs": 12, "vfat": 11, "swap": 15}
_NOT_HERE = ("btrfs", "ntfs", "exfat", "f2fs", "zfs", "reiserfs", "jfs")
_KIND = one_of(*KINDS, any_case=True)
_PARTITION = matching("(?i)auto|any|none|[1-9][0-9]{0,2}", "a number, auto, any or none")


@accepts(_KIND)
def _kind(value: Value) -> str | None:
    if value.word in _NOT_HERE:
        value.reject(f"{value.quoted} is not supported on Proa; use {', '.join(KINDS)}")
        return None
    return "vfat" if value.word in ("fat", "fat32") else _KIND.read(value)


@accepts(list_of(TEXT), TEXT)
def _options(value: Value) -> tuple[str, ...] | None:
    if isinstance(value.node, Text):
        return tuple(value.node.text.split())
    return list_of(FILLED).read(value)


@accepts(list_of(TEXT), TEXT)
def _own_command(value: Value) -> bool:
    reason = "is not supported, because it could format a disk in use"
    value.reject(f"{reason}; use filesystem and extra_opts")
    return False


class FileSystemKeys(Section):
    device = Key(TEXT, "", "the disk or partition", required=True)
    filesystem = Key(_kind, "", "other types are rejected", required=True)
    label = Key(TEXT, "", "label of the file system")
    partition = Key(_PARTITION, "any", "a number, `auto`, `any` or `none`")
    overwrite = Key(FLAG, False, "replaces an existing file system")
    replace_fs = Key(TEXT, "", "replaces an existing file system of this type")
    extra_opts = Key(_options, (), "options for `mkfs`")
    cmd = Key(_own_command, None, "rejected: it could overwrite disks in use", bare=True)


def _file_system(keys: FileSystemKeys, aliases: Aliases) -> FileSystem | None:
    label = keys.label
    longest = LABEL_BYTES[keys.filesystem]
    if not label.isprintable() or len(label.encode()) > longest or re.match("-.* ", label):
        reason = f'"{printable(label)}" is not a label of at most {longest} bytes'
        keys.at("label").reject(reason)
    device = device_path(keys.at("device"), aliases)
    if device is None:
        return None
    if keys.overwrite:
        warn_unstable(keys.at("overwrite"), device)
    partition = keys.partition.lower()
    old = keys.replace_fs.lower()
    old = "" if old in NO else old
    return FileSystem(
        device, keys.filesystem, label, partition, keys.overwrite, old, keys.extra_opts
    )


# The top level.

_TABLES = mapping_of(_DEVICE, keys_of(PartitionKeys)).then(bounded)
_FILE_SYSTEMS = list_of(keys_of(FileSystemKeys)).then(bounded)
_GROWS = "the root file system always grows to fill its disk"
_GROWING: Type[None] = TEXT.then(
    lambda value, _: value.advise(f"is ignored: {_GROWS}") if value.word in NO else None
)


@list_of(FILLED).then
def _only_root(value: Value, devices: tuple[str, ...]) -> tuple[str, ...]:
    if {*devices} - {"/"}:
        value.advise("is ignored except for /; create other partitions with disk_setup")
    return devices


class GrowKeys(Section):
    mode = Key(_GROWING, None, "`off` is ignored")
    devices = Key(_only_root, None, "only `/`; others are ignored")
    ignore_growroot_disabled = Key(FLAG, None, "no effect")


class DiskKeys(Section):
    # Strict, because disks could be formatted incorrectly.
    device_aliases = Key(ALIASES, (), "names for devices", strict=True)
    disk_setup = Key(_TABLES, (), "creates partition tables, by device", strict=True)
    fs_setup = Key(_FILE_SYSTEMS, (), "creates file systems", strict=True)
    mounts = Key(MOUNTS, None, "lines of `/etc/fstab`, each a list of fields", bare=True)
    mount_default_fields = Key(DEFAULT_FIELDS, DEFAULTS, "values for missing fields")
    swap = Key(SWAP, None, "creates a swap file")
    growpart = Key(keys_of(GrowKeys), None, _GROWS)
    resize_rootfs = Key(_GROWING, None, "`false` is ignored")


def read_disks(keys: DiskKeys) -> Disks:
    aliases = dict(keys.device_aliases)
    tables: dict[str, Disk] = {}
    for name, settings in keys.disk_setup:
        if disk := _disk(name, settings, aliases):
            if disk.device in tables:
                name.error(f"{name.key}: {printable(disk.device)} is listed twice")
            tables[disk.device] = disk
    file_systems = tuple(
        file_system for setup in keys.fs_setup if (file_system := _file_system(setup, aliases))
    )
    mounts = None
    if keys.mounts is not None:
        mounts = mount_lines(keys.mounts, keys.mount_default_fields, aliases)
    return Disks(tuple(tables.values()), file_systems, mounts, keys.swap)


def check_with(storage: Storage, keys: DiskKeys) -> None:
    """Reject what does not fit ``proa.storage``."""
    stacked = [path for array in storage.arrays for path in array.aliases]
    stacked += (path for volume in storage.volumes for path in volume.aliases)
    used = [device for array in storage.arrays for device in array.devices]
    used += (volume.device for volume in storage.volumes)
    for name, _ in keys.disk_setup:
        partitions = rf"(/dev/)?{re.escape(name.text() or '')}(([.p]|-part)?[0-9]+)?"
        others = (*used, *stacked, *(table.device for table in storage.tables))
        if any(re.fullmatch(partitions, device) for device in others):
            name.error(f"{name.key}: proa.storage uses this disk; partition it there")
    for setup in keys.fs_setup:
        if setup.device in stacked and setup.label.lower() == "root":
            setup.at("label").reject(f"asks for another root file system; {FOR_THE_SYSTEM}")
        if setup.device in used and not setup.partition.isdigit():
            setup.at("device").reject("already belongs to an array or a volume; use that instead")
