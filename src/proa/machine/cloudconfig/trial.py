"""Try a document: back up the files that it changes, and restore them unless the owner confirms.

A trial is the directory ``/var/lib/proa/config-try``, with ``manifest.json`` and the backups. It is
complete before anything is changed. A transient timer rolls back when the time is up. A timer does
not survive a reboot, so proa-config-try.service checks for a trial at each boot. It starts the
timer again or, if the time is up or the changes were interrupted, rolls back before the rest of the
boot reads the files.

An interrupted rollback can be repeated, because the manifest is removed last.

A rollback cannot undo what a script or a unit did, and does not remove a new user's home directory.
"""

from __future__ import annotations

import contextlib
import errno
import fnmatch
import json
import os
import re
import shutil
import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import PurePosixPath
from typing import Any

from proa.machine import apps, containers
from proa.machine.cloudconfig import history
from proa.machine.cloudconfig.apply import Context, certificates
from proa.machine.cloudconfig.apply.units import RELOADS
from proa.machine.cloudconfig.changes import (
    AuthorizeKeys,
    Change,
    EnableUnit,
    EnsureUser,
    ImportKeys,
)
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, find_account, root_ids
from proa.machine.system import CONFIG_TRIAL, CommandFailed, file_locks, files
from proa.machine.system.disk import Files
from proa.machine.system.errors import Code, MachineError

FOLDER = "/var/lib/proa/config-try"
APPLIED = f"{FOLDER}/applied"
LOCK = "/var/lib/proa/config-try.lock"
TIMER = "proa-config-revert"
MAX_MANIFEST = 16 * 1024 * 1024
_UNIT_FILE = re.compile(
    r"/(etc|run)/systemd/system/(?P<unit>[^/]+\.(service|socket|timer|path|(auto)?mount|swap|target))"
    r"(?P<drop_in>\.d/[^/]+)?"
)

# What a change touches.


def paths_of(machine: Machine, change: Change) -> tuple[str, ...]:
    """Return the files that the change may write."""
    if not isinstance(change, AuthorizeKeys | ImportKeys):
        return change.paths
    account = find_account(machine, change.user)
    home = account.home.rstrip("/") if account else f"/home/{change.user}"
    return (f"{home}/.ssh/authorized_keys",) if home.startswith("/") else ()


def cannot_undo(machine: Machine, changes: Sequence[Change]) -> tuple[str, ...]:
    """Return the changes that a rollback of the trial cannot undo completely."""
    return tuple(
        change.describe()
        for change in changes
        if not change.reversible or _creates_home(machine, change)
    )


def _creates_home(machine: Machine, change: Change) -> bool:
    return (
        isinstance(change, EnsureUser)
        and not change.user.no_create_home
        and find_account(machine, change.user.name) is None
    )


# Beginning.


def begin(machine: Machine, changes: Sequence[Change], minutes: int, also: Sequence[str]) -> None:
    """Back up what the changes write, and the files ``also``, and start the timer.

    Raise :class:`MachineError` if there is a trial already.
    """
    if open_trial(machine) is not None:
        hint = "end it with `proactl config confirm` or `proactl config revert`"
        raise MachineError(Code.UNEXPECTED, "another configuration is on trial", hint)
    for rest in (FOLDER, f"{FOLDER}.new"):  # of a trial that was interrupted
        _remove(machine, rest)
    # All users can read the manifest, for `proactl config status`. Only root can read the backups.
    files.make_directory(machine.root, f"{FOLDER}.new", 0o711, *root_ids())
    paths = dict.fromkeys((*(p for change in changes for p in paths_of(machine, change)), *also))
    units = dict.fromkeys(unit for change in changes for unit in change.units)
    disabled = {c.name for c in changes if isinstance(c, EnableUnit) and not c.enable}
    now = time.time()
    manifest = {
        "format": 1,
        "started": now,
        "until": now + 60 * minutes,
        "files": [_keep(machine, path, number) for number, path in enumerate(paths)],
        "units": [_unit_state(machine, unit, unit in disabled) for unit in units],
        "directories": _missing_directories(machine, paths),
        "active": _units_in(machine, "active"),
        "failed": _units_in(machine, "failed"),
    }
    content = json.dumps(manifest, indent=1).encode()
    files.write(machine.root, f"{FOLDER}.new/manifest.json", content, 0o644, *root_ids())
    Files().move(machine.root / f"{FOLDER}.new"[1:], machine.root / FOLDER[1:])
    arm(machine, 60 * minutes)


