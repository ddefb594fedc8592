"""The work of the control plane whose etcd leads: one round reconciles the whole cluster."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections.abc import Sequence
from dataclasses import asdict, replace

from proa.machine.cluster import members
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.cluster.machines import Absences
from proa.machine.kubernetes import (
    addons,
    api,
    decide,
    invitations,
    kubeadm,
    model,
    settings,
    store,
)
from proa.machine.kubernetes.api import Api, ApiError
from proa.machine.kubernetes.decide import ControlPlane, NodeState
from proa.machine.kubernetes.invitations import Invitation, Request
from proa.machine.kubernetes.model import Node, Overview
from proa.machine.kubernetes.store import Record
from proa.machine.system.machine import System
from proa.wire.join import Answer


class Leader:
    """Exists while this node leads, so that absences count only while it has watched them."""

    def __init__(self, system: System) -> None:
        self._system = system
        self._version = model.installed_minor(system)
        self._absent_planes = Absences()
        self._absent_nodes = Absences()
        self._published: Overview | None = None
        self._dns_planes: set[str] = set()
        """The control planes that took pods when CoreDNS was last spread."""

    async def reconcile(self, node: Node, joined: Answer, own: Etcd, shared: Etcd) -> bool:
        """Do one round, and return whether more work is expected soon.

        ``own`` is the etcd of Kubernetes, and ``shared`` that of the cluster.
        """
        record = await self._record(node, joined, own)
        planes = await self._planes(own)
        failure: EtcdError | None = None
        is_busy = False
        try:
            is_busy = await self._change_planes(node, record, planes, own, shared)
        except EtcdError as error:  # the nodes do not need the cluster's etcd
            failure = error
        record = await store.load(own) or record
        admin = Api.as_admin(self._system, node)
        try:
            nodes = [decide.node_state(item) for item in admin.items(api.NODES)]
        except ApiError:
            if record.addons:
                raise
            return True  # the first API server is still starting
        self._publish(admin, overview_of(node, record, planes, nodes))
        _label(admin, nodes, planes)
        await self._install_addons(node, record, planes, nodes, own)
        self._spread_dns(admin, nodes)
        if failure:
            raise failure
        await self._forget_lost_nodes(admin, nodes, shared)
        return is_busy or not all(state.is_ready for state in nodes)

    async def _record(self, node: Node, joined: Answer, own: Etcd) -> Record:
        """Return the record. After a return to a snapshot, it may lack later control planes."""
        record = await store.load(own)
        signers = {joined.name, *model.load_overview(self._system).signers}
        if record is None:
            record = Record(node.size, self._version, signers=tuple(sorted(signers)))
            await store.create(own, record)
        elif not signers <= {*record.signers}:
            record = replace(record, signers=tuple(sorted({*signers, *record.signers})))
            await store.change(own, signers=record.signers)
        return record

    async def _planes(self, own: Etcd) -> list[ControlPlane]:
        etcd_members = await members.listed(own)
        up = await store.answering(own, etcd_members)
        now = self._system.monotonic()
        absent = self._absent_planes.update({member.id for member in etcd_members} - up, now)
        return [
            ControlPlane(
                id=member.id,
                name=member.name,
                address=store.address_of(member),
                is_learner=member.learner,
                absent=max(absent[member.id], 0.001) if member.id in absent else 0,
            )
            for member in etcd_members
        ]

    async def _change_planes(
        self, node: Node, record: Record, planes: Sequence[ControlPlane], own: Etcd, shared: Etcd
    ) -> bool:
        """Answer requests, and take one step towards enough control planes."""
        learner = _learner(planes)
        if learner and not learner.absent:
            with contextlib.suppress(EtcdError):  # it is still copying the data
                await members.promote(own, learner.id)
        addresses = await store.voters(shared)
        await invitations.prevent_bootstrap(shared)
        requests = await invitations.unanswered(self._system, shared)
        for request in requests:
            if not request.has_joined:
                await self._invite(request, node, record, (), shared)
        candidates = {
            request.address: request
            for request in requests
            if request.has_joined and addresses.get(request.address) == request.machine
            if request.version == self._version
        }
        if lost := decide.to_remove(planes, addresses):
            print(f"removing the lost control plane {lost.name or lost.address}", flush=True)
            await members.remove(own, lost.id)
            return True
        if address := decide.to_add(planes, candidates, record.size):
            # etcd refuses this for some seconds after the last change.
            with contextlib.suppress(EtcdError):
                await members.add(own, settings.etcd_peer_url(address))
                planes = await self._planes(own)
                learner = _learner(planes)
        if learner and not learner.name and learner.address in candidates:
            request = candidates[learner.address]
            record = replace(record, signers=tuple(sorted({*record.signers, request.machine})))
            await store.change(own, signers=record.signers)
            await self._invite(request, node, record, planes, shared)
        return len(planes) < record.size or learner is not None

    async def _invite(
        self,
        request: Request,
        own: Node,
        record: Record,
        planes: Sequence[ControlPlane],
        shared: Etcd,
    ) -> None:
        """Invite a machine: as a worker, or as the newest of these control planes."""
        system = self._system
        name = model.node_name(request.machine)
        node = Node(name, request.address, own.networks, record.size)
        kubelet = ""
        if learner := _learner(planes):
            peers = {plane.name or name: plane.address for plane in planes}
            node = replace(node, etcd_peers=peers, etcd_data=learner.id)
        else:
            kubelet = kubeadm.client_certificate(system, own, f"system:node:{name}", "system:nodes")
        names = kubeadm.AUTHORITIES if planes else ("ca.crt",)
        invitation = Invitation(
            nonce=request.nonce,
            version=self._version,
            node=node,
            overview=replace(self._published or Overview(), signers=record.signers),
            keys={file: system.path(f"{model.PKI}/{file}").read_text() for file in names},
            kubelet=kubelet,
        )
        await invitations.send(system, shared, request, invitation)
        print(f"invited {name} as a {'control plane' if planes else 'worker'}", flush=True)

    def _publish(self, admin: Api, overview: Overview) -> None:
        stored = admin.find(f"{api.CONFIG_MAPS}/{api.OVERVIEW}")
        data = {"overview": json.dumps(asdict(overview), sort_keys=True)}
        if stored is None or stored.get("data") != data:
            metadata = {"name": api.OVERVIEW}
            document = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
            admin.apply(api.CONFIG_MAPS, document)
        self._published = overview

    async def _install_addons(
        self,
        node: Node,
        record: Record,
        planes: Sequence[ControlPlane],
        nodes: Sequence[NodeState],
        own: Etcd,
    ) -> None:
        """Install or update kube-proxy and CoreDNS. They must not be newer than an API server."""
        version = model.installed_version(self._system)
        names = {plane.name for plane in planes}
        if any(state.version != version for state in nodes if state.name in names):
            return
        configuration = kubeadm.documents(self._system, node)
        cluster = configuration["ClusterConfiguration"]
        inputs = [cluster.get(key) for key in ("imageRepository", "dns", "proxy", "networking")]
        inputs += [version, configuration["KubeProxyConfiguration"], addons.OBJECTS]
        inputs.append(settings.wanted_addons(configuration))
        fingerprint = hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()
        if fingerprint != record.addons:
            addons.install(self._system, node, configuration)
            await store.change(own, addons=fingerprint)
            print(f"installed the add-ons of {version}", flush=True)

    def _spread_dns(self, admin: Api, nodes: Sequence[NodeState]) -> None:
        """Do not leave CoreDNS on the nodes that were Ready first. The scheduler moves no pod.

        It is tried once for each change of the control planes: the owner may have pinned the pods.
        """
        planes = decide.open_control_planes(nodes)
        if planes == self._dns_planes:
            return
        with contextlib.suppress(ApiError):  # its budget refuses while another pod is not ready
            pods = admin.items(api.DNS_PODS)
            if not pods or not all("nodeName" in pod["spec"] for pod in pods):
                return  # the scheduler has not decided yet
            if misplaced := decide.dns_pod_to_move(pods, nodes):
                admin.evict(misplaced, dry_run=False)
                print(f"moving {api.name_of(misplaced)} to a free control plane", flush=True)
            self._dns_planes = planes

    async def _forget_lost_nodes(
        self, admin: Api, nodes: Sequence[NodeState], shared: Etcd
    ) -> None:
        not_ready = (state.name for state in nodes if not state.is_ready)
        absent = self._absent_nodes.update(not_ready, self._system.monotonic())
        if absent:
            entries, _ = await shared.entries(members.KNOWN)
            known_names = {model.node_name(key.removeprefix(members.KNOWN)) for key in entries}
            for name in decide.to_forget(absent, known_names):
                print(f"deleting the lost node {name}", flush=True)
                admin.delete(f"{api.NODES}/{name}")


def _learner(planes: Sequence[ControlPlane]) -> ControlPlane | None:
    return next((plane for plane in planes if plane.is_learner), None)


def overview_of(
    node: Node, record: Record, planes: Sequence[ControlPlane], nodes: Sequence[NodeState]
) -> Overview:
    routable = decide.routable(nodes, node.networks)
    names = {plane.name for plane in planes}
    return Overview(
        version=record.version,
        upgrading=decide.next_to_upgrade(nodes, names, record.version),
        signers=record.signers,
        control_planes={plane.name: plane.address for plane in planes if not plane.is_learner},
        addresses={state.name: state.address for state in routable},
        subnets={state.name: state.subnet for state in routable},
    )


def _label(admin: Api, nodes: Sequence[NodeState], planes: Sequence[ControlPlane]) -> None:
    """Give control planes their label. A node may not set it itself."""
    names = {plane.name for plane in planes}
    for state in nodes:
        if state.is_labelled != (state.name in names):
            labels = {api.CONTROL_PLANE: None if state.is_labelled else ""}
            admin.patch(f"{api.NODES}/{state.name}", {"metadata": {"labels": labels}})
