"""Set up a document's data disks together: partitions, RAID, LUKS and file systems.

The same code passes over them twice. The first pass only checks, so a problem with any disk is
found before one is changed.

Each part has its own record. A part that is the same as at an earlier boot is never made again, and
``overwrite`` counts only the first time that a document lists the part.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

from proa.machine.cloudconfig.apply import Context, arrays, blocks, disks, partitions, volumes
from proa.machine.cloudconfig.apply.devices import MIB, Device, Devices
from proa.machine.cloudconfig.changes import (
    Array,
    Disk,
    FileSystem,
    PartitionTable,
    Storage,
    Volume,
    fingerprint,
)
from proa.machine.cloudconfig.changes.disks import Part
from proa.machine.cloudconfig.machine import Machine, Status
from proa.machine.system import CommandFailed
from proa.machine.system.files import FileProblem
from proa.wire.record import replace

_SMALLEST_XFS = 300 * MIB


def set_up(machine: Machine, storage: Storage, context: Context) -> tuple[Status, str]:
    record = context.record
    check = Devices(machine, checking=True)
    missing = list(_wait(check, storage, record))
    due = [
        (part, not _is_known(part, record))
        for part in storage.parts
        if record.get(part.identity) != fingerprint(part)
        or (isinstance(part, Volume) and volumes.has_new_key(machine, part))
    ]
    try:
        for part, first_time in due:
            _make(check, part, first_time)
    except FileProblem as problem:
        raise FileProblem(f"no disk was changed: {problem}") from None
    devices = Devices(machine, checking=False)
    notes = []
    devices.formatted = context.formatted
    for part, first_time in due:
        notes.append(_make(devices, part, first_time))
        record[part.identity] = fingerprint(part)
    if missing:
        return "failed", "; ".join(missing)
    notes = [note for note in notes if note]
    if any(note.startswith("kept") for note in notes):
        return "kept", "; ".join(notes)
    return "done" if notes else "unchanged", "; ".join(notes)


def _is_known(part: Part, record: Mapping[str, str]) -> bool:
    if isinstance(part, FileSystem):  # whatever its label was
        return any(name.startswith(f"fs:{part.device}:{part.partition}:") for name in record)
    return part.identity in record


@contextlib.contextmanager
def _naming(part: Part) -> Iterator[None]:
    try:
        yield
    except (FileProblem, CommandFailed, OSError) as error:
        raise FileProblem(f"{part.describe()}: {error}") from None


def _wait(devices: Devices, storage: Storage, record: Mapping[str, str]) -> Iterator[str]:
    """Wait for what earlier boots have made, because mounts follow. Yield the problems."""
    for part in storage.parts:
        try:
            with _naming(part):
                if isinstance(part, Array) and part.identity in record:
                    arrays.wait(devices, part)
                if isinstance(part, Volume) and part.identity in record:
                    volumes.wait(devices, part)
        except FileProblem as problem:
            yield str(problem)


def _make(devices: Devices, part: Part, first_time: bool) -> str:
    with _naming(part):
        match part:
            case PartitionTable():
                return partitions.set_up(devices, part, first_time)
            case Disk():
                return _by_shares(devices, part, first_time)
            case Array():
                return arrays.set_up(devices, part, first_time)
            case Volume():
                return volumes.set_up(devices, part, first_time)
            case FileSystem():
                if part.device.startswith(tuple(devices.shared_out)):  # it has no partition yet
                    return ""
                return _file_system(devices, part, first_time)


def _machine(devices: Devices) -> Machine:
    """Return the machine. During the check, it only answers questions."""
    if devices.checking:
        return replace(devices.machine, run=lambda command, stdin: None)
    return devices.machine


def _by_shares(devices: Devices, table: Disk, first_time: bool) -> str:
    """Create a table of ``disk_setup``."""
    disk = devices.get(table.device)
    wipe = table.overwrite and first_time and not devices.is_own(disk)
    status, _ = disks.partition(_machine(devices), replace(table, overwrite=wipe), Context())
    if status == "kept":
        raise devices.occupied(disk, "overwrite", first_time)
    if status == "done" and devices.checking:
        devices.shared_out.add(table.device)
    devices.adopt(disk.path)
    return f"partitioned {disk.name}" if status == "done" else ""


def _file_system(devices: Devices, change: FileSystem, first_time: bool) -> str:
    device = devices.get(change.device)
    is_disk = device.block is not None and device.block.number is None
    if is_disk and change.partition.isdigit():
        device = devices.get(f"{change.device}.{change.partition}")
    elif device.has_table and change.partition != "none":
        return _on_free_partition(devices, change, device, first_time)
    devices.claim(device)
    kind = device.tags.get("TYPE")
    is_new = first_time and not devices.is_own(device)
    if not (device.is_empty or (is_new and (change.overwrite or kind == change.replace))):
        if kind == change.kind and change.label in ("", device.tags.get("LABEL")):
            devices.adopt(device.path)
            return f"reused {kind} on {change.device}"
        problem = devices.occupied(device, "overwrite (wipe_filesystem in Ignition)", first_time)
        if is_new:
            raise problem
        return f"kept {change.device} as it is: {problem}"
    if change.kind == "xfs" and device.size < _SMALLEST_XFS:
        raise FileProblem(f"{device.name} is too small: XFS needs 300 MiB")
    devices.free(device)
    if not devices.checking:
        devices.erase(device)
        exact = replace(change, device=device.path, partition="none", overwrite=True)
        disks.make_file_system(devices.machine, exact, Context(formatted=devices.formatted))
        devices.adopt(device.path)
    return f"created {change.kind} on {change.device}"


def _on_free_partition(devices: Devices, change: FileSystem, disk: Device, first_time: bool) -> str:
    """Create a file system for which the document names none of the disk's partitions."""
    if disk.block is None or disk.block.name in devices.repartitioned:
        return ""  # the check cannot see the new partitions
    blocks.reject_if_system(devices.machine, disk.block)
    paths = [f"/dev/{part.name}" for part in blocks.partitions(devices.machine, disk.block)]
    own = [part.tags.get("TYPE") for part in map(devices.get, paths) if devices.is_own(part)]
    may_replace = first_time and change.replace not in own
    careful = replace(change, overwrite=False, replace=change.replace if may_replace else "")
    context = Context(formatted=devices.formatted)
    status, note = disks.make_file_system(_machine(devices), careful, context)
    if status == "kept":
        problem = f"no partition of {disk.name} is free; set partition and overwrite to replace one"
        if first_time and not own:
            raise FileProblem(problem)
        return f"kept {change.device} as it is: {problem}"
    for path in paths:
        if devices.get(path).tags.get("TYPE") == change.kind:
            devices.adopt(path)
    return f"created {change.kind} {note}" if status == "done" else ""