def _keep(machine: Machine, path: str, number: int) -> dict[str, Any]:
    """Return how to restore a path. Back up its content as a file with this number."""
    if (target := files.target_of(machine.root, path)) is not None:
        return {"path": path, "kind": "link", "target": target}
    file = files.read(machine.root, path, MAX_FILE)
    if file is None:
        return {"path": path, "kind": "absent"}
    files.write(machine.root, f"{FOLDER}.new/{number}", file.content, 0o600, *root_ids())
    ids = {"uid": file.uid, "gid": file.gid}
    return {"path": path, "kind": "file", "mode": file.mode, **ids, "copy": str(number)}


def _missing_directories(machine: Machine, paths: Iterable[str]) -> list[str]:
    """Return the directories that writing these files creates, each before its parent."""
    parents = {str(parent) for path in paths for parent in PurePosixPath(path).parents[:-1]}
    return sorted(
        (parent for parent in parents if not files.exists(machine.root, parent)), reverse=True
    )


def _units_in(machine: Machine, state: str) -> list[str]:
    command = ("systemctl", "list-units", "--plain", "--no-legend", "--full", f"--state={state}")
    return [line.split()[0] for line in machine.ask(command, b"")[1].splitlines() if line.strip()]


def _unit_state(machine: Machine, unit: str, will_be_disabled: bool) -> dict[str, Any]:
    """Return the unit's state, and whether a rollback has to enable or disable it."""
    enabled = _succeeds(machine, "systemctl", "--quiet", "is-enabled", "--", unit)
    return {
        "name": unit,
        "active": _succeeds(machine, "systemctl", "--quiet", "is-active", "--", unit),
        "links": ("enable" if will_be_disabled else "") if enabled else "disable",
    }


def _succeeds(machine: Machine, *command: str) -> bool:
    try:
        machine.run(command, b"")
    except CommandFailed:
        return False
    return True


def arm(machine: Machine, seconds: float) -> None:
    """Start the timer that rolls back after this time."""
    machine.run(
        (
            *("systemd-run", "--quiet", "--collect", f"--unit={TIMER}"),
            *(f"--on-active={max(int(seconds), 1)}s", "--timer-property=AccuracySec=1s"),
            *(f"--property=RestartForceExitStatus={Code.NO_ROOM:d}", "--property=RestartSec=30s"),
            *("--description=Roll back a configuration that nobody confirmed",),
            *("--", "/usr/bin/proactl", "config", "revert"),
        ),
        b"",
    )


def applied(machine: Machine) -> None:
    """Record that all changes of the trial were made."""
    files.write(machine.root, APPLIED, b"", 0o600, *root_ids())


# An open trial.


def open_trial(machine: Machine) -> dict[str, Any] | None:
    """Return the manifest of the trial, if there is one. A damaged one restores nothing."""
    file = files.read(machine.root, CONFIG_TRIAL, MAX_MANIFEST)
    if file is None:
        return None
    try:
        manifest = json.loads(file.content)
        if manifest["format"] == 1 and isinstance(manifest["until"], int | float):
            return dict(manifest)
    except (ValueError, KeyError, TypeError, RecursionError):
        pass
    return {"format": 1, "started": 0.0, "until": 0.0, "files": [], "units": []}


def confirm(machine: Machine) -> None:
    """Keep the changes of the trial."""
    if open_trial(machine) is None:
        raise MachineError(Code.UNEXPECTED, "no configuration is on trial")
    _end(machine)


