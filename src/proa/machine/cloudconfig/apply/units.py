"""Masking, enabling, commanding and reloading units of systemd."""

from __future__ import annotations

import re
from collections.abc import Sequence

from proa.machine.cloudconfig.apply import Context
from proa.machine.cloudconfig.changes import CommandUnit, CommandUnits, EnableUnit, MaskUnit
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, Status
from proa.machine.system import UPDATE_FIREWALL, files


def mask(machine: Machine, change: MaskUnit, context: Context) -> tuple[Status, str]:
    path = change.path
    target = files.target_of(machine.root, path)
    if not change.mask:
        file = None if target else files.read(machine.root, path, MAX_FILE)
        empty = file is not None and not file.content
        if target != "/dev/null" and not empty:
            return "unchanged", ""
        files.remove(machine.root, path)
    else:
        if target == "/dev/null":
            return "unchanged", ""
        loaded = exists(machine, path.rpartition("/")[2])
        files.link(machine.root, path, "/dev/null")
        if not loaded:
            return "done", ""  # systemd has not loaded it, so it need not reload
    context.wrote(path)
    return "done", ""


def enable(machine: Machine, change: EnableUnit, context: Context) -> tuple[Status, str]:
    if context.same:
        return "unchanged", ""
    if reason := _why_absent(machine, change.name):
        context.record.pop(change.identity or "", None)  # a later release may have the unit
        return "skipped", reason
    command = ("systemctl", "enable" if change.enable else "disable", "--no-reload")
    runtime = ("--runtime",) if change.runtime else ()
    machine.run((*command, *runtime, "--", _real_name(machine, change.name)), b"")
    context.stale.add("systemd")
    return "done", ""


_FOLDERS = ("/etc/systemd/system", "/run/systemd/system", "/usr/lib/systemd/system")


def _real_name(machine: Machine, name: str) -> str:
    """Return the name of the unit that this is an alias of: systemctl enables no alias."""
    for folder in _FOLDERS:
        target = (files.target_of(machine.root, f"{folder}/{name}") or "").rpartition("/")[2]
        if target.endswith(f".{name.rpartition('.')[2]}"):
            return target
    return name


def exists(machine: Machine, name: str) -> bool:
    paths = [f"{folder}/{name}" for folder in _FOLDERS]
    masked = any(files.target_of(machine.root, path) == "/dev/null" for path in paths[:2])
    # A mask hides the unit from commands that start it, but one that stops it still finds it.
    return files.exists(machine.root, paths[2]) or (
        not masked and any(files.exists(machine.root, path) for path in paths[:2])
    )


def _why_absent(machine: Machine, name: str) -> str:
    """Return what to do instead if this is a unit of other systems that the machine lacks."""
    if exists(machine, name) or exists(machine, _template(name)):
        return ""
    from proa.machine.cloudconfig.absent import instead_of_unit  # most units exist

    instead = instead_of_unit(name)
    return f"there is no such unit in this version: {instead}" if instead else ""


def _template(name: str) -> str:
    return re.sub(r"@.*\.", "@.", name)


def command(machine: Machine, change: CommandUnit, context: Context) -> tuple[Status, str]:
    if change.once and context.same:
        return "unchanged", ""
    if reason := _why_absent(machine, change.name):
        return "skipped", reason
    machine.run(("systemctl", "--no-block", _verb(change, context), "--", change.name), b"")
    return "done", ""


def _verb(change: CommandUnit, context: Context) -> str:
    return change.command if context.written.isdisjoint(change.files) else "restart"


def command_all(machine: Machine, change: CommandUnits, context: Context) -> tuple[Status, str]:
    commands = [item for item in change.commands if not _why_absent(machine, item.name)]
    if len(commands) < 2:
        return command(machine, (commands or change.commands)[0], context)
    unsure = [item for item in commands if context.written or not exists(machine, item.name)]
    problems = _load_problems(machine, unsure) if unsure else []
    # A failed command is reported by its unit. The script must not be a second failed unit.
    lines = (f"systemctl {_verb(item, context)} -- '{item.name}'; " for item in commands)
    script = "".join(lines) + "exit 0"
    run = ("systemd-run", "--quiet", "--no-block", "--collect", "--description=Unit commands")
    properties = ("Type=oneshot", "DefaultDependencies=no", "Conflicts=shutdown.target")
    options = (f"--property={item}" for item in properties)
    machine.run((*run, *options, "--", "/bin/sh", "-c", script), b"")
    return "failed" if problems else "done", "; ".join(problems)


_NOT_LOADED = {
    "not-found": "does not exist",
    "masked": "is masked",
    "bad-setting": "has an invalid setting",
    "error": "cannot be loaded",
}


def _load_problems(machine: Machine, commands: Sequence[CommandUnit]) -> list[str]:
    """Return why systemd will reject commands. Such units do not count as failed."""
    problems = [f"{item.name} needs an instance name" for item in commands if "@." in item.name]
    commands = [item for item in commands if "@." not in item.name]
    show = ("systemctl", "show", "--property=LoadState", "--value", "--")
    _, states = machine.ask((*show, *(item.name for item in commands)), b"")
    for item, state in zip(commands, states.split(), strict=False):
        harmless = state == "masked" and item.command.endswith(("stop", "try-restart"))
        if state in _NOT_LOADED and not harmless:
            problems.append(f"{item.name} {_NOT_LOADED[state]}")
    return problems


# Services that read files: what to run after one was written, in this order.

_RESTART = ("systemctl", "--no-block", "try-restart")
_RELOAD = ("systemctl", "--no-block", "try-reload-or-restart")
RELOADS = {
    "extensions": ("systemctl", "restart", "proa-extensions.service"),
    "systemd": ("systemctl", "daemon-reload"),
    "firewall": UPDATE_FIREWALL,
    "networkd": (*_RELOAD, "systemd-networkd.service"),  # a restart would leave old routes
    "resolved": (*_RESTART, "systemd-resolved.service"),
    "timesyncd": (*_RESTART, "systemd-timesyncd.service"),
    "sshd": (*_RELOAD, "ssh.service"),
    "proxy": ("/usr/lib/proa/proxy",),
    "container engines": ("/usr/lib/proa/restart-engines",),
}
_RENAME = b"#!/bin/sh\nexec udevadm trigger --action=add --subsystem-match=net --settle\n"


def reload(machine: Machine, service: str) -> None:
    """Have a service read its files again, if it runs."""
    if service != "udev":
        machine.run(RELOADS[service], b"")
        return
    from proa.machine.cloudconfig.apply import scripts  # few machines rename interfaces

    # udev names an interface when it appears, and these appeared before the file. The program
    # writes below /sys, which our own unit may not.
    scripts.execute(machine, "network-names", _RENAME, "", scripts.EARLY_TIMEOUT)
