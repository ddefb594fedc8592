"""Create partition tables and file systems, and protect existing data.

Data on a disk is only overwritten if the document has ``overwrite``, or names the type of file
system with ``replace_fs``. The disk that Proa runs from is never changed. Each request is carried
out once.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from proa.machine.cloudconfig.apply import Context
from proa.machine.cloudconfig.apply.blocks import (
    UNFINISHED,
    Block,
    announce,
    await_label,
    find,
    name_of,
    partition_of,
    partitions,
    probe,
    reject_if_used,
    settle,
    size_of,
)
from proa.machine.cloudconfig.changes import WHOLE, Disk, FileSystem
from proa.machine.cloudconfig.machine import Machine, Status
from proa.machine.system.files import FileProblem
from proa.wire.record import replace

MIB = 1024 * 1024

# disk_setup.

_GPT_TYPES = {
    "L": "0FC63DAF-8483-4772-8E79-3D69D8477DE4",
    "S": "0657FD6D-A4AB-43C4-84E5-0933C84B4F4F",
    "U": "C12A7328-F81F-11D2-BA4B-00A0C93EC93B",
    "V": "E6D6D379-F507-44C2-A23C-238F2A3DF928",
    "R": "A19D880F-05FC-4D3B-A006-743F0F84911E",
}


def partition(machine: Machine, disk: Disk, context: Context) -> tuple[Status, str]:
    if context.same:
        return "unchanged", ""
    block = find(machine, disk.device)
    if block.number is not None:
        raise FileProblem(f"{disk.device} is a partition, not a disk")
    tags = probe(machine, block)
    if disk.layout and _is_laid_out(machine, block, disk, tags):
        return "unchanged", ""
    parts = partitions(machine, block)
    if not (tags or parts) and not disk.layout:
        return "unchanged", ""
    if (tags or parts) and not disk.overwrite:
        content = name_of(tags) if tags else "a partition table"
        return "kept", f"it has {content}; overwrite: true would replace it"
    reject_if_used(machine, block)
    if disk.layout:
        wipe = ("--wipe=always", f"--wipe-partitions={'always' if disk.overwrite else 'never'}")
        script = sfdisk_script(disk, size_of(block)).encode()
        machine.run(("sfdisk", "--quiet", *wipe, "--", str(block.path)), script)
    else:
        machine.run(("wipefs", "--all", "--", *(str(b.path) for b in (*parts, block))), b"")
    settle(machine)
    return "done", ""


def sfdisk_script(disk: Disk, size: int) -> str:
    """Return the input for sfdisk(8). ``size`` is that of the disk in bytes."""
    lines = [f"label: {'dos' if disk.table == 'mbr' else 'gpt'}"]
    for share, kind in disk.layout[:-1]:
        mebibytes = size * share // WHOLE // MIB
        if mebibytes < 1:
            raise FileProblem(f"{share / 1000:g} percent of the disk is less than 1 MiB")
        lines.append(f"size={mebibytes}MiB, type={kind}")
    lines.append(f"type={disk.layout[-1][1]}")
    return "".join(f"{line}\n" for line in lines)


def _is_laid_out(machine: Machine, block: Block, disk: Disk, tags: dict[str, str]) -> bool:
    """Return whether the table has the right type, and the right number and types of partitions,
    as cloud-init checks it."""
    if tags.get("PTTYPE") != ("dos" if disk.table == "mbr" else "gpt"):
        return False
    code, output = machine.ask(("sfdisk", "--json", "--", str(block.path)), b"")
    try:
        types = [part["type"] for part in json.loads(output)["partitiontable"]["partitions"]]
    except (ValueError, KeyError, TypeError, RecursionError):
        return False
    if code or not all(isinstance(kind, str) for kind in types):
        return False
    if len(disk.layout) == 1 and disk.layout[0][0] == WHOLE:
        return len(types) >= 1
    requested = [kind for _, kind in disk.layout]
    return len(types) == len(requested) and all(
        requested_kind in ("L", "83")
        or _GPT_TYPES.get(requested_kind, requested_kind).lower() == kind.lower()
        for requested_kind, kind in zip(requested, types, strict=True)
    )


# fs_setup.

_UNFINISHED_FAT = "PROA-UNDONE"
"""FAT's labels are too short for :data:`UNFINISHED`."""


