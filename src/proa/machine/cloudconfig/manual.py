"""Plan and apply a document that a running machine applies in addition to its own."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from proa.machine import apps, containers, update
from proa.machine.cloudconfig.apply import Outcome, added
from proa.machine.cloudconfig.changes import (
    GROUP_DOCUMENT,
    SSHD,
    SUDOERS,
    AuthorizeKeys,
    Change,
    ChangePower,
    CommandUnit,
    CommandUnits,
    ImportKeys,
    RunScript,
    WriteFile,
)
from proa.machine.cloudconfig.document import MAX_BYTES, Problem
from proa.machine.cloudconfig.document.metadata import NO_METADATA
from proa.machine.cloudconfig.history import History, apply_and_remember, plan_input, remembered
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.plan import Plan, plan_for
from proa.machine.cloudconfig.plan.workload import DOCKER_CONF
from proa.machine.cloudconfig.sources import Source
from proa.machine.system import FIREWALL_LISTS, files
from proa.wire.record import replace


def name_of(file: str) -> str:
    """Return the name of a document. It replaces what an earlier one with this name has added."""
    return "file-" + re.sub("[^A-Za-z0-9_-]", "_", Path(file).name.partition(".")[0])


def plan(machine: Machine, file: str, content: bytes) -> Plan:
    """Return the plan for a document. It removes no SSH keys: those of the cloud are not in it."""
    full_plan = plan_source(machine, Source(file, NO_METADATA, content), name_of(file))
    needed = [change for change in full_plan.changes if not _is_needless_default(machine, change)]
    paths = [change.path for change in needed if isinstance(change, WriteFile)]
    existing = [path for path in paths if files.exists(machine.root, path)]
    return replace(full_plan, changes=tuple(_as_addition(change, existing) for change in needed))


def _is_needless_default(machine: Machine, change: Change) -> bool:
    """Return whether a default would replace Docker's settings, or the version of Kubernetes."""
    is_default = isinstance(change, WriteFile) and not change.overwrite and not change.root_parents
    kept = (DOCKER_CONF, update.KUBERNETES_EXTENSION)
    return is_default and any(
        path in kept and files.exists(machine.root, path) for path in change.paths
    )


def _as_addition(change: Change, existing: Sequence[str]) -> Change:
    """Return a change for a running machine, which has these ``existing`` files of the document."""
    match change:
        case AuthorizeKeys() | ImportKeys():
            return replace(change, keep=True)
    return with_restarts(change, existing)


def with_restarts(change: Change, existing: Sequence[str]) -> Change:
    """Return a change that restarts the units whose ``existing`` files the document replaces."""
    match change:
        case CommandUnit():
            return _restarting(change, existing)
        case CommandUnits(commands):
            return CommandUnits(tuple(_restarting(command, existing) for command in commands))
    return change


def _restarting(command: CommandUnit, paths: Sequence[str]) -> CommandUnit:
    """Let "start" restart a unit whose files change. Otherwise, it would keep its old settings."""
    if command.command != "start" or command.files or command.once:
        return command
    own = rf"/(etc|run)/systemd/system/{re.escape(command.name)}(\.d/.+)?"
    return replace(command, files=tuple(path for path in paths if re.fullmatch(own, path)))


def plan_source(machine: Machine, source: Source, document: str = "boot") -> Plan:
    """Return the plan for a source, without regard to what earlier boots did.

    Only the containers, applications, extensions, kernel arguments and firewall of an earlier
    ``document`` are removed, and the sudo rules and sshd settings of a group.
    """
    earlier = remembered(machine, "").fingerprints
    own = (
        containers.DECLARED,
        apps.DECLARED,
        update.EXTENSIONS,
        update.KERNEL_ARGUMENTS,
        FIREWALL_LISTS,
    )
    folders = tuple(f"file:{folder}/" for folder in own)
    removable = {name: "" for name in earlier if name.startswith(folders)}
    if document == GROUP_DOCUMENT:
        access = (f"file:{SUDOERS}", f"file:{SSHD}")
        removable |= {name: "" for name in access if f"{name}@{document}" in earlier}
    inputs = plan_input(machine, source, History("", removable), online=True)
    return plan_for(replace(inputs, document=document))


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


def history_for(machine: Machine, file: str, wanted: Sequence[Change]) -> History:
    """Return what was done so far, as it counts for the document in a file."""
    history = remembered(machine, "")
    document = name_of(file)
    record = added.with_known(history.fingerprints, wanted, document, history.instance_id)
    return replace(history, fingerprints=added.with_claims(record, wanted, document))


def apply(machine: Machine, file: str, wanted: Sequence[Change]) -> Outcome:
    """Make the changes of a document. Its scripts run if they have changed."""
    return apply_and_remember(machine, wanted, history_for(machine, file, wanted), name_of(file))


def apply_again(machine: Machine, file: str, wanted: Sequence[Change]) -> Outcome:
    """Make the changes of a document that this or an earlier release has applied before."""
    from proa.machine.cloudconfig import earlier_releases  # only groups need it

    history = history_for(machine, file, wanted)
    document = name_of(file)
    record = earlier_releases.adopt_shared_files(machine, document, wanted, history.fingerprints)
    repeated = [
        change for change in wanted if not (isinstance(change, RunScript) and change.only_once)
    ]
    return apply_and_remember(machine, repeated, replace(history, fingerprints=record), document)
