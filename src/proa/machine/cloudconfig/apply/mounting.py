"""Mounts and swap: lines of /etc/fstab, and the units that systemd generates from them."""

from __future__ import annotations

import os
import re
import struct

from proa.machine.cloudconfig.apply import Context, sections
from proa.machine.cloudconfig.apply.blocks import (
    find,
    link_of,
    mounted,
    partition_of,
    partitions,
    probe,
    settle,
    swaps,
)
from proa.machine.cloudconfig.apply.placing import split_at, with_section
from proa.machine.cloudconfig.changes import MountLine, SetMounts, SwapFile
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, Status, root_ids
from proa.machine.system import CommandFailed, files
from proa.machine.system.files import FileProblem

MIB = 1024 * 1024
GIB = 1024 * MIB

# swap.


def make_swap_file(machine: Machine, swap: SwapFile, _context: Context) -> tuple[Status, str]:
    """Create the file if there is none; an existing one stays as it is, as with cloud-init."""
    if files.exists(machine.root, swap.path):
        return "unchanged", ""
    free = _free_bytes(machine, swap.path)
    size = swap.size
    if size is None:
        size = suggested_swap(_memory(machine), free, swap.most)
    size -= size % MIB
    if size < MIB:
        return "skipped", "there is not enough space for a swap file"
    if size > free * 0.95:
        raise FileProblem(f"it needs {size // MIB} MiB, and {free // MIB} MiB are free")
    files.reserve(machine.root, swap.path, size, swap_header(size), *root_ids())
    return "done", f"{size // MIB} MiB"


def _free_bytes(machine: Machine, path: str) -> int:
    folder = (machine.root / path.lstrip("/")).parent
    while not folder.is_dir() and folder != machine.root:
        folder = folder.parent
    status = os.statvfs(folder)
    return status.f_frsize * status.f_bavail


def _memory(machine: Machine) -> int:
    """Return the machine's memory in bytes (proc_meminfo(5))."""
    text = (machine.root / "proc/meminfo").read_text("ascii", "replace")
    match = re.search(r"^MemTotal:\s+(\d{1,15}) kB", text, re.MULTILINE)
    if match is None:
        raise FileProblem("/proc/meminfo has no MemTotal")
    return int(match[1]) * 1024


