"""Create GPT partitions by Ignition's rules ("Partition Reuse Semantics" in its operator notes)."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence

from proa.machine.cloudconfig.apply import blocks
from proa.machine.cloudconfig.apply.devices import MIB, Device, Devices
from proa.machine.cloudconfig.changes import Partition, PartitionTable
from proa.machine.cloudconfig.document import printable
from proa.machine.system.files import FileProblem
from proa.wire.record import dataclass, replace

_LINUX = "0FC63DAF-8483-4772-8E79-3D69D8477DE4"
_BACKUP_TABLE = 5 * 4096
"""Bytes at the end of a disk, enough for every size of sector."""


@dataclass(frozen=True)
class TableEntry:
    """A partition in a table. ``start`` and ``size`` are in bytes."""

    number: int
    start: int
    size: int
    label: str = ""
    kind: str = _LINUX
    guid: str = ""
    attributes: str = ""


def lay_out(
    wanted: Sequence[Partition], existing: Iterable[TableEntry], size: int
) -> list[TableEntry]:
    """Return the table that has the wanted partitions. Other existing partitions stay."""
    table = {entry.number: entry for entry in existing}
    missing = []
    for part in wanted:
        by_label = (entry for entry in table.values() if entry.label == part.label)
        old = table.get(part.number) if part.number else next(by_label, None)
        if old and not _matches(part, old):
            if not part.overwrite:
                raise FileProblem(f"partition {old.number} differs from the document")
            del table[old.number]
            missing.append(replace(part, number=old.number))
        elif old is None:
            missing.append(part)
    reserved = {part.number for part in missing}
    for part in missing:
        number = part.number or min({*range(1, 1000)} - table.keys() - reserved)
        start, length = _place(part, table.values(), size)
        kind = part.type_guid.upper() or _LINUX
        table[number] = TableEntry(number, start, length, part.label, kind, part.guid.upper())
    return [table[number] for number in sorted(table)]


def _matches(part: Partition, entry: TableEntry) -> bool:
    pairs = (
        (part.label, entry.label),
        (part.start_mib * MIB, entry.start),
        (part.size_mib * MIB, entry.size),
        (part.type_guid.upper(), entry.kind),
        (part.guid.upper(), entry.guid),
    )
    return all(not expected or expected == actual for expected, actual in pairs)


def _place(part: Partition, others: Iterable[TableEntry], size: int) -> tuple[int, int]:
    """Return the start and the size of a new partition, in whole MiB."""
    taken = sorted((entry.start, entry.start + entry.size) for entry in others)
    starts = (MIB, *(end + -end % MIB for _, end in taken))
    ends = (*(start for start, _ in taken), size - _BACKUP_TABLE)
    gaps = [(start, end - end % MIB) for start, end in zip(starts, ends, strict=True)]
    start = part.start_mib * MIB or max(gaps, key=lambda gap: gap[1] - gap[0])[0]
    room = next((end - start for first, end in gaps if first <= start < end), 0)
    if room < max(part.size_mib, 1) * MIB:
        name = printable(part.label) or part.number
        raise FileProblem(f"partition {name} does not fit: {room // MIB} MiB are free there")
    return start, part.size_mib * MIB or room


def script(table: Iterable[TableEntry], sector: int, table_id: str = "") -> str:
    """Return the input for sfdisk(8), which takes a partition's number from the end of its name."""
    lines = ["label: gpt", f"first-lba: {2 + 16384 // sector}"]
    lines += [f"label-id: {table_id}"] if table_id else []
    for entry in table:
        label = "".join(chr(b) if chr(b).isalnum() and b < 128 else f"\\x{b:02x}"
                        for b in entry.label.encode())  # fmt: skip
        texts = {"uuid": entry.guid, "name": label, "attrs": entry.attributes}
        fields = [f"start={entry.start // sector}, size={entry.size // sector}, type={entry.kind}"]
        fields += [f'{name}="{text}"' for name, text in texts.items() if text]
        lines.append(f"part{entry.number} : {', '.join(fields)}")
    return "".join(f"{line}\n" for line in lines)


