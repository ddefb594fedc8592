"""Plan a document that a running machine applies in addition to its own."""

from __future__ import annotations

import re
from pathlib import Path

from proa.machine import containers, update
from proa.machine.cloudconfig.changes import AuthorizeKeys, Change, ChangePower, ImportKeys
from proa.machine.cloudconfig.document import MAX_BYTES, Problem
from proa.machine.cloudconfig.document.metadata import NO_METADATA
from proa.machine.cloudconfig.history import History, plan_input, remembered
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.plan import Plan, plan_for
from proa.machine.cloudconfig.sources import Source
from proa.machine.system.record import replace


def plan(machine: Machine, file: str, content: bytes) -> Plan:
    """Return the plan for a document. It removes no SSH keys: those of the cloud are not in it."""
    # Another document with the same name replaces the containers of this one.
    name = re.sub("[^A-Za-z0-9_-]", "_", Path(file).name.partition(".")[0])
    found = plan_source(machine, Source(file, NO_METADATA, content), f"file-{name}")
    keeping = tuple(
        replace(change, keep=True) if isinstance(change, AuthorizeKeys | ImportKeys) else change
        for change in found.changes
    )
    return replace(found, changes=keeping)


def plan_source(machine: Machine, source: Source, document: str = "boot") -> Plan:
    """Return the plan for a source, without regard to what earlier boots did.

    Only the containers, extensions and kernel arguments of an earlier ``document`` are removed.
    """
    earlier = remembered(machine, "").fingerprints
    own = (containers.DECLARED, update.EXTENSIONS, update.KERNEL_ARGUMENTS)
    folders = tuple(f"file:{folder}/" for folder in own)
    removable = {name: "" for name in earlier if name.startswith(folders)}
    given = plan_input(machine, source, History("", removable), online=True)
    return plan_for(replace(given, document=document))


def from_file(path: Path) -> Source:
    """Return a file as a source, with a problem if it cannot be read."""
    try:
        with path.open("rb") as file:
            return Source(f"file {path}", NO_METADATA, file.read(MAX_BYTES + 1))
    except OSError as error:
        problem = Problem("error", f"{path}: {error.strerror}")
        return Source(f"file {path}", NO_METADATA, None, (problem,))


def changes(planned: Plan) -> tuple[Change, ...]:
    """Return the changes to make: all but a reboot or a power-off."""
    return tuple(change for change in planned.changes if not isinstance(change, ChangePower))
