"""A worker can read and write the cluster's etcd, but gets no other machine's keys from it."""

import asyncio
import json
from dataclasses import asdict, replace
from datetime import UTC, datetime

import pytest

from proa.machine.cluster import encryption, group, joining
from proa.machine.cluster.etcd import KeyValue
from proa.machine.kubernetes import agent, bootstrap, invitations, kubeadm, model, settings
from proa.machine.kubernetes.invitations import Invitation
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system import CONFIG_TRIAL, KUBERNETES_CONF
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System
from proa.machine.system.openssl import openssl
from proa.server.cluster import authority
from proa.wire.join import Answer

NOW = datetime.now(UTC)
OURS = authority.create("web", NOW)
OVERVIEW = Overview(signers=("leader",))
NODE = Node("new", "10.0.0.1", Networks("10.244.0.0/16", "10.96.0.0/16", "vxlan"), 3)
MEMBERS = {"a": "10.0.0.11", "b": "10.0.0.12", "c": "10.0.0.13"}
INVITATION = Invitation("nonce", "1.34", NODE, OVERVIEW, {"ca.key": "swordfish"}, "")


class Keys(dict):
    """The keys of etcd."""

    async def get(self, key):
        return KeyValue(self[key], 1, 1) if key in self else None

    async def entries(self, prefix):
        return {key: KeyValue(self[key], 1, 1) for key in self if key.startswith(prefix)}, 1

    async def put(self, key, value):
        self[key] = value

    async def delete(self, key, _changed=0):
        self.pop(key, None)

    async def create(self, key, value, *, along_with):
        is_new = key not in self
        if is_new:
            self.update({key: value, **along_with})
        return is_new

    async def call(self, _path, _body, **_options):
        urls = {name: [f"https://{address}:2380"] for name, address in MEMBERS.items()}
        return {"members": [{"ID": name, "name": name, "peerURLs": urls[name]} for name in urls]}

    def ask(self, system, name="new", nonce="nonce", has_joined=True):
        return asyncio.run(invitations.ask(system, self, name, nonce, has_joined=has_joined))

    def bootstrap(self, system, waited=0):
        asyncio.run(bootstrap.step(system, joining.joined(system), self, waited))

    def requests(self, system):
        return asyncio.run(invitations.unanswered(system, self))

    def answer(self, system):
        (request,) = self.requests(system)
        asyncio.run(invitations.send(system, self, request, INVITATION))


def machine(root, name, signer=OURS, overview=OVERVIEW):
    system = System(root / name, run=lambda *_: Completed(0, "v1.34.3"))
    key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    public = openssl("pkey", "-pubout", stdin=key).decode()
    address = MEMBERS.get(name, "10.0.0.1")
    certificate = authority.issue(signer, public, name, address, NOW)
    answer = Answer("web", name, address, 3, 0, certificate, OURS.certificate)
    files = {
        "key.pem": key.decode(),
        "cert.pem": certificate,
        "ca.pem": OURS.certificate,
        "joined.json": json.dumps(asdict(answer)),
    }
    for file, text in files.items():
        model.write(system, f"/var/lib/proa/cluster/{file}", text)
    model.write(system, KUBERNETES_CONF, "PODS=10.244.0.0/16\nSERVICES=10.96.0.0/16\nNETWORK=vxlan")
    model.save_overview(system, overview)
    return system


def test_only_the_machine_that_has_asked_can_read_its_invitation(tmp_path):
    leader, new, worker = (machine(tmp_path, name) for name in ("leader", "new", "worker"))
    keys = Keys()
    assert keys.ask(new) is None
    keys.answer(leader)
    assert keys.requests(leader) == []
    assert keys.ask(new).keys == INVITATION.keys
    with pytest.raises(MachineError):
        encryption.unseal(worker, keys["/proa/kubernetes/invitations/new"])
    assert keys.ask(new, nonce="of a later request") is None


def test_a_request_needs_a_certificate_of_the_cluster_with_that_name(tmp_path):
    keys = Keys()
    keys.ask(machine(tmp_path, "worker"))
    keys.ask(machine(tmp_path, "stranger", authority.create("web", NOW)), "stranger")
    keys["/proa/kubernetes/requests/other"] = "?"
    assert keys.requests(machine(tmp_path, "leader")) == []
    assert keys == {}


def test_what_a_worker_signs_does_not_count(tmp_path):
    leader, new, worker = (machine(tmp_path, name) for name in ("leader", "new", "worker"))
    with pytest.raises(MachineError, match="only a control plane can do this"):
        joining.sign(worker, {})
    worker.path(KUBERNETES_CONF).unlink()
    with pytest.raises(MachineError, match="not signed by a control plane"):
        joining.verify(leader, joining.sign(worker, {"runcmd": []}))
    keys = Keys()
    keys.ask(new)
    keys.answer(worker)
    assert keys.ask(new) is None


