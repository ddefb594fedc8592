"""Compare the machines' states with a fleet's directory, and return the steps."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping

from proa.fleet import plan_apps, plan_cluster, plan_network
from proa.fleet.model import (
    ClusterStep,
    Desired,
    MachineStep,
    Plan,
    RunTask,
    SendCloudConfig,
    SendDirectory,
    SendSettings,
    SkipMachine,
    Step,
)
from proa.wire import tasks
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import Directory, State
from proa.wire.text import printable

_DIRECTORIES = {
    Directory.SOURCE: "Proa",
    Directory.ENVIRONMENT: "server.env",
    Directory.RECIPE: "the recipe",
    Directory.AUTOPILOT_KEYS: "the keys",
    Directory.ONLINE_KEYS: "the online keys",
}


def make(
    desired: Desired,
    states: Mapping[str, State],
    unreachable: Mapping[str, str],
    for_cluster: Iterable[ClusterStep] = (),
) -> Plan:
    """Return the plan of `proa deploy`, or raise :class:`UserError` if nothing may change.

    Each machine either has a state, or a reason in ``unreachable``.
    """
    if not desired.may_overwrite:
        check_count(desired.deployed, states.values())
    plan_cluster.check(desired, states, unreachable)
    steps: list[Step] = []
    # The others depend on the first machine, so it comes last.
    for name in sorted(desired.settings, key=lambda name: name == desired.first):
        if name in unreachable:
            steps.append(SkipMachine(name, unreachable[name]))
        else:
            steps += configure(desired, name, states[name])
            steps += _cloud_config(desired, name, states[name])
    steps += plan_network.steps(desired, states)
    steps += for_cluster
    apps = plan_apps.make(desired, states)
    steps += apps.steps
    if first := states.get(desired.first):
        directories = list(update_server(desired, first))
        steps += directories
        if any(isinstance(step, SendDirectory) for step in directories):
            steps.append(RunTask(desired.first, "", tasks.StartAutopilot()))
    return Plan(tuple(steps), apps.skipped, apps.is_complete)


def check_count(deployed: int, states: Iterable[State]) -> None:
    """Raise :class:`UserError` if another checkout has sent a cloud-config or a recipe."""
    if any(state.deployed > deployed for state in states):
        raise UserError(
            "somebody has deployed changes that this directory lacks",
            hint="get them with git; to overwrite them, run `proa deploy --allow outdated`",
            kind=ErrorKind.WRONG_STATE,
        )


def configure(desired: Desired, name: str, state: State) -> Iterator[MachineStep]:
    """Yield the step that gives a machine its settings, unless it has them."""
    if state.settings != desired.settings[name]:
        yield SendSettings(name, desired.settings[name], replaces=state.settings)


def _cloud_config(desired: Desired, name: str, state: State) -> Iterator[Step]:
    if state.cloud_config != hashlib.sha256(desired.cloud_config).hexdigest():
        yield SendCloudConfig(name, desired.cloud_config, replaces=state.cloud_config)


def update_server(desired: Desired, first: State) -> Iterator[MachineStep]:
    """Yield the steps that give the first machine its directories, and start its server."""
    check_version(desired.proa_version, first.server.proa_version)
    for directory, what in _DIRECTORIES.items():
        present = first.server.marks.get(directory, "")
        if desired.marks.get(directory, present) != present:
            yield SendDirectory(desired.first, what, directory, replaces=present)
    yield RunTask(desired.first, "", tasks.StartServer())


def check_version(own: str, fleets: str) -> None:
    """Raise :class:`UserError` if this computer would give the autopilot an older Proa."""

    def numbers(version: str) -> list[int]:
        return [int(number) for number in re.findall("[0-9]+", version)[:3]]

    if numbers(fleets) > numbers(own):
        message = f"the fleet uses Proa {printable(fleets)}, but this computer has {own}"
        raise UserError(message, hint="upgrade Proa on this computer")