def revert(machine: Machine, *, early: bool = False) -> tuple[str, ...]:
    """Roll back. Return what could not be restored, as messages.

    ``early`` is for the start of a boot, when no unit has read the files yet.
    """
    manifest = open_trial(machine)
    if manifest is None:
        raise MachineError(Code.UNEXPECTED, "no configuration is on trial")
    failed: list[str] = []
    files.remove(machine.root, APPLIED)  # if interrupted from here on, the next boot continues
    if any(unit["name"] == apps.SERVICE for unit in manifest["units"]):
        # An entry that was undone lets the previous revision return. A removed one would stop it.
        with contextlib.suppress(files.FileProblem, OSError):  # the rest needs no free space
            started = str(manifest["started"]).encode()
            files.write(machine.root, apps.UNDONE_TRIAL, started, 0o644, *root_ids())
    added = _added_units(manifest)
    _retire_units(machine, manifest, added, early=early)
    try:
        undone = history.remembered(machine, "")
    except files.FileProblem as error:  # the files must still be restored
        undone = None
        failed.append(str(error))
    for entry in sorted(manifest["files"], key=lambda file: file.get("kind") != "absent"):
        try:
            _restore(machine, entry)
        except (files.FileProblem, OSError, KeyError, TypeError) as error:
            failed.append(f"{entry.get('path', '?')}: {error}")
    if any(entry.get("path") == certificates.OWN for entry in manifest["files"]):
        try:
            if certificates.refresh_after_undo(machine) and not early:
                machine.run(RELOADS["container engines"], b"")
        except (files.FileProblem, CommandFailed, OSError) as error:
            failed.append(f"trusted certificates: {error}")
    if undone:  # a script may have caused this boot, and a group tries the document again
        history.keep_scripts(machine, undone, as_done=early)
    for directory in manifest.get("directories", ()):
        with contextlib.suppress(OSError):  # a program has stored something in it
            if files.is_directory(machine.root, directory):
                (machine.root / directory[1:]).rmdir()
    _try(machine, failed, ("systemctl", "daemon-reload"))
    hostname = files.read(machine.root, "/etc/hostname", 4096)
    if hostname is not None and hostname.content.strip():
        machine.set_hostname(hostname.content.decode("utf-8", "replace").strip())
    if any(os.strerror(errno.ENOSPC) in text for text in failed):  # keep the backups
        hint = "free some space, and run `proactl config revert`"
        raise MachineError(Code.NO_ROOM, "cannot undo all changes: the disk is full", hint)
    if not early:
        _restart_units(machine, manifest, added, failed)
    _end(machine)
    return tuple(failed)


def _added_units(manifest: dict[str, Any]) -> list[str]:
    """Return the units that did not run before, and whose files the trial has added."""
    paths = (file["path"] for file in manifest["files"] if file.get("kind") == "absent")
    matches = (_UNIT_FILE.fullmatch(path) for path in paths)
    # Older releases did not record which units ran.
    active = manifest.get("active")
    return [
        match["unit"]
        for match in matches
        if match and not match["drop_in"] and active is not None
        if not fnmatch.filter(active, _instances(match["unit"]))
    ]


def _instances(unit: str) -> str:
    """Return a pattern for the instances of a template, or the name of any other unit."""
    return unit.replace("@.", "@*.")


def _retire_units(
    machine: Machine, manifest: dict[str, Any], added: Sequence[str], *, early: bool
) -> None:
    """Disable and stop units while their files, which say how, are still there."""
    own = [
        unit for unit in added if not files.exists(machine.root, f"/usr/lib/systemd/system/{unit}")
    ]
    links = dict.fromkeys(own, "disable") | {
        unit["name"]: unit["links"] for unit in manifest["units"]
    }
    for name, verb in links.items():
        if verb in ("enable", "disable"):
            _succeeds(machine, "systemctl", verb, "--no-reload", "--", name)
        if verb == "disable":
            _succeeds(machine, "systemctl", verb, "--no-reload", "--runtime", "--", name)
    if early:
        return
    started = [
        unit["name"]
        for unit in manifest["units"]
        if not unit["active"] or _has_new_stop_command(machine, manifest, unit["name"])
    ]
    if names := dict.fromkeys(map(_instances, (*started, *added))):
        _succeeds(machine, "systemctl", "stop", "--", *names)


