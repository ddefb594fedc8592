"""Decide which machines join the fleet's Kubernetes, and how many control planes it has."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping

from proa.fleet.model import Desired, JoinKubernetes, MachineStep, RunTask
from proa.install.preflight import MIB_PER_GB
from proa.wire import tasks
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import ClusterState, State

CONTROL_PLANES = 3
"""A smaller fleet has one: two would be less reliable."""


def preflight_errors(memory: int, position: int) -> Iterator[str]:
    """Yield why so many bytes are too few for a machine. The first one has the position 0."""
    memory_mib = memory >> 20
    if position == 0 and memory_mib < 4 * MIB_PER_GB:
        yield f"it has {memory_mib} MiB of memory; to build and run Kubernetes, it needs 4 GB"
    elif position < CONTROL_PLANES and memory_mib < 2 * MIB_PER_GB:
        yield f"it has {memory_mib} MiB of memory; a control plane of Kubernetes needs 2 GB"


def check(desired: Desired, states: Mapping[str, State], unreachable: Mapping[str, str]) -> None:
    """Raise :class:`UserError` if the recipe drops a node's version, or a cluster cannot start."""
    for name, state in states.items():
        if state.cluster.is_node and _has_dropped_version(desired, state.cluster):
            version = state.cluster.kubernetes
            both = json.dumps(sorted({version, *desired.kubernetes}))
            raise UserError(
                f"{name} runs Kubernetes {version}, and would get no updates with this recipe",
                hint=f"write kubernetes = {both}; `proactl kubernetes upgrade` changes the version",
                kind=ErrorKind.WRONG_STATE,
            )
    first = states.get(desired.first)
    if not desired.kubernetes or first is None or first.cluster.is_configured:
        return
    for position, name in enumerate(list(desired.settings)[:CONTROL_PLANES]):
        if name in unreachable:  # the others would wait for it, and not reboot meanwhile
            message = f"Kubernetes cannot start without {name}: {unreachable[name]}"
            hint = f"start it, or run `proa machines remove {name}`"
            raise UserError(message, hint=hint, kind=ErrorKind.UNREACHABLE)
        if problem := next(preflight_errors(states[name].memory, position), ""):
            hint = "give it more memory, or remove `kubernetes` from the recipe"
            raise UserError(f"{name} cannot run Kubernetes: {problem}", hint=hint)


def steps(
    desired: Desired, states: Mapping[str, State], may_join: Collection[str]
) -> list[MachineStep]:
    """Return the steps that let machines join, the first one first, and add control planes."""
    first = states.get(desired.first)
    if not desired.kubernetes or first is None:  # no machine can join without it
        return []
    joining = [
        name for name in desired.settings if name in may_join and _must_join(desired, name, states)
    ]
    planned: list[MachineStep] = [
        JoinKubernetes(
            name, min(desired.kubernetes), _waits_for_other_version(desired, states[name].cluster)
        )
        for name in joining
    ]
    members = {*joining, *(name for name in states if states[name].cluster.joined_through)}
    if first.cluster.control_planes == 1 and len(members) >= CONTROL_PLANES:
        task = tasks.ResizeCluster(CONTROL_PLANES)
        planned.append(RunTask(desired.first, "the setting for three control planes", task))
    return planned


def _must_join(desired: Desired, name: str, states: Mapping[str, State]) -> bool:
    """Return whether a machine has to join, or to learn another server or another version."""
    cluster = states[name].cluster
    if not cluster.joined_through:
        return not cluster.is_configured  # the owner may have one
    has_moved = cluster.joined_through != desired.settings[name].server_url
    return has_moved or _waits_for_other_version(desired, cluster)


def _waits_for_other_version(desired: Desired, cluster: ClusterState) -> bool:
    return _has_dropped_version(desired, cluster) and not cluster.is_node


def _has_dropped_version(desired: Desired, cluster: ClusterState) -> bool:
    return cluster.kubernetes not in ("", *desired.kubernetes)
