"""Protect a machine in use from a release that reads its document differently.

The previous release may have rejected the document or never found it. What is harmless on a new
machine can destroy the work of months, so boots hold it back until the owner applies it by hand.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

from proa.machine.cloudconfig.apply import Result
from proa.machine.cloudconfig.apply.earlier_releases import has_made
from proa.machine.cloudconfig.changes import (
    Change,
    ChangePower,
    DeleteHostKeys,
    Disk,
    FileSystem,
    MountLine,
    RunScript,
    SetMounts,
    Storage,
    WriteFile,
    fingerprint,
    grants_access,
)
from proa.machine.cloudconfig.changes.disks import Part, PartitionTable
from proa.machine.cloudconfig.history import History
from proa.machine.cloudconfig.machine import MAX_FILE, Machine
from proa.machine.system import files
from proa.wire.record import replace


def hold_back(
    machine: Machine, plan: Sequence[Change], history: History, *, updated: bool
) -> tuple[list[Change], History, list[Result]]:
    """Return the changes that a boot may make, the new history, and results for the others."""
    held = set(history.held)
    for change in plan:
        name = change.identity or ""
        replaces = _replaces_file(machine, change, plan, history.fingerprints)
        if not replaces and not _could_harm(change, history.fingerprints):
            held.discard(name)
        elif updated and name not in history.scheduled:
            held.add(name)
    allowed = []
    results = []
    for change in plan:
        if (SetMounts.identity if isinstance(change, MountLine) else change.identity) in held:
            results.append(Result(change.describe(), "kept", _note(change)))
        else:
            allowed.append(change)
    return allowed, replace(history, held=tuple(sorted(held))), results


def _could_harm(change: Change, record: Mapping[str, str]) -> bool:
    match change:
        case Disk(overwrite=False) | FileSystem(overwrite=False, replace=""):
            return False
        case Disk() | FileSystem():
            return record.get(change.identity) != fingerprint(change)
        case Storage():
            return any(_overwrites(part) and part.identity not in record for part in change.parts)
        case RunScript(frequency="until reboot"):  # earlier releases ran it at every boot
            return False
        # A new mount hides the data in its directory.
        case RunScript(only_once=True) | ChangePower() | DeleteHostKeys() | SetMounts():
            return change.identity not in record
    return False


def _replaces_file(
    machine: Machine, change: Change, plan: Sequence[Change], record: Mapping[str, str]
) -> bool:
    """Return whether a change would replace a file that no document has written."""
    if not isinstance(change, WriteFile) or change.append or not change.overwrite:
        return False
    if change.identity in record or grants_access(change.identity) or change.path[:5] == "/run/":
        return False
    try:
        existing = files.read(machine.root, change.path, MAX_FILE)
    except files.FileProblem:  # too large to compare, or a link
        return files.exists(machine.root, change.path)
    return bool(
        existing and existing.content != change.content and not has_made(change, plan, record)
    )


def _overwrites(part: Part) -> bool:
    if isinstance(part, PartitionTable):
        return part.overwrite or any(partition.overwrite for partition in part.partitions)
    return part.overwrite or (isinstance(part, FileSystem) and bool(part.replace))


def _note(change: Change) -> str:
    harm = "erase data" if change.erases else "harm a machine in use"
    command = "proactl config apply FILE"
    if isinstance(change, ChangePower):
        command = f"systemctl {change.power.mode}"
    return f"held back after an update, because it could {harm}; to do it now: sudo {command}"


def correct_modes(
    machine: Machine, plan: Sequence[Change], history: History
) -> tuple[History, list[Result]]:
    """Correct the modes that another release has misread. The content may be edited, and stays."""
    record = dict(history.fingerprints)
    results = []
    for file in plan:
        if not isinstance(file, WriteFile) or file.mode is None or file.identity not in record:
            continue
        old = record[file.identity]
        key = f"{file.identity}:corrected"
        new = fingerprint(file, like=old)
        if old == new or record.get(key) == f"{old} {new}" or has_made(file, plan, record):
            continue
        actual = files.mode_of(machine.root, file.path)
        misread = [
            mode
            for mode in {actual, *_misreadings(file.mode)}
            if has_made(replace(file, mode=mode), plan, record)
        ]
        if actual is not None and actual in misread:  # or else the owner has chosen it
            try:
                files.set_mode(machine.root, file.path, file.mode)
            except files.FileProblem:  # the file is written again instead
                continue
            results.append(Result(file.describe(), "done", f"its mode is now {file.mode:04o}"))
        if misread:
            record[key] = f"{old} {new}"  # after a rollback, that release needs the old one
    return replace(history, fingerprints=record), results


def _misreadings(mode: int) -> set[int | None]:
    """Return the defaults, the mode with special bits, and its decimal digits as an octal mode."""
    modes = {None, 0o600, 0o644, *(mode | bits << 9 for bits in range(1, 8))}
    with contextlib.suppress(ValueError):
        modes.add(int(str(mode), 8))
    return modes
