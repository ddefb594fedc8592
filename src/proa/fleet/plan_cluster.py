"""Decide which machines join or leave the fleet's cluster, and how many members it has.

A machine is removed only if the update server or the fleet's map says so. That it is missing from
the directory proves nothing, because the checkout may be outdated.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

from proa.fleet import maps, plan_network
from proa.fleet.model import (
    ChangeCluster,
    ClusterPlan,
    ClusterStep,
    DeleteCluster,
    Desired,
    JoinCluster,
    LeaveCluster,
    Registration,
)
from proa.install.preflight import MIB_PER_GB
from proa.wire import tasks
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import ClusterState, State

MEMBERS = 3
"""A smaller fleet has one: two would be less reliable. They are Kubernetes' control planes."""


def preflight_errors(memory: int, position: int) -> Iterator[str]:
    """Yield why so many bytes are too few for Kubernetes. The first machine has the position 0."""
    memory_mib = memory >> 20
    if position == 0 and memory_mib < 4 * MIB_PER_GB:
        yield f"it has {memory_mib} MiB of memory; to build and run Kubernetes, it needs 4 GB"
    elif position < MEMBERS and memory_mib < 2 * MIB_PER_GB:
        yield f"it has {memory_mib} MiB of memory; a control plane of Kubernetes needs 2 GB"


def check(desired: Desired, states: Mapping[str, State], unreachable: Mapping[str, str]) -> None:
    """Raise :class:`UserError` if the recipe drops a node's version, or Kubernetes cannot start."""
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
    if not desired.kubernetes or not first or first.cluster.kubernetes or first.cluster.is_owners:
        return
    positions = {name: position for position, name in enumerate(list(desired.settings)[:MEMBERS])}
    members = {name: 1 for name, state in states.items() if state.cluster.is_member}
    for name, position in (members | positions).items():
        if name in unreachable:  # the others would wait for it, and not reboot meanwhile
            message = f"Kubernetes cannot start without {name}: {unreachable[name]}"
            hint = f"start it, or run `proa machines remove {name}`"
            raise UserError(message, hint=hint, kind=ErrorKind.UNREACHABLE)
        if problem := next(preflight_errors(states[name].memory, position), ""):
            hint = "give it more memory, or remove `kubernetes` from the recipe"
            raise UserError(f"{name} cannot run Kubernetes: {problem}", hint=hint)


def is_relevant(desired: Desired, states: Mapping[str, State]) -> bool:
    """Return whether the fleet has or needs a cluster that Proa manages."""
    first = states.get(desired.first)
    if first is None or first.cluster.is_owners:  # no machine can join without it
        return False
    return len(desired.settings) > 1 or bool(desired.kubernetes) or first.cluster.is_configured


def make(desired: Desired, states: Mapping[str, State], server: Registration) -> ClusterPlan:
    """Return the steps for the machines that have a state. :func:`is_relevant` must be true."""
    cluster = _Cluster(desired, states, server)
    if cluster.is_lost or cluster.is_needless:
        anew = _Cluster(desired, states, Registration())
        return ClusterPlan((DeleteCluster(desired.first), *anew.leaving(), *anew.joining()))
    if cluster.inside and not cluster.coordinator:
        return ClusterPlan(tuple(cluster.joining(only_inside=True)), cluster.quorum_warning)
    return ClusterPlan((*cluster.removing(), *cluster.leaving(), *cluster.joining()))


