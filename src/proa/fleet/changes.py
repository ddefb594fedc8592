"""Send what has changed in a fleet's directory, besides applications."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from proa.fleet import access, config, kubernetes
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import setup
from proa.fleet.first_machine.inputs import Inputs
from proa.paths import FLEET_FILE
from proa.progress import Progress
from proa.ssh import transfer
from proa.ssh.connection import Remote, Unreachable
from proa.wire.errors import ErrorKind, UserError

_DEPLOYED = "/etc/proa/fleet/deployed"
_NAMES = {
    "source": "Proa",
    "fleet": "the recipe",
    "settings": "server.env",
    "home/keys": "the keys",
}


class ChangeState(StrEnum):
    PLANNED = "planned"
    SENT = "sent"
    UNDONE = "undone"
    UNREACHABLE = "unreachable"


@dataclass(frozen=True)
class SentChange:
    """What has become of one change on one machine."""

    machine: str
    what: str
    state: ChangeState
    reason: str = ""


def check_current(fleet: Fleet, machine: Remote) -> None:
    """Raise :class:`UserError` if another checkout of the directory has sent newer changes."""
    if (count := int(transfer.read(machine, _DEPLOYED) or 0)) > fleet.deployed:
        raise UserError(
            "somebody has deployed changes that this directory lacks",
            hint=f'get them with git; to overwrite them, set "deployed": {count} in {FLEET_FILE}',
            kind=ErrorKind.WRONG_STATE,
        )


def _count(fleet: Fleet, machine: Remote) -> None:
    with fleet.changing():
        fleet.deployed += 1
    transfer.write(machine, _DEPLOYED, str(fleet.deployed))


def send_configuration(
    fleet: Fleet, inputs: Inputs, document: bytes, progress: Progress, *, dry_run: bool
) -> Iterator[SentChange]:
    """Give the cloud-config to one machine after another, and stop when one undoes it."""
    what = fleet.cloud_config.name
    # The others depend on the first machine, so it comes last.
    for name in sorted(fleet.machines, key=lambda name: name == fleet.first):
        try:
            with access.connected(fleet, name) as remote:
                check_current(fleet, remote)
                kubernetes.check_version(name, remote, inputs.recipe)
                channel = inputs.settings.channel
                if not dry_run and setup.follow_server(fleet, name, remote, channel):
                    yield SentChange(name, "the update settings", ChangeState.SENT)
                if config.is_current(remote, document):
                    continue
                if dry_run:
                    yield SentChange(name, what, ChangeState.PLANNED)
                    continue
                with progress.announce(f"Trying {what} on {name}"):
                    reason = config.replace(fleet, name, remote, document)
                if not reason:
                    _count(fleet, remote)
        except Unreachable as error:
            yield SentChange(name, what, ChangeState.UNREACHABLE, error.message)
            continue
        yield SentChange(name, what, ChangeState.UNDONE if reason else ChangeState.SENT, reason)
        if reason:
            return


def send_cluster(fleet: Fleet, inputs: Inputs, *, dry_run: bool) -> Iterator[SentChange]:
    """Let the machines that are not in Kubernetes yet join it, the first machine first."""
    if not inputs.recipe.kubernetes:
        return
    what = "the settings for Kubernetes"
    kubernetes.check_control_planes(fleet)
    for name in kubernetes.in_order(fleet):
        try:
            with access.connected(fleet, name) as remote:
                if not kubernetes.is_missing(fleet, remote, inputs.recipe):
                    continue
                if not dry_run:
                    with access.api(fleet) as server:
                        kubernetes.join(fleet, remote, server, inputs.recipe)
        except Unreachable as error:
            yield SentChange(name, what, ChangeState.UNREACHABLE, error.message)
        else:
            yield SentChange(name, what, ChangeState.PLANNED if dry_run else ChangeState.SENT)


def send_inputs(
    fleet: Fleet, first: Remote, inputs: Inputs, progress: Progress, *, dry_run: bool
) -> list[SentChange]:
    """Give the autopilot a changed recipe, Proa or keys, and start it."""
    changed = setup.outdated_inputs(fleet, first, inputs)
    if not dry_run:
        with progress.announce(f"Updating the autopilot on {fleet.first}") as step:
            setup.update_first(fleet, first, changed, step.report)
            if changed:
                _count(fleet, first)
                setup.start_autopilot(first)
    state = ChangeState.PLANNED if dry_run else ChangeState.SENT
    return [SentChange(fleet.first, _NAMES[name], state) for name in changed]