def make_file_system(machine: Machine, change: FileSystem, context: Context) -> tuple[Status, str]:
    if context.same:
        return "unchanged", ""
    change = replace(change, label=change.label or _label_in_options(change))
    block = find(machine, change.device)
    candidates = [
        (candidate, probe(machine, candidate)) for candidate in _candidates(machine, change, block)
    ]
    # The document names none of the partitions, so it does not ask to overwrite any.
    overwrite = change.overwrite and not _is_choice(change, block, candidates[0][0])
    if not overwrite and any(_is_done(change, tags) for _, tags in candidates):
        return "unchanged", ""
    for candidate, tags in candidates:
        if overwrite or _is_replaceable(change, tags):
            reject_if_used(machine, candidate)
            _create(machine, change, candidate)
            context.formatted.add(probe(machine, candidate).get("UUID", ""))
            return "done", f"on {candidate.name}"
    existing = ", ".join(
        f"{name_of(tags)} on {candidate.name}" for candidate, tags in candidates[:5]
    )
    hint = "overwrite: true would replace it" if len(candidates) == 1 else "no partition is free"
    return "kept", f"found {existing}; {hint}"


def _label_in_options(change: FileSystem) -> str:
    """Return the label in the options for mkfs, which the temporary label would replace."""
    option = "-n" if change.kind == "vfat" else "-L|--label=?"
    match = re.search(rf"(?m)^(?:{option})\n?(.+)", "\n".join(change.options))
    return match[1] if match else ""


def _candidates(machine: Machine, change: FileSystem, block: Block) -> list[Block]:
    """Return the devices that may get the file system, in the order of preference."""
    if block.number is not None or change.partition == "none":
        return [block]
    if change.partition.isdigit():
        return [partition_of(machine, block, int(change.partition))]
    return partitions(machine, block) or [block]


def _is_choice(change: FileSystem, block: Block, candidate: Block) -> bool:
    """Return whether ``auto`` or ``any`` selected this partition."""
    return change.partition in ("auto", "any") and candidate.name != block.name


def _is_done(change: FileSystem, tags: dict[str, str]) -> bool:
    """Return whether the file system exists. With ``any``, its label does not matter."""
    label_matches = change.partition == "any" or tags.get("LABEL", "") == change.label
    return is_complete(tags) and tags.get("TYPE") == change.kind and label_matches


def _is_replaceable(change: FileSystem, tags: dict[str, str]) -> bool:
    replaced = bool(change.replace) and tags.get("TYPE") == change.replace
    return not tags or not is_complete(tags) or replaced


def is_complete(tags: Mapping[str, str]) -> bool:
    return tags.get("LABEL") not in (UNFINISHED, _UNFINISHED_FAT)


def _create(machine: Machine, change: FileSystem, target: Block) -> None:
    path = str(target.path)
    options = change.options
    if change.kind == "swap":
        machine.run(("mkswap", "--force", *options, "--label", UNFINISHED, "--", path), b"")
        machine.run(("swaplabel", "--label", change.label, "--", path), b"")
    elif change.kind == "vfat":
        machine.run(("mkfs.vfat", "-I", *options, "-n", _UNFINISHED_FAT, "--", path), b"")
        words = (path, change.label) if change.label else ("--reset", path)
        machine.run(("fatlabel", *words), b"")
    elif change.kind == "xfs":  # it marks itself as unfinished
        label = ("-L", change.label) if change.label and not _label_in_options(change) else ()
        machine.run(("mkfs.xfs", "-q", "-f", *options, *label, "--", path), b"")
    else:
        program = f"mkfs.{change.kind}"
        machine.run((program, "-q", "-F", *options, "-L", UNFINISHED, "--", path), b"")
        machine.run(("e2label", path, change.label), b"")
    announce(machine, target)
    if change.label:  # a mount may name it
        await_label(machine, change.label)