@dataclass(frozen=True)
class _Cluster:
    """The fleet's cluster, as the machines that answer and the update server see it."""

    desired: Desired
    states: Mapping[str, State]
    server: Registration

    # --- What there is ---

    @cached_property
    def machines(self) -> dict[str, ClusterState]:
        """Those that answer and belong into the cluster, the first one first."""
        known = maps.merged(self.states.values())
        return {
            name: state.cluster
            for name in self.desired.settings
            if (state := self.states.get(name)) and not state.cluster.is_owners
            if not plan_network.is_expelled(known, name, state.network)
        }

    @cached_property
    def inside(self) -> dict[str, ClusterState]:
        """Those that have joined the cluster that the server knows."""
        return {
            name: machine
            for name, machine in self.machines.items()
            if machine.is_configured and machine.name and not self._is_foreign(machine)
        }

    def _is_foreign(self, machine: ClusterState) -> bool:
        """Return whether a machine is in an earlier cluster, or in one that a backup lacks."""
        is_known = self.server.has_cluster and self.server.authority in ("", machine.authority)
        return bool(machine.authority) and not is_known

    @property
    def members(self) -> set[str]:
        """Their names in the cluster. A member with a quorum knows best, and the server least."""
        views = [machine for machine in self.inside.values() if machine.size]
        views = views or list(self.inside.values())
        registered = {machine.name for machine in self.server.machines if machine.member}
        return {name for view in views for name in view.members} or registered

    @cached_property
    def gone(self) -> set[str]:
        """The names in the cluster of machines that were removed, or have a new name."""
        started_again = {
            state.machine_id
            for state in self.states.values()
            if state.cluster.name or not state.cluster.is_configured
        }
        peers = maps.merged(self.states.values()).machines
        is_gone = {name: peer.is_removed for name, peer in peers.items()} | {
            machine.name: machine.expelled or machine.machine_id in started_again
            for machine in self.server.machines
        }
        present = {machine.name for machine in self.inside.values()}
        return {name for name in is_gone if is_gone[name]} - present

    @property
    def has_kubernetes(self) -> bool:
        return any(machine.is_node for machine in self.machines.values())

    @property
    def coordinator(self) -> str:
        """The member that changes the cluster: one with a quorum, or the last one that is left."""
        for name, machine in self.inside.items():
            if machine.size:
                return name
        for name, machine in self.inside.items():
            is_last = machine.is_member and self.members - self.gone == {machine.name}
            if is_last and self.members & self.gone and not self.has_kubernetes:
                return name
        return ""

    @property
    def is_lost(self) -> bool:
        """Whether no member can return. A new first machine does not wait for the only one."""
        has_member = any(machine.is_member for machine in self.inside.values())
        if has_member or not self.members or self.has_kubernetes:
            return False
        first = self.desired.first
        is_first_new = self.desired.settings[first].generation > 1 and first not in self.inside
        # The server's backup may be from before the cluster had three members.
        may_have_grown = not self.inside and len(self.desired.settings) > MEMBERS
        has_replaced_member = is_first_new and len(self.members) == 1 and not may_have_grown
        return has_replaced_member or self.members <= self.gone

    @property
    def is_needless(self) -> bool:
        """Whether one machine is left, and nothing of the owner's depends on the cluster."""
        if len(self.desired.settings) > 1 or self.desired.kubernetes:
            return False
        last = self.inside.get(self.desired.first)
        if last is None or not last.size or last.kubernetes:
            return False
        return not last.is_used and {*last.machines} - self.gone == {last.name}

    @property
    def quorum_warning(self) -> str:
        silent = self.members - self.gone - {machine.name for machine in self.inside.values()}
        if silent:
            advice = f"start {', '.join(sorted(silent))}, or remove it with `proa machines remove`"
        else:
            advice = f"see `proa ssh {self.desired.first} proactl cluster status`"
        return f"warning: the cluster has no quorum, so no machine joins it or reboots\n  {advice}"

    # --- Steps ---

    def removing(self) -> Iterator[ClusterStep]:
        """Yield the steps that remove machines, and leave a small fleet with one member."""
        if not (name := self.coordinator):
            return
        view = self.inside[name]
        known = {*view.machines, *self.members}
        for gone in sorted(known & self.gone):
            task = tasks.RemoveFromCluster(gone, restores=not view.size)
            yield ChangeCluster(name, f"the removal of {gone} from the cluster", task)
        is_small = max(len(self.desired.settings), len(known - self.gone)) < MEMBERS
        # A control plane of Kubernetes cannot become a worker again.
        if is_small and (view.size != 1 or len(self.members) > 1) and not self.has_kubernetes:
            yield ChangeCluster(name, "the setting for one member", tasks.ResizeCluster(1))

    def leaving(self) -> Iterator[ClusterStep]:
        """Yield the step for the last machine, if its cluster no longer exists."""
        if len(self.desired.settings) == 1 and not self.desired.kubernetes:
            yield from map(LeaveCluster, filter(self._must_leave, self.machines))

    def _must_leave(self, name: str) -> bool:
        return self._is_foreign(self.machines[name]) and not self.machines[name].is_node

    def joining(self, *, only_inside: bool = False) -> Iterator[ClusterStep]:
        """Yield the steps that let machines join, and that add members."""
        desired = self.desired
        inside = self.inside
        if len(self.machines) < 2 and not (desired.kubernetes or inside):
            return
        # Those inside come first, because they tell a restored server who the members are.
        candidates = sorted(inside if only_inside else self.machines, key=lambda n: n not in inside)
        names = [name for name in candidates if self._must_join(name)]
        starts_with_three = bool(desired.kubernetes) and not self.members and len(names) >= MEMBERS
        is_private = self.server.is_private if self.server.machines else not desired.kubernetes
        for position, name in enumerate(names, start=1):
            yield JoinCluster(
                machine=name,
                leaves=self._must_leave(name),
                is_private=is_private,
                size=MEMBERS if starts_with_three else 1,
                kubernetes=min(desired.kubernetes, default=""),
                replaces_version=_waits_for_other_version(desired, self.machines[name]),
                waits=not (only_inside or (starts_with_three and position < MEMBERS)),
            )
        if not (only_inside or starts_with_three):
            yield from self._growing({*inside, *names})

    def _must_join(self, name: str) -> bool:
        """Return whether a machine has to join, or to learn another server or another version."""
        machine = self.machines[name]
        return (
            name not in self.inside
            or machine.token not in self.server.tokens
            or machine.joined_through != self.desired.settings[name].server_url
            or bool(self.desired.kubernetes and not machine.kubernetes)
            or _waits_for_other_version(self.desired, machine)
        )

    def _growing(self, joined: Collection[str]) -> Iterator[ClusterStep]:
        if len(joined) < MEMBERS:
            return
        task = tasks.ResizeCluster(MEMBERS)
        first = self.desired.first
        if self.desired.kubernetes:
            if self.states[first].cluster.control_planes == 1:
                yield ChangeCluster(first, "the setting for three control planes", task)
        elif not self.coordinator or self.inside[self.coordinator].size < MEMBERS:
            yield ChangeCluster(self.coordinator or first, "the setting for three members", task)


def _waits_for_other_version(desired: Desired, cluster: ClusterState) -> bool:
    is_dropped = bool(desired.kubernetes) and _has_dropped_version(desired, cluster)
    return is_dropped and not cluster.is_node


def _has_dropped_version(desired: Desired, cluster: ClusterState) -> bool:
    return cluster.kubernetes not in ("", *desired.kubernetes)