def suggested_swap(memory: int, free: int, most: int | None) -> int:
    """Return the size in bytes for ``auto`` (cloud-init: cc_mounts.suggested_swapsize)."""
    limit = min(free // 4, memory * 2) if most is None else min(most, free * 9 // 10)
    if memory < 4 * GIB:
        size = memory
    elif memory < 16 * GIB:
        size = 4 * GIB
    else:
        size = round((memory / GIB) ** 0.5) * GIB
    return min(size, limit)


def swap_header(size: int) -> bytes:
    """Return the first page of a swap area (include/linux/swap.h: union swap_header)."""
    page = os.sysconf("SC_PAGE_SIZE")
    info = struct.pack("=III16s16s", 1, size // page - 1, 0, os.urandom(16), b"")
    return b"\0" * 1024 + info + b"\0" * (page - 1024 - len(info) - 10) + b"SWAPSPACE2"


# mounts.

FSTAB = "/etc/fstab"
OWN_MARKS = (
    "# proa cloud-config: begin (written at boot; put your own lines outside)",
    "# proa cloud-config: end",
)


def set_mounts(machine: Machine, change: SetMounts, context: Context) -> tuple[Status, str]:
    file = files.read(machine.root, FSTAB, MAX_FILE)
    old = file.content.decode("utf-8", "surrogateescape") if file else ""
    marks = sections.marks(context.document) if context.document else OWN_MARKS
    is_written = context.same and marks[0] in old.split("\n")
    if is_written and not context.formatted:
        return "unchanged", ""
    lines = [_fstab_line(machine, line) for line in change.lines]
    if is_written:
        lines = _with_new_uuids(split_at(old, *marks)[1], lines, context.formatted)
        new = with_section(old, *marks, lines)
    elif context.document:
        new = _with_added(with_section(old, *marks, ()), lines, context)
    else:
        alone = sections.without(file.content if file else b"")
        new = with_section(alone.decode("utf-8", "surrogateescape"), *marks, lines)
    if new == old:
        return "unchanged", ""
    content = new.encode("utf-8", "surrogateescape")
    mode = file.mode if file else 0o644
    files.write(machine.root, FSTAB, content, mode, *root_ids())
    machine.run(("systemctl", "daemon-reload"), b"")  # systemd generates units from the lines
    return "done", ""


def _with_added(text: str, lines: list[str], context: Context) -> str:
    """Return fstab with the section of an added document. No place may have two lines."""
    own = split_at(text, *OWN_MARKS)[1]
    lines = [line for line in lines if line not in own]
    places = set(map(_place, lines))
    if not places.isdisjoint(map(_place, own)):
        context.record[SetMounts.identity] = ""  # the next boot restores its own line
    kept = (f"{line}\n" for line in text.splitlines() if _place(line) not in places)
    return "".join(kept) + sections.section(context.document, "\n".join(lines).encode()).decode()


def _place(line: str) -> str:
    """Return the mount point in a line of fstab, or the device of swap."""
    fields = line.partition("#")[0].split()
    return "" if len(fields) < 3 else fields[0] if fields[2] == "swap" else fields[1]


def _with_new_uuids(written: list[str], wanted: list[str], uuids: set[str]) -> list[str]:
    """Point written lines to new file systems. The others stay: /dev/vdb may be another disk."""
    lines = list(written)
    for number, (old, new) in enumerate(zip(written, wanted, strict=False)):
        device, where = new.split()[:2]
        if device.removeprefix("UUID=") in uuids and old.split()[1:2] == [where]:
            lines[number] = f"{device} {old.split(None, 1)[1]}"
    return lines


def _fstab_line(machine: Machine, line: MountLine) -> str:
    device = stable_name(machine, line)
    fields = (device, line.where, line.kind, line.options, line.dump, line.check)
    return " ".join(_escaped(field) for field in fields)


def _escaped(text: str) -> str:
    """Escape white space and backslashes as octal numbers (fstab(5))."""
    return "".join(f"\\{ord(c):03o}" if c in " \t\n\\" else c for c in text)


def stable_name(machine: Machine, line: MountLine) -> str:
    """Return a name for fstab, because /dev/vdb may be another disk at the next boot.

    As with cloud-init, a disk with partitions and no file system stands for its first partition.
    """
    text = line.device
    if not text.startswith("/dev/"):
        return text
    try:
        block = find(machine, text)
        tags = probe(machine, block)
        if block.number is None and "TYPE" not in tags and partitions(machine, block):
            block = partition_of(machine, block, 1)
            tags = probe(machine, block)
    except (FileProblem, OSError, CommandFailed):
        return _guessed(text)
    uuid = tags.get("UUID", "")
    if re.fullmatch(r"[0-9A-Za-z-]{4,64}", uuid):
        return f"UUID={uuid}"
    return _guessed(text)


def _guessed(text: str) -> str:
    """Return the path for ``/dev/vdb.1`` by udev's rules, if there is no such disk yet."""
    stem, dot, number = text.rpartition(".")
    if not dot or not re.fullmatch(r"[0-9]{1,3}", number) or "/by-path/" in text:
        return text
    if stem.startswith("/dev/disk/"):
        return f"{stem}-part{number}"
    return f"{stem}p{number}" if stem[-1:].isdigit() else f"{stem}{number}"


# Options that make systemd wait for units that may wait for us.
_WAITS = ("_netdev", "x-systemd.after=", "x-systemd.requires", "x-systemd.automount", "noauto")


def mount(machine: Machine, line: MountLine, _context: Context) -> tuple[Status, str]:
    """Mount a line of fstab, or start to swap to it. At the next boot, systemd does this."""
    options = line.options.split(",")
    if "noauto" in options:
        return "skipped", "noauto"
    exists = _exists(machine, line)
    if line.swap:
        device = stable_name(machine, line)
        path = link_of(device) or device  # the unit has its name from this path
        active = {os.path.realpath(machine.root / other.lstrip("/")) for other in swaps(machine)}
        if os.path.realpath(machine.root / path.lstrip("/")) in active:
            return "unchanged", ""
        unit = f"{escaped_path(path)}.swap"
        used = "activated"
    else:
        if line.where in (where for where, _ in mounted(machine)):
            return "unchanged", ""
        files.make_directory(machine.root, line.where, 0o755, *root_ids())
        unit = f"{escaped_path(line.where)}.mount"
        used = "mounted"
    # systemd may be about to mount it too. Then both are the same job.
    wait = exists and not any(option.startswith(_WAITS) for option in options)
    no_block = () if wait else ("--no-block",)
    machine.run(("systemctl", *no_block, "start", "--", unit), b"")
    if not exists:
        raise FileProblem(
            f"{printable(line.device, 200)} is missing; it is {used} if it appears soon"
        )
    return "done", "" if wait else f"it is {used} as soon as its dependencies are ready"


def _exists(machine: Machine, line: MountLine) -> bool:
    path = link_of(line.device)
    if path is not None:
        link = machine.root / path.lstrip("/")
        if not link.exists():
            settle(machine, path)
        return link.exists()
    if not line.device.startswith("/dev/"):
        return True
    try:
        find(machine, line.device)
    except (FileProblem, CommandFailed):
        return False
    return True


_PLAIN = re.compile(r"[A-Za-z0-9:_.]")


def escaped_path(path: str) -> str:
    """Escape a path for the name of a unit, as systemd-escape(1) does."""
    text = "/".join(part for part in path.split("/") if part)
    if not text:
        return "-"
    escaped = [
        "-" if c == "/" else c if _PLAIN.match(c) and (i or c != ".") else f"\\x{ord(c):02x}"
        for i, c in enumerate(text.encode().decode("latin-1"))
    ]
    return "".join(escaped)
