"""A member rejects a release whose etcd could not start with its data."""

import json

import pytest

from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System
from proa.machine.update import etcd
from proa.wire.manifest import Manifest, Package
from proa.wire.version import parse


def check(root, version, blockers, *, member=True, guard=etcd.check):
    def run(command, timeout):
        is_etcd = command[0] == "etcd"
        return Completed(0, "etcd Version: 3.5.16\n" if is_etcd else json.dumps(blockers))

    if member:
        (root / "var/lib/proa/cluster").mkdir(parents=True, exist_ok=True)
        (root / "var/lib/proa/cluster/etcd.env").touch()
    packages = (Package("etcd-server", version, "amd64", "etcd", version),)
    guard(System(root=root, run=run), Manifest(parse("2.0.0"), "amd64", 0, "", "", {}, packages))


def test_clients_patch_releases_and_prepared_members_pass(tmp_path):
    check(tmp_path, "3.6.4-1", ["v2 keys"], member=False)
    check(tmp_path, "3.5.30-2", ["v2 keys"])
    check(tmp_path, "3.6.4-1", [])


@pytest.mark.parametrize(("version", "reason"), [("3.6.4-1", "v2 keys"), ("1:3.7.0-1", "skip")])
def test_a_member_that_is_not_ready_says_why(tmp_path, version, reason):
    with pytest.raises(MachineError, match=reason):
        check(tmp_path, version, ["v2 keys"])


def test_a_member_does_not_go_back_to_an_older_etcd(tmp_path):
    check(tmp_path, "3.4.23-1", [], member=False, guard=etcd.check_older)
    check(tmp_path, "3.5.1-1", [], guard=etcd.check_older)
    with pytest.raises(MachineError, match="cannot read this member's data"):
        check(tmp_path, "3.4.23-1", [], guard=etcd.check_older)
