"""This checkout has the commands of all releases, and understands what they have written."""

from __future__ import annotations

import json

import pytest

from proa.machine.cloudconfig.apply import first_release
from proa.machine.cloudconfig.changes import fingerprint
from proa.machine.cloudconfig.plan import Given, plan_for
from proa.machine.containers import deploy
from proa.machine.system import defaults
from proa.machine.system.machine import Completed, System
from support import released


def interface(files):
    return set(
        released.python(files, released.CHECKOUT / "tests/support/interface.py").splitlines()
    )


@pytest.fixture(scope="module")
def current():
    return interface(released.CHECKOUT)


@pytest.mark.parametrize("commit", released.COMMITS)
def test_commands_flags_and_routes_are_still_there(commit, current):
    promised = released.recorded(commit, "commands", lambda: interface(released.sources(commit)))
    assert sorted(promised - current) == []


PLAN = """
import json, sys
from proa.machine.cloudconfig import changes, plan
made = plan.plan_for(plan.Given(sys.stdin.buffer.read()))
assert not made.refused, made.problems
identity = getattr(changes, "identity", lambda change: change.identity)
fingerprint = getattr(changes, "wish", None) or changes.fingerprint
files = {c.path: c.content.decode() for c in made.changes if isinstance(c, changes.WriteFile)}
print(json.dumps([{identity(c): fingerprint(c) for c in made.changes}, files]))
"""
CLOUD_CONFIG = r"""#cloud-config
hostname: web
manage_etc_hosts: localhost
timezone: Asia/Tokyo
locale: C.UTF-8
ntp: {servers: [192.0.2.1]}
groups: [{staff: [anna]}]
users: [{name: anna, sudo: "ALL=(ALL) ALL", plain_text_passwd: secret, groups: docker}]
chpasswd: {users: [{name: core, password: secret, type: text}]}
ssh_pwauth: true
ssh_deletekeys: true
ssh_import_id: ["gh:anna"]
ssh_keys:
  ed25519_private: "-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA\n-----END OPENSSH PRIVATE KEY-----\n"
disk_setup: {/dev/vdb: {table_type: gpt, layout: true, overwrite: true}}
fs_setup: [{device: /dev/vdb1, filesystem: ext4, label: data, overwrite: true}]
mounts: [[/dev/vdb1, /srv]]
swap: {filename: /swap, size: 1G}
runcmd: [date]
write_files:
  - {path: /etc/a, content: a, permissions: "0600", owner: "core:core"}
  - {path: /etc/b, content: b, append: true}
  - {path: /etc/c, source: {uri: "https://user:secret@example.invalid/c"}}
  - {path: /etc/d, content: d, owner: core, defer: true}
coreos:
  update: {group: beta}
  units: [{name: a.service, enable: true, content: "[Service]"}, {name: b.service, mask: true}]
proa:
  health_checks: [{name: web, command: "true"}]
"""
BUTANE = """variant: flatcar
version: 1.0.0
storage:
  filesystems: [{device: /dev/vdb, format: ext4, wipe_filesystem: true, path: /srv}]
  directories: [{path: /srv/a}]
  links: [{path: /srv/b, target: /srv/a}]
  files:
    - {path: /etc/a, contents: {inline: a}, mode: 0600}
    - {path: /etc/b, contents: {source: "https://example.invalid/b"}}
    - {path: /etc/c, contents: {inline: c}, user: {name: core}, overwrite: true}
systemd:
  units: [{name: etcd.service, enabled: true}, {name: docker.socket, enabled: false}]
"""


def old_plan(commit, document):
    """Return the fingerprints and the files that a release makes of a document."""
    return json.loads(released.python(released.sources(commit), "-c", PLAN, stdin=document))


@pytest.mark.parametrize("commit", released.COMMITS)
@pytest.mark.parametrize("document", [CLOUD_CONFIG, BUTANE], ids=["cloud-config", "Butane"])
def test_an_update_repeats_no_change_of_the_configuration(commit, document):
    """That would undo the owner's edits, or format a disk."""
    remembered, _ = old_plan(commit, document)
    changes = plan_for(Given(document.encode())).changes
    repeated = [
        change
        for change in changes
        if change.identity
        and fingerprint(change, old := remembered.get(change.identity, "")) != old
        and not first_release.has_made(change, changes, remembered)
    ]
    assert repeated == []


@pytest.mark.parametrize("pull", ["", "pull: missing", "pull: never"])
def test_containers_keep_the_units_of_the_first_release(tmp_path, pull):
    document = (
        "#cloud-config\nproa: {containers: [{name: web, image: shop, env: {A: b}, ports: ['1:2'],"
        f" volumes: ['/a:/b'], options: [--init], command: [run, $X], {pull}}}]}}"
    )
    remembered, old_files = old_plan(released.COMMITS[0], document)
    declaration = plan_for(Given(document.encode())).changes[0]
    system = System(tmp_path, run=lambda *_: Completed(0, ""))
    for path, text in {
        f"{defaults.KEPT}/containers": "",
        declaration.path: declaration.content.decode(),
        "/var/lib/proa/cloudinit.json": json.dumps({"wishes": remembered}),
    }.items():
        system.path(path).parent.mkdir(parents=True, exist_ok=True)
        system.path(path).write_text(text)
    container = deploy.declared(system)["web"]
    deploy.write_unit(system, container)
    for path, text in old_files.items():
        assert system.path(path).read_text() == text
        system.path(path).write_text(f"{text}# edited\n")
    assert not deploy.write_unit(system, container)
    assert deploy.write_unit(system, container, is_changed=True)