def _has_new_stop_command(machine: Machine, manifest: dict[str, Any], unit: str) -> bool:
    def commands(path: str) -> list[bytes]:
        with contextlib.suppress(files.FileProblem):  # a mask is a link
            if file := files.read(machine.root, path, MAX_FILE):
                return re.findall(rb"ExecStop.*", file.content)
        return []

    return any(
        commands(entry["path"]) != commands(f"{FOLDER}/{entry.get('copy')}")
        for entry in manifest["files"]
        if (match := _UNIT_FILE.fullmatch(entry["path"])) and match["unit"] == unit
    )


def _restart_units(
    machine: Machine, manifest: dict[str, Any], added: Sequence[str], failed: list[str]
) -> None:
    """Restore the earlier state of units, with the restored files."""
    context = Context()
    for entry in manifest["files"]:
        context.wrote(entry["path"])
    for service in sorted(context.stale.intersection(RELOADS) - {"systemd"}):
        _try(machine, failed, RELOADS[service])
    # Other units may have failed because of a file. A job that has failed meanwhile stays failed.
    broken = [name for name in _units_in(machine, "failed") if name in manifest.get("active", ())]
    ran = {unit["name"]: unit["active"] for unit in manifest["units"]}
    for name, active in (dict.fromkeys(added, False) | ran | dict.fromkeys(broken, True)).items():
        if name not in manifest.get("failed", ()):
            _succeeds(machine, "systemctl", "reset-failed", "--", _instances(name))
        # These services stop what is no longer declared.
        if active or name in (containers.SERVICE, apps.SERVICE):
            _try(machine, failed, ("systemctl", "--no-block", "restart", "--", name))
        else:
            _succeeds(machine, "systemctl", "--no-block", "stop", "--", _instances(name))


def _try(machine: Machine, failed: list[str], command: Sequence[str]) -> None:
    try:
        machine.run(command, b"")
    except CommandFailed as error:
        failed.append(str(error))


def _restore(machine: Machine, entry: dict[str, Any]) -> None:
    path = str(entry["path"])
    root = machine.root
    if entry["kind"] == "absent":
        files.remove(root, path)
    elif entry["kind"] == "link":
        files.link(root, path, str(entry["target"]))
    else:
        copy = files.read(root, f"{FOLDER}/{int(entry['copy'])}", MAX_FILE)
        if copy is None:
            raise files.FileProblem("its backup is missing")
        ids = int(entry["uid"]), int(entry["gid"])
        with contextlib.suppress(files.FileProblem):
            now, old = files.read(root, path, MAX_FILE), (copy.content, entry["mode"], *ids)
            if now and (now.content, now.mode, now.uid, now.gid) == old:
                return  # which needs no space
        files.write(root, path, copy.content, int(entry["mode"]), *ids)


def resume(machine: Machine) -> str | None:
    """Continue or roll back a trial at boot. Return a message; ``None`` if there is no trial."""
    manifest = open_trial(machine)
    if manifest is None:
        return None
    remaining = manifest["until"] - time.time()
    # If the clock is earlier than the start of the trial, it cannot tell when the trial ends.
    clock_is_wrong = remaining > manifest["until"] - manifest["started"]
    if remaining <= 0 or clock_is_wrong or not files.exists(machine.root, APPLIED):
        try:
            failed = revert(machine, early=True)
        except MachineError as error:  # the disk is full
            arm(machine, 30)
            return error.message
        return "rolled back" + "".join(f"; {words}" for words in failed)
    arm(machine, remaining)
    return f"rolls back in {remaining / 60:.0f} minutes unless confirmed"


def _end(machine: Machine) -> None:
    """Remove the manifest first, which ends the trial, and then the backups."""
    files.remove(machine.root, CONFIG_TRIAL)
    _remove(machine, FOLDER)
    _succeeds(machine, "systemctl", "stop", f"{TIMER}.timer")  # which may have called this


def _remove(machine: Machine, folder: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(machine.root / folder.lstrip("/"))


def exclusive(machine: Machine) -> AbstractContextManager[object]:
    """Wait for others: the timer may expire while changes are still being made."""
    return file_locks.acquire(machine.root / LOCK.lstrip("/"))
