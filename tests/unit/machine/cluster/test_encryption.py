"""Only the machines of a cluster can read the configuration of a group."""

import asyncio
import base64
import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from proa.machine.cluster import encryption, group, pushing, rollout
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.tasks import sharing
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.system.openssl import openssl
from proa.server.cluster import authority

NOW = datetime.now(UTC)
OURS = authority.create("web", NOW)
SECRET = group.Version("web", 1, "#cloud-config\npassword: swordfish\n", "core@web-1", "", 1)
OLD, NEW = (KeyValue(json.dumps({"group": "web", **more}), 1, 1) for more in ({}, {"format": 2}))


class Keys(dict):
    """The keys of etcd."""

    async def entries(self, prefix):
        return {key: KeyValue(value, 1, 1) for key, value in self.items()}, 1

    async def replace(self, key, value, changed):
        if (key in self) != bool(changed):
            return False
        self[key] = value
        return True

    async def move(self, old, changed, new, value):
        del self[old]
        self[new] = value

    @property
    def group(self):
        return asyncio.run(group.load(self, "web"))

    def push(self, system, version, readers):
        asyncio.run(pushing.store(system, self, self.group, version, readers))

    def read(self, system, number):
        return group.opened(system, "web", number, self.group.versions[number])


def join(root, signer=OURS):
    """Return a machine with a new certificate. It keeps its key."""
    directory = root / "var/lib/proa/cluster"
    if not directory.exists():
        directory.mkdir(parents=True)
        key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
        (directory / "key.pem").write_bytes(key)
    public = openssl("pkey", "-pubout", "-in", str(directory / "key.pem")).decode()
    (directory / "ca.pem").write_text(OURS.certificate)
    (directory / "cert.pem").write_text(authority.issue(signer, public, "a", "10.0.0.1", NOW))
    return System(root=root)


def reader(system):
    return encryption.own_reader(system, ready=True)


def test_an_encrypted_push_also_hides_earlier_versions(tmp_path):
    keys, first, second = Keys(), join(tmp_path / "1"), join(tmp_path / "2")
    keys.push(first, SECRET, None)
    keys.push(first, replace(SECRET, number=2), [reader(second)])
    assert sorted(keys) == [f"/proa/groups/web/encrypted/{number}" for number in (1, 2)]
    for value in keys.values():
        assert b"swordfish" not in base64.b64decode(json.loads(value)["data"])
    renewed = join(tmp_path / "2")
    assert keys.read(first, 1) == keys.read(renewed, 1) == SECRET


def test_a_machine_that_joins_later_gets_the_versions_from_a_member(tmp_path):
    keys, member, late = Keys(), join(tmp_path / "1"), join(tmp_path / "2")
    keys.push(member, SECRET, [])
    keys["/proa/groups/web/encrypted/7"] = json.dumps({"for": [reader(member).key], "data": "?"})
    with pytest.raises(MachineError, match="not encrypted for this machine yet"):
        keys.read(late, 1)
    asyncio.run(sharing.share(member, keys, [reader(late)]))
    assert keys.read(late, 1) == keys.read(member, 1) == SECRET


@pytest.mark.parametrize("after_a_genuine_one", [False, True])
def test_a_certificate_of_another_authority_gets_nothing(tmp_path, after_a_genuine_one):
    member, stranger = join(tmp_path / "1"), join(tmp_path / "2", authority.create("web", NOW))
    before = reader(member).certificate if after_a_genuine_one else ""
    claimed = replace(reader(stranger), certificate=before + reader(stranger).certificate)
    stored = encryption.encrypt(member, "text", [claimed])
    assert encryption.decrypt(member, stored) == "text"
    with pytest.raises(MachineError):
        encryption.decrypt(stranger, stored)


def test_a_machine_is_ready_when_it_cannot_roll_back_to_an_older_release(tmp_path):
    system = join(tmp_path)
    (tmp_path / "usr/lib").mkdir(parents=True)
    for running, other, ready in (("1.9.0", "1.0.0", False), ("1.10.0", "1.9.0", True)):
        (tmp_path / "usr/lib/os-release").write_text(f"IMAGE_VERSION={running}\n")
        assert encryption.is_ready(system, [running, other]) == ready


def test_all_machines_must_be_ready_even_if_they_are_down():
    ready = encryption.Reader("key", "certificate", ready=True)
    known = {"a": ready, "b": replace(ready, ready=False), "c": None}
    assert encryption.not_ready(known, ["a", "d"]) == ["b", "c", "d"]


def test_a_cluster_that_has_encrypted_stores_secrets_in_plain_only_on_request(tmp_path):
    system = join(tmp_path)

    def warning(version, allowed=False):
        return pushing.without_encryption(system, version, ["web-4"], allowed=allowed)

    assert "every local user can read" in warning(SECRET)
    Keys().push(system, SECRET, [])
    with pytest.raises(MachineError, match="has secrets"):
        warning(SECRET)
    assert "web-4" in warning(SECRET, allowed=True)
    assert "web-4" in warning(replace(SECRET, document="#cloud-config\nhostname: a\n"))


def test_the_status_names_a_machine_that_cannot_decrypt(tmp_path):
    keys = Keys()
    keys.push(join(tmp_path), SECRET, [])
    assert list(rollout.progress(keys.group, {"web-1": NEW, "web-2": OLD}).blocked) == ["web-2"]


def test_a_push_says_what_machines_will_not_do():
    document = "#cloud-config\nruncmd: [a]\npower_state: {mode: reboot}\nntp: {servers: [a]}\n"
    version = replace(SECRET, document=document)
    (power,) = pushing.warnings(version, {"web-1": NEW})
    assert power.startswith("power_state is ignored")
    servers, script, _ = pushing.warnings(version, {"web-1": NEW, "web-2": OLD})
    assert "web-2 replaces" in servers and "web-2 skips script runcmd" in script
