"""Plan a document that a running machine applies in addition to its own."""

from __future__ import annotations

import re
from pathlib import Path

from proa.machine.cloudconfig import boot
from proa.machine.cloudconfig.changes import AuthorizeKeys, Change, ChangePower, ImportKeys
from proa.machine.cloudconfig.document.metadata import NO_METADATA
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.plan import Plan
from proa.machine.cloudconfig.sources import Source
from proa.machine.system.record import replace


def plan(machine: Machine, file: str, content: bytes) -> Plan:
    """Return the plan for a document. It removes no SSH keys: those of the cloud are not in it."""
    # Another document with the same name replaces the containers of this one.
    name = re.sub("[^A-Za-z0-9_-]", "_", Path(file).name.partition(".")[0])
    found = boot.plan_by_hand(machine, Source(file, NO_METADATA, content), f"file-{name}")
    keeping = tuple(
        replace(change, keep=True) if isinstance(change, AuthorizeKeys | ImportKeys) else change
        for change in found.changes
    )
    return replace(found, changes=keeping)


def changes(planned: Plan) -> tuple[Change, ...]:
    """Return the changes to make: all but a reboot or a power-off."""
    return tuple(change for change in planned.changes if not isinstance(change, ChangePower))
