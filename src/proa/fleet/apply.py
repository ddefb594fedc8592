"""Give the machines the tasks for the steps of a plan."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from proa.fleet import cluster, copies, network
from proa.fleet.model import (
    ClusterStep,
    ConnectMachines,
    MachineStep,
    RunTask,
    SendCloudConfig,
    SendCopy,
    SendDirectory,
    SendSettings,
    SkipMachine,
)
from proa.fleet.packed import PackedApp
from proa.fleet.session import Session
from proa.progress import SILENT, Progress
from proa.ssh import transfer
from proa.ssh.errors import Unreachable
from proa.ssh.machines import Machine
from proa.ssh.transfer import Files
from proa.wire import tasks
from proa.wire.errors import UserError
from proa.wire.tasks import Directory
from proa.wire.text import printable


class ChangeState(StrEnum):
    PLANNED = "planned"
    SENT = "sent"
    UNDONE = "undone"
    UNREACHABLE = "unreachable"
    ISOLATED = "isolated"
    FAILED = "failed"


@dataclass(frozen=True)
class SentChange:
    """The result of one step on one machine."""

    machine: str
    what: str
    state: ChangeState
    reason: str = ""
    details: tuple[str, ...] = ()
    """The settings that differ."""


def preview(step: MachineStep) -> SentChange:
    """Return what a dry run shows for a step."""
    if isinstance(step, SkipMachine):
        return SentChange(step.machine, step.what, ChangeState.UNREACHABLE, step.reason)
    details = step.changed_fields if isinstance(step, SendSettings) else ()
    return SentChange(step.machine, step.what, ChangeState.PLANNED, details=tuple(details))


@dataclass
class Applier:
    """Applies steps. ``work`` is for archives, and the two mappings have what the steps name."""

    session: Session
    work: Path
    progress: Progress
    directories: Mapping[Directory, Files] = field(default_factory=dict)
    apps: Mapping[str, PackedApp] = field(default_factory=dict)
    counts_changes: bool = True
    """An installation counts none, so that several can run at once."""

    def __post_init__(self) -> None:
        self._count = 0
        self._seen = {name: state.deployed for name, state in self.session.states.items()}

    def apply(self, step: MachineStep) -> SentChange:
        """Apply a step, or raise :class:`UserError`."""
        if isinstance(step, SkipMachine):
            return preview(step)
        if isinstance(step, ClusterStep):
            reason = cluster.apply(self.session, step, self.progress)
            state = ChangeState.FAILED if reason else ChangeState.SENT
            return replace(preview(step), state=state, reason=reason)
        machine = self.session.machines[step.machine]
        reason = ""
        progress = self.progress if step.what else SILENT
        with progress.announce(f"Sending {step.what} to {step.machine}") as running:
            match step:
                case RunTask():
                    machine.run(step.task)
                case SendSettings():
                    if step.replaces is not None:  # a repair is nothing that others must pull
                        self._count_change(step.machine)
                    machine.run(tasks.Configure(step.settings, step.replaces))
                case SendCloudConfig():
                    reason = self._try_cloud_config(step)
                case SendCopy():
                    copies.send(self.session.fleet, machine, self.apps[step.app], self.progress)
                case SendDirectory():
                    self._count_change(step.machine)
                    files = self.directories[step.directory]
                    archive = transfer.pack(files, transfer.fingerprint(files), self.work / "tar")
                    task = tasks.ReplaceDirectory(step.directory, step.replaces)
                    machine.run(task, archive, running.report)
        state = ChangeState.UNDONE if reason else ChangeState.SENT
        return replace(preview(step), state=state, reason=reason)

    def connect(self, step: ConnectMachines, *, dry_run: bool) -> list[SentChange]:
        """Connect the machines, and return the result for each that has news or is isolated."""
        if dry_run:
            return [SentChange(name, step.what, ChangeState.PLANNED) for name in step.outdated]
        with self.progress.announce("Connecting the machines"):
            network.connect(self.session, self.progress.warn)
        isolated = self.session.isolated
        sent = (name for name in step.outdated if name not in isolated)
        return [
            *(SentChange(name, step.what, ChangeState.SENT) for name in sent),
            *(
                SentChange(name, step.what, ChangeState.ISOLATED, isolated[name])
                for name in isolated
            ),
        ]

    def _try_cloud_config(self, step: SendCloudConfig) -> str:
        """Return why the machine has not kept the document, or ""."""
        machine = self.session.machines[step.machine]
        document = self.work / "cloud-config"
        document.write_bytes(step.document)
        try:
            if reason := machine.run(tasks.TryCloudConfig(step.replaces), document):
                return printable(reason)
        except Unreachable as error:
            # The document may have cut it off, so no other machine gets it.
            return f"{error.message}; the machine undoes it by itself"
        try:
            again = self.session.connect(step.machine, anew=True)
        except UserError as error:
            _undo_trial(machine)
            return f"it would lock you out: {error.message}"
        try:
            self._count_change(step.machine)
        except UserError:
            _undo_trial(again)
            raise
        try:
            again.run(tasks.EndTrial(keep=True))
        except UserError as error:
            return error.message
        return ""

    def _count_change(self, name: str) -> None:
        """Keep older checkouts from undoing what a machine is about to get.

        The first machine gets the new count before the directory does. So of two commands that run
        at once, one fails there, and its directory stays behind.
        """
        if not self.counts_changes:
            return
        session = self.session
        if not self._count:
            self._count = max(session.fleet.deployed, *self._seen.values()) + 1
            if session.fleet.first in session.states:
                self._send_count(session.fleet.first)
            with session.fleet.changing():
                session.fleet.deployed = self._count
        self._send_count(name)

    def _send_count(self, name: str) -> None:
        if self._seen[name] != self._count:
            self.session.machines[name].run(tasks.CountChange(self._count, self._seen[name]))
            self._seen[name] = self._count


def _undo_trial(machine: Machine) -> None:
    with contextlib.suppress(UserError):  # then the machine's timer does it
        machine.run(tasks.EndTrial(keep=False))