def test_a_version_from_before_kubernetes_can_be_read_but_not_applied(tmp_path):
    leader, worker = (machine(tmp_path, name) for name in ("leader", "worker"))
    worker.path(KUBERNETES_CONF).unlink()
    version = group.Version("web", 1, "#cloud-config\n", "core@worker", "", 1)
    signed = group.signed(worker, version)
    assert group.opened(leader, "web", 1, signed, any_signer=True) == version
    with pytest.raises(MachineError, match="not pushed on a control plane"):
        group.opened(leader, "web", 1, signed)


@pytest.fixture
def new(tmp_path, monkeypatch):
    """Three members and a client, before there is a cluster."""
    monkeypatch.setattr(
        kubeadm, "create_authorities", lambda system, _node: {"ca.key": system.root.name}
    )
    return {name: machine(tmp_path, name, overview=Overview()) for name in (*MEMBERS, "client")}


def test_no_machine_joins_while_its_setting_can_be_taken_back(new):
    system = new["client"]
    keys = Keys()

    def has_asked():
        asyncio.run(agent._Agent(system)._join(joining.joined(system), keys))
        return bool(keys)

    model.write(system, CONFIG_TRIAL, "{}")
    assert not has_asked()
    system.path(CONFIG_TRIAL).unlink()
    system.path(KUBERNETES_CONF).replace(system.path("/undone"))
    assert not has_asked()
    system.path("/undone").replace(system.path(KUBERNETES_CONF))
    assert has_asked()


@pytest.mark.parametrize("key", ["pods", "services"])
def test_no_cluster_is_founded_with_a_network_that_has_its_machines(new, key):
    keys = Keys()
    keys.ask(new["a"], "a", has_joined=False)
    with new["a"].path(KUBERNETES_CONF).open("a") as file:
        file.write(f"\n{key.upper()}=10.0.0.0/16")
    with pytest.raises(MachineError, match=f"is in the cluster's network for {key}"):
        keys.bootstrap(new["a"], waited=bootstrap.TIMEOUT + 1)
    assert invitations.FOUNDER not in keys


def test_no_machine_joins_such_a_cluster_whatever_its_own_settings_are(tmp_path):
    system = machine(tmp_path, "new")
    keys = Keys()
    joiner = agent._Agent(system)
    asyncio.run(joiner._join(joining.joined(system), keys))
    leader = machine(tmp_path, "leader")
    (request,) = keys.requests(leader)
    node = replace(NODE, networks=replace(NODE.networks, pods="10.0.0.0/16"))
    invitation = replace(INVITATION, nonce=request.nonce, node=node)
    asyncio.run(invitations.send(leader, keys, request, invitation))
    with pytest.raises(MachineError, match="is in the cluster's network for pods"):
        asyncio.run(joiner._join(joining.joined(system), keys))
    assert model.load_node(system) is None


def test_all_members_become_control_planes_at_once(new):
    keys = Keys()
    for name, system in new.items():
        keys.bootstrap(new["a"])
        assert keys.ask(system, name, has_joined=False) is None
    assert keys.ask(new["client"], "client", has_joined=False) is None
    for name in MEMBERS:
        invitation = keys.ask(new[name], name, nonce="after a restart", has_joined=False)
        assert invitation.keys == {"ca.key": "a"}
        assert invitation.overview.signers == ("a", "b", "c")
        etcd = settings.documents(invitation.node, "v1.34.3", ())["ClusterConfiguration"]["etcd"]
        options = {entry["name"]: entry["value"] for entry in etcd["local"]["extraArgs"]}
        assert options["initial-cluster-state"] == "new"
        assert options["initial-cluster"].count("https://") == 3
        assert options["listen-peer-urls"] == f"https://{MEMBERS[name]}:2480"
    assert keys.ask(new["b"], "b", nonce="as a worker", has_joined=True) is None


def test_a_member_that_waits_in_vain_begins_alone_and_no_other_does(new):
    keys = Keys()
    for name in "bc":
        keys.ask(new[name], name, has_joined=False)
    keys.bootstrap(new["b"], waited=bootstrap.TIMEOUT - 1)
    assert invitations.FOUNDER not in keys
    for name in "bc":
        keys.bootstrap(new[name], waited=bootstrap.TIMEOUT + 1)
    assert keys.ask(new["b"], "b", has_joined=False).node.etcd_peers == {"b": MEMBERS["b"]}
    assert keys.ask(new["c"], "c", has_joined=False) is None
