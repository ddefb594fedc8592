"""The service that keeps a machine in Kubernetes, ``proa-kubernetes.service``."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
import gc
import secrets
from dataclasses import replace

from proa.machine.cluster import joining, members
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.cluster.node import Client, report
from proa.machine.kubernetes import (
    additions,
    api,
    backup,
    bootstrap,
    configure,
    invitations,
    model,
    network,
    standby,
    store,
)
from proa.machine.kubernetes.api import Api, ApiError
from proa.machine.kubernetes.invitations import Invitation
from proa.machine.kubernetes.leader import Leader
from proa.machine.kubernetes.model import Node, Overview
from proa.machine.kubernetes.recovery import Recovery
from proa.machine.system import CONFIG_TRIAL, etcd_settings, kubernetes
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.join import Answer

_SHORT_PAUSE = 1
_PAUSE = 5
_REPAIR_SECONDS = 300.0
"""After so long, the network is set up again, because other programs may have changed it."""


class _Outcome(enum.Enum):
    """What a turn expects of the next one."""

    CHANGED = enum.auto()
    """This node has another role now."""
    JOINING = enum.auto()
    BUSY = enum.auto()
    """More work is expected soon."""
    WATCHING = enum.auto()
    """Work may come that ``standby`` would not notice."""
    SETTLED = enum.auto()
    """There is no work until an input of ``standby`` changes, or a repair is due."""


async def run(system: System, *, is_resumed: bool) -> list[str]:
    """Take turns until no work is left. Return the command that waits for more."""
    gc.set_threshold(2000)  # Python's default; the launcher's suits programs that end soon
    agent = _Agent(system, is_resumed=is_resumed)
    while True:
        try:
            outcome = await agent.step()
            pause = _pause(system, outcome)
            if outcome is _Outcome.SETTLED:
                # Only a turn that begins after the fingerprint has seen everything in it.
                inputs = standby.read_inputs(system, model.require_node(system))
                if await agent.step() is _Outcome.SETTLED:
                    return standby.prepare(system, inputs, pause=pause, limit=_REPAIR_SECONDS)
        except (MachineError, EtcdError, OSError) as error:
            agent.report(str(error))
            pause = _SHORT_PAUSE
        await asyncio.sleep(pause)


def _pause(system: System, outcome: _Outcome) -> float:
    """Return the seconds until the next turn."""
    match outcome:
        case _Outcome.CHANGED:
            return 0
        case _Outcome.JOINING:
            return _SHORT_PAUSE / 2
        case _Outcome.BUSY:
            return _SHORT_PAUSE
    # The overview grows with the cluster.
    return max(_PAUSE, len(model.load_overview(system).addresses) / 20)


def _role(node: Node) -> str:
    return f"{'control plane' if node.is_control_plane else 'worker'} {node.name}"


class _Agent:
    def __init__(self, system: System, *, is_resumed: bool = False) -> None:
        self._system = system
        self._has_started_kubelet = is_resumed
        node = model.load_node(system) if is_resumed else None
        self._status = _role(node) if node else ""
        """What was reported last, also before a standby."""
        self._shared: Client | None = None
        self._nonce = ""
        """That of the open request for an invitation, or ""."""
        self._first_asked = float("inf")
        self._leader: Leader | None = None
        self._recovery: Recovery | None = None
        self._network: tuple[Node, Overview] | None = None
        self._checked = float("-inf")
        self._has_certificate = False

    def report(self, status: str) -> None:
        if status != self._status:
            report(status)
            self._status = status

    async def step(self) -> _Outcome:
        """Do what is due."""
        system = self._system
        joined = joining.joined(system)
        if joined is None:
            raise MachineError(Code.UNEXPECTED, "waiting for the cluster")
        if ":" in joined.address:
            message = "Kubernetes needs an IPv4 address; set it as proa.cluster.address"
            raise MachineError(Code.UNEXPECTED, message)
        shared = self._shared = self._shared or Client(system, joined)
        node = model.load_node(system) or await self._join(joined, shared)
        if node is None:
            return _Outcome.JOINING
        if not node.is_control_plane and node.address != joined.address:
            node = self._save(replace(node, address=joined.address))
        if configure.configure(system):
            members.systemctl(system, "restart", "kubelet.service")
        if system.monotonic() - self._checked > _REPAIR_SECONDS:
            self._repair()
        self._set_up_network(node, model.load_overview(system))
        if node.is_control_plane:
            is_busy = await self._reconcile_control_plane(node, joined, shared)
        else:
            is_busy = await self._reconcile_worker(node, joined, shared)
        if model.load_node(system) != node:
            return _Outcome.CHANGED
        overview = self._follow_overview(node)
        if is_busy or overview is None or node.name not in overview.addresses:
            return _Outcome.BUSY
        has_open_work = (
            self._leader is not None
            or self._nonce != ""
            or overview.upgrading == node.name
            or additions.load_record(system).rejected is not None  # the cause may pass
        )
        return _Outcome.WATCHING if has_open_work else _Outcome.SETTLED

    def _save(self, node: Node) -> Node:
        model.save_node(self._system, node)
        return node

    def _repair(self) -> None:
        """Check what rarely changes."""
        system = self._system
        if not self._has_started_kubelet:  # only once: the owner may have stopped it since
            members.systemctl(system, "start", "kubelet.service")
            self._has_started_kubelet = True
        self._has_certificate = configure.has_kubelet_certificate(system)
        self._network = None
        self._checked = system.monotonic()

    def _set_up_network(self, node: Node, overview: Overview) -> None:
        if (node, overview) != self._network:
            network.set_up(self._system, node, overview)
            self._network = (node, overview)

    # --- Joining ---

    async def _join(self, joined: Answer, shared: Etcd) -> Node | None:
        """Get an invitation. If there is no cluster yet, a member may found it."""
        system = self._system
        # Reverting a trial removes the setting, but cannot undo a join.
        if system.path(CONFIG_TRIAL).exists() or not kubernetes.is_enabled(system):
            self.report("waiting until the configuration is confirmed")
            return None
        if node := await self._ask(None, joined, shared):
            return node
        if etcd_settings.is_member(system) and await shared.get(invitations.FOUNDER) is None:
            self._first_asked = min(self._first_asked, system.monotonic())
            await bootstrap.step(system, joined, shared, system.monotonic() - self._first_asked)
        self.report("waiting for an invitation from a control plane")
        return None

    async def _ask(self, node: Node | None, joined: Answer, shared: Etcd) -> Node | None:
        """Ask for an invitation. Return the node if one has come."""
        self._nonce = self._nonce or secrets.token_hex(16)
        has_joined = node is not None and self._has_certificate
        invitation = await invitations.ask(
            self._system, shared, joined.name, self._nonce, has_joined=has_joined
        )
        if invitation is None:
            return None
        if node is None:
            network.check_address(invitation.node.networks, joined.address)
        if node is None and invitation.version != model.installed_minor(self._system):
            from proa.machine.kubernetes import upgrade  # large, and rarely needed

            upgrade.ensure_version(self._system, invitation.version)
            return None
        self._accept(invitation)
        await self._stop_asking(joined, shared)
        return invitation.node

    def _accept(self, invitation: Invitation) -> None:
        with configure.locked(self._system):
            if invitation.kubelet:
                configure.save_kubelet_certificate(self._system, invitation.kubelet)
            configure.save_keys(self._system, invitation.keys)
            model.save_overview(self._system, invitation.overview)
            self._save(invitation.node)
        self._has_certificate = True

    async def _stop_asking(self, joined: Answer, shared: Etcd) -> None:
        self._nonce = ""
        await invitations.withdraw(shared, joined.name)

    # --- Roles ---

    async def _reconcile_worker(self, node: Node, joined: Answer, shared: Etcd) -> bool:
        """Ask to become a control plane if this is a member. Return whether a request is open."""
        self._leader = None
        self._recovery = None
        with contextlib.suppress(EtcdError):  # a worker keeps working without the cluster's etcd
            if etcd_settings.is_member(self._system) or not self._has_certificate:
                await self._ask(node, joined, shared)
                return True
            if self._nonce:
                await self._stop_asking(joined, shared)
        return False

    async def _reconcile_control_plane(self, node: Node, joined: Answer, shared: Etcd) -> bool:
        """Lead if this node's etcd does. Return whether more work is expected soon."""
        system = self._system
        with store.connected(system, [node.address]) as own:
            try:
                status = await members.status(own.urls[0], own.context)
            except EtcdError:
                status = {}
            if status.get("leader", "0") == "0":
                self._leader = None
                self._recovery = self._recovery or Recovery(system)
                await self._recovery.step(node)
                return True
            self._recovery = None
            if node.is_alone:  # its next start must keep the members that join from now on
                self._save(replace(node, is_alone=False))
                return True
            is_leader = status["leader"] == status["header"]["member_id"]
            self._leader = (self._leader or Leader(system)) if is_leader else None
            try:
                leader = self._leader
                is_busy = leader is not None and await leader.reconcile(node, joined, own, shared)
                backup.save_daily(system, own, status)
                return is_busy
            except (MachineError, EtcdError) as error:  # this node must still follow the overview
                log(str(error))
                return False

    def _follow_overview(self, node: Node) -> Overview | None:
        """Get the overview and act on it. Return None if the API server does not answer."""
        system = self._system
        client = Api.as_node(system, node)
        try:
            stored = client.get(f"{api.CONFIG_MAPS}/{api.OVERVIEW}")
        except ApiError as error:
            self.report(f"waiting for {error}")
            return None
        overview = model.parse_overview(stored["data"]["overview"])
        previous = model.load_overview(system)
        model.save_overview(system, overview)
        self._set_up_network(node, overview)
        is_new_cluster = node.is_founder and not previous.version
        if is_new_cluster and not _has_announced_etcd(client, node):
            # kubelet has asked the API server too early, and would wait for up to 90 seconds.
            members.systemctl(system, "restart", "kubelet.service")
        if node.name in previous.addresses and node.name not in overview.addresses:
            # Its node was deleted, and kubelet registers it only when it starts.
            members.systemctl(system, "restart", "kubelet.service")
        if overview.upgrading == node.name:
            from proa.machine.kubernetes import upgrade  # large, and rarely needed

            upgrade.step(system, client, node, overview.version)
        self.report(_role(node))
        return overview


def _has_announced_etcd(client: Api, node: Node) -> bool:
    """Return whether the API server knows the pod that a control plane starts first."""
    return f"kube-system/etcd-{node.name}" in map(api.name_of, client.pods_on(node.name))


@functools.lru_cache(maxsize=1)  # skips a text that repeats the last one
def log(text: str) -> None:
    print(text, flush=True)
