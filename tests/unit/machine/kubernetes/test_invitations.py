"""A worker can read and write the cluster's etcd, but gets no other machine's keys from it."""

import asyncio
import json
from dataclasses import asdict
from datetime import UTC, datetime

import pytest

from proa.machine.cluster import encryption, joining
from proa.machine.cluster.etcd import KeyValue
from proa.machine.kubernetes import invitations, model
from proa.machine.kubernetes.invitations import Invitation
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system import KUBERNETES_CONF
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System
from proa.machine.system.openssl import openssl
from proa.server.cluster import authority
from proa.wire.join import Answer

NOW = datetime.now(UTC)
OURS = authority.create("web", NOW)
OVERVIEW = Overview(signers=("leader",))
NODE = Node("new", "10.0.0.1", Networks("10.244.0.0/16", "10.96.0.0/16", "vxlan"), 3)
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

    def ask(self, system, name="new", nonce="nonce"):
        return asyncio.run(invitations.ask(system, self, name, nonce, has_joined=True))

    def requests(self, system):
        return asyncio.run(invitations.unanswered(system, self))

    def answer(self, system):
        (request,) = self.requests(system)
        asyncio.run(invitations.send(system, self, request, INVITATION))


def machine(root, name, signer=OURS):
    system = System(root / name, run=lambda *_: Completed(0, "v1.34.3"))
    key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    public = openssl("pkey", "-pubout", stdin=key).decode()
    certificate = authority.issue(signer, public, name, "10.0.0.1", NOW)
    answer = Answer("web", name, "10.0.0.1", 3, 0, certificate, OURS.certificate)
    files = {
        "key.pem": key.decode(),
        "cert.pem": certificate,
        "ca.pem": OURS.certificate,
        "joined.json": json.dumps(asdict(answer)),
    }
    for file, text in files.items():
        model.write(system, f"/var/lib/proa/cluster/{file}", text)
    model.write(system, KUBERNETES_CONF, "")
    model.save_overview(system, OVERVIEW)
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
