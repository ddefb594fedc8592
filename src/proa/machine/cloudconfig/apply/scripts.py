"""Run the owner's scripts.

Each script runs as ``proa-script@NAME.service``, because proa-cloudinit.service is confined. The
output goes to the journal and the console.
"""

from __future__ import annotations

import re

from proa.machine.cloudconfig.apply import Context
from proa.machine.cloudconfig.changes import RunScript, StartScript
from proa.machine.cloudconfig.machine import Machine, Status, root_ids
from proa.machine.system import files
from proa.machine.system.files import FileProblem

FOLDER = "/run/proa/scripts"
ENVIRONMENT = "/run/proa/scripts.env"

EARLY_TIMEOUT = 110.0
"""Seconds that a script may delay a boot. In the final stage, there is no limit."""

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}")
_INSTANCE_ID = re.compile(r"[A-Za-z0-9._:/-]{1,256}")


def run(machine: Machine, change: RunScript, context: Context) -> tuple[Status, str]:
    timeout = None if change.stage == "final" else EARLY_TIMEOUT
    name = change.name
    if context.document and files.exists(machine.root, f"{FOLDER}/{name}"):
        name = f"{name}.{context.document}"[:100]  # the script of another document still runs
    code = execute(machine, name, change.content, change.instance_id, timeout)
    if code:
        return "failed", f"exit status {code}; see journalctl -u {unit_of(name)}"
    return "done", ""


def execute(
    machine: Machine, name: str, content: bytes, instance_id: str, timeout: float | None
) -> int:
    """Run a script and return its exit status."""
    if not _NAME.fullmatch(name):
        raise FileProblem("the script's name is not valid for a unit")
    path = f"{FOLDER}/{name}"
    ids = root_ids()
    files.make_directory(machine.root, FOLDER, 0o700, *ids)
    valid = _INSTANCE_ID.fullmatch(instance_id) is not None
    environment = f"INSTANCE_ID={instance_id}\n" if valid else ""
    files.write(machine.root, ENVIRONMENT, environment.encode(), 0o644, *ids)
    files.write(machine.root, path, content, 0o700, *ids)
    try:
        return machine.start(unit_of(name), timeout)
    finally:
        files.remove(machine.root, path)


def unit_of(name: str) -> str:
    return f"proa-script@{name}.service"


def start(machine: Machine, change: StartScript, _context: Context) -> tuple[Status, str]:
    files.write(machine.root, change.path, change.content, 0o744, *root_ids())
    machine.run(
        (
            *("systemd-run", "--quiet", "--no-block", "--collect", f"--unit={change.unit}"),
            "--description=Script of the user-data",
            *("--property=Wants=network-online.target", "--property=After=network-online.target"),
            "--property=EnvironmentFile=-/run/proa/proxy.env",
            "--property=EnvironmentFile=-/etc/environment",
            *("--", str(machine.root / change.path.lstrip("/"))),
        ),
        b"",
    )
    path = f"{change.workspace}/scripts/unit-name"
    files.write(machine.root, path, f"{change.unit}".encode(), 0o644, *root_ids())
    return "done", ""
