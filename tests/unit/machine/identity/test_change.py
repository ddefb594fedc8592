"""A change of identity loses no file, even if it is interrupted."""

import os
from dataclasses import replace

import pytest

from proa.machine.commands import proactl
from proa.machine.identity import change, evidence, identity_files
from proa.machine.system.disk import Files
from proa.machine.system.machine import Completed, System
from proa.machine.update.state import Store
from proa.wire.event import Event
from support.machine import PowerCut

OLD = "0123456789abcdef0123456789abcdef"
IDENTITY = (
    "/etc/ssh/ssh_host_ed25519_key.pub",
    "/var/lib/proa/cluster/key.pem",
    "/var/lib/proa/reboot.json",
    "/var/lib/etcd/first/member/snap/db",
    "/srv/etcd/member/snap/db",
    "/srv/docker/engine-id",
    "/srv/docker/swarm/docker-state.json",
)
OTHERS = {
    "/etc/machine-id": OLD,
    "/etc/docker/daemon.json": '{"data-root": "/srv/docker"}',
    "/run/systemd/system/etcd.service.d/20-own.conf": 'Environment="ETCD_DATA_DIR=/srv/etcd"',
}


def member(root):
    system = System(root, run=lambda *_: Completed(0, ""))
    for path, text in {**dict.fromkeys(IDENTITY, "original"), **OTHERS}.items():
        system.path(path).parent.mkdir(parents=True, exist_ok=True)
        system.path(path).write_text(text)
    Store(system).update(events=(Event(3, 0),))
    return system


def test_a_copy_uses_nothing_of_its_original(tmp_path):
    system = member(tmp_path)
    assert identity_files.memberships(system) == ["proa-cluster.service", "docker.service"]
    change.renew(system)
    assert system.text("/etc/machine-id") != OLD
    assert not any(system.path(path).exists() for path in IDENTITY)
    assert (identity_files.memberships(system), Store(system).load().events) == ([], ())


class Interrupted(Files):
    def __init__(self, renames):
        super().__init__()
        self.left = renames

    def rename(self, source, target):
        self.left -= 1
        if self.left < 0:
            raise PowerCut
        super().rename(source, target)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can rewrite a read-only machine ID")
@pytest.mark.parametrize("renames", range(11))
def test_the_next_boot_completes_an_interrupted_change(tmp_path, renames):
    system = member(tmp_path)
    for act in (change.renew, change.restore):
        try:
            act(replace(system, files=Interrupted(renames)))
        except PowerCut:
            change.renew(system)
        if act is change.renew:
            system.path("/srv/docker/engine-id").write_text("of the copy")
    assert {system.text(path) for path in IDENTITY} == {"original"}
    assert system.text("/etc/machine-id") == OLD
    aside = change.set_aside(system, evidence.load(tmp_path).previous)
    assert [path.read_text() for path in aside] == ["of the copy"]


@pytest.mark.parametrize(("words", "code"), [("", 0), ("renew", 2), ("restore --yes", 24)])
def test_commands_that_change_nothing(tmp_path, words, code):
    system = member(tmp_path)
    assert proactl.main(["identity", *words.split(), "--json"], system) == code
    assert system.text("/etc/machine-id") == OLD
