"""A machine joins and leaves its fleet's cluster without losing data, or its updates."""

import itertools
import json
from dataclasses import replace

import pytest

from proa.machine.fleet import store
from proa.machine.system.machine import Completed, System
from proa.machine.tasks import cluster
from proa.machine.update import settings
from proa.wire.errors import UserError
from proa.wire.fleet_map import FleetMap, Peer
from proa.wire.tasks import JoinCluster

VENDOR_DATA = "/var/lib/proa/seed/vendor-data"
HOST_KEYS = {"ssh_keys": {"ed25519_private": "secret"}}
JOIN = JoinCluster(join="https://server/join/4f2c#secret", server_url="url", is_private=True)


def write(system, path, text):
    system.path(path).parent.mkdir(parents=True, exist_ok=True)
    system.path(path).write_text(text)


def document(system, path=VENDOR_DATA):
    return json.loads(system.text(path).partition("\n")[2])


@pytest.fixture
def system(tmp_path, monkeypatch):
    """A machine whose etcd never answers."""

    def run(command, _timeout):
        if command[:3] == ["proactl", "config", "apply"]:
            keys = document(system, command[3])["proa"]["cluster"].items()
            write(system, cluster.CLUSTER_CONF, "".join(f'{k.upper()}="{v}"\n' for k, v in keys))
        return Completed(0, "")

    system = System(tmp_path, run=run, sleep=lambda _: None, monotonic=itertools.count().__next__)
    write(system, VENDOR_DATA, f"#cloud-config\n{json.dumps(HOST_KEYS)}")
    write(system, "/etc/proa/fleet/update.conf", "MACHINE_ALIAS=web-2")
    system.run_dir.mkdir(parents=True)
    peers = {"web-2": Peer(address="198.19.0.2", public_key="")}
    monkeypatch.setattr(store, "read", lambda _: FleetMap(machines=peers))
    monkeypatch.setattr(cluster, "_overview", lambda _: None)
    monkeypatch.setattr(cluster, "_ETCD_PORTS", ())
    return system


def test_kubernetes_that_is_added_later_keeps_the_private_address(system):
    cluster.join(system, JOIN)
    write(system, "/var/lib/proa/cluster/joined.json", '{"name": "web-2"}')
    cluster.join(system, replace(JOIN, join="https://server/join/9a#new", kubernetes="1.34"))
    assert document(system) == HOST_KEYS | {
        "proa": {
            "cluster": {"join": "https://server/join/9a#new", "address": "198.19.0.2"},
            "kubernetes": {"version": "1.34"},
        }
    }
    state = cluster.read(system, is_first=False)
    assert (state.token, state.name, state.is_owners) == ("9a", "web-2", False)


def test_a_machine_that_cannot_join_does_not_wait_for_turns(system):
    with pytest.raises(UserError, match="has not joined"):
        cluster.join(system, replace(JOIN, waits=True))
    assert settings.read(system).reboot_strategy == "reboot"
    assert document(system) == HOST_KEYS


def test_a_member_that_leaves_keeps_the_data_where_no_later_cluster_uses_it(system):
    cluster.join(system, JOIN)
    write(system, "/var/lib/etcd/first/member/snap/db", "data")
    write(system, "/var/lib/proa/cluster/snapshots/1.db", "snapshot")
    kept = cluster.leave(system)
    assert system.text(f"{kept}/first/member/snap/db") == "data"
    assert system.text(f"{kept}/snapshots/1.db") == "snapshot"
    assert not list(system.path("/var/lib/etcd").iterdir())
    assert not cluster.read(system, is_first=False).is_configured


def test_a_machine_takes_turns_all_the_time_while_it_changes_to_a_new_cluster(system):
    cluster.join(system, JOIN)
    write(system, "/var/lib/proa/cluster/joined.json", '{"name": "web-2"}')
    strategies = set()

    def run(command, timeout):
        strategies.add(settings.read(system).reboot_strategy)
        return system.run(command, timeout)

    cluster.join(System(system.root, run=run), replace(JOIN, join="https://new/1#s", leaves=True))
    assert strategies == {"etcd-lock"}
    state = cluster.read(system, is_first=False)
    assert (state.token, state.name) == ("1", "")


@pytest.mark.parametrize(
    ("path", "text"),
    [
        (cluster.CLUSTER_CONF, 'JOIN="https://other/join/1#secret"'),
        ("/etc/systemd/system/etcd.service.d/own.conf", "[Service]\nEnvironment=ETCD_NAME=own"),
    ],
)
def test_the_owners_own_cluster_is_neither_replaced_nor_left(system, path, text):
    write(system, path, text)
    write(system, "/var/lib/etcd/default/db", "data")
    assert cluster.read(system, is_first=False).is_owners
    with pytest.raises(UserError, match="another cluster"):
        cluster.join(system, JOIN)
    cluster.leave(system)
    assert (system.text(path), system.text("/var/lib/etcd/default/db")) == (text, "data")