def set_up(devices: Devices, table: PartitionTable, first_time: bool) -> str:
    """Give a disk its partitions. Return what was done."""
    disk = devices.get(table.device)
    if disk.block is None or disk.block.number is not None:
        raise FileProblem("it is a partition, not a disk")
    machine = devices.machine
    block = disk.block
    blocks.reject_if_system(machine, block)
    is_gpt = disk.has_table and disk.tags["PTTYPE"] == "gpt"
    old = _read(devices, disk) if is_gpt else []
    may_erase = first_time and not devices.is_own(disk)
    wipe = table.overwrite and may_erase
    if table.partitions and disk.tags and not (is_gpt or wipe):
        raise devices.occupied(disk, "overwrite (wipe_table in Ignition)", first_time)
    wanted = [replace(part, overwrite=part.overwrite and may_erase) for part in table.partitions]
    new = lay_out(wanted, [] if wipe else old, disk.size)
    # A table that is already right stays, so that arrays on it keep running.
    same = len(new) == len(old) and all(
        wanted == replace(other, guid=wanted.guid and other.guid, attributes=wanted.attributes)
        for wanted, other in zip(new, old, strict=True)
    )
    changes = not same or (wipe and not new and bool(disk.tags))
    if changes:
        devices.free(disk)
        if not devices.checking:
            _write(devices, disk, new, "" if wipe else disk.tags.get("PTUUID", ""))
    if changes and devices.checking:
        devices.expect(replace(disk, tags={"PTTYPE": "gpt"} if new else {}), table.device)
        devices.repartitioned.add(block.name)
    for entry in new:
        _announce(devices, table, disk, entry, is_new=changes, expendable=wipe)
    if new:
        devices.claim(disk)
        devices.adopt(disk.path)
    return f"partitioned {block.name}" if changes else ""


def _read(devices: Devices, disk: Device) -> list[TableEntry]:
    _, output = devices.machine.ask(("sfdisk", "--json", "--", devices.node(disk.path)), b"")
    try:
        table = json.loads(output)["partitiontable"]
        return [
            TableEntry(
                int(part["node"][len(part["node"].rstrip("0123456789")) :]),
                part["start"] * table["sectorsize"],
                part["size"] * table["sectorsize"],
                part.get("name", ""),
                part["type"],
                part["uuid"],
                part.get("attrs", ""),
            )
            for part in table.get("partitions", ())
        ]
    except (ValueError, KeyError, TypeError):
        raise FileProblem("sfdisk cannot read its partition table") from None


def _write(devices: Devices, disk: Device, table: Sequence[TableEntry], table_id: str) -> None:
    machine = devices.machine
    node = devices.node(disk.path)
    if not table_id:
        devices.erase(disk)
    if table:
        size = machine.root / f"sys/class/block/{disk.name}/queue/logical_block_size"
        sector = int(size.read_text()) if size.exists() else 512
        # As with Ignition, a partition at the same place keeps its content.
        options = ("--quiet", "--lock", "--wipe=never", "--wipe-partitions=never")
        machine.run(("sfdisk", *options, "--", node), script(table, sector, table_id).encode())
        blocks.settle(machine)


def _announce(
    devices: Devices,
    table: PartitionTable,
    disk: Device,
    entry: TableEntry,
    *,
    is_new: bool,
    expendable: bool,
) -> None:
    """Let the names of a partition stand for it, even if another disk has the same label."""
    path = f"{disk.path}{'p' if disk.path[-1].isdigit() else ''}{entry.number}"
    tags = (f"PARTLABEL={entry.label}", f"PARTUUID={entry.guid.lower()}")
    names = [blocks.link_of(tag) or "" for tag in tags]
    names += (f"{table.device}{mark}{entry.number}" for mark in (".", "-part"))
    devices.aliases |= dict.fromkeys(names, path)
    if expendable:
        devices.expendable.add(path)
    if is_new and devices.checking and disk.block:
        probed = blocks.probe(devices.machine, disk.block, entry.start, entry.size)
        devices.expect(Device(path, entry.size, probed))
    elif is_new:
        devices.wait(path)
