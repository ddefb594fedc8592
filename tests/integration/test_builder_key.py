"""A build machine publishes with its own key, until the owner revokes it."""

import pytest

from proa.factory.signing import keys
from support import hosts
from support.hosts import Host
from support.tuf_client import Client


@pytest.fixture
def office(tmp_path):
    """Return the owner, who has published 1.0.0, a build machine with a key, and the server."""
    alice, server = hosts.with_keys(tmp_path)
    with server.serving() as url:
        alice.log_in(server, url, "publish")
        alice.publish("1.0.0", "lxc")
        yield alice, new_builder(alice, "builder"), server


def new_builder(alice, name, option="--unattended"):
    builder = Host(alice.home.with_name(name), dict(alice.variables))
    alice.ok(f"keys builder {option} --out {builder.home}/keys")
    return builder


def machine(alice, server, part=""):
    state = alice.home.parent / f"machine-{part.replace('/', '-')}"
    return Client(state, alice.home / "keys/roots/1.root.json", server.repository / part)


def private_keys(host):
    files = filter(lambda path: path.is_file(), (host.home / "keys").rglob("*"))
    return sorted(path.name for path in files if b"PRIVATE KEY" in path.read_bytes())


def test_a_builder_publishes_also_after_the_owner_has_changed_the_root(office):
    alice, builder, server = office
    assert private_keys(builder) == ["builder.pem"]
    assert private_keys(alice) == ["root.pem", "targets.pem"]
    system, lxc = machine(alice, server), machine(alice, server, "extensions/lxc")
    builder.publish("1.1.0", "lxc")
    assert system.fetch("1.1.0/usr.erofs") and lxc.fetch("1.1.0/usr.erofs")
    for change in ("renew", "rotate targets", "rotate root"):
        alice.ok(f"keys {change}")
    alice.ok("repo resign")
    builder.publish("1.2.0", "lxc")
    assert system.fetch("1.2.0/usr.erofs") and lxc.fetch("1.2.0/usr.erofs")
    newest = [(host.home / "keys/root.json").read_bytes() for host in (alice, builder)]
    assert newest[0] == newest[1]
    assert keys.can_sign(builder.home / "keys")
    assert "on the build machine" in alice.ok("keys list").out
    assert "has no root key" in builder.run("keys rotate targets").err
    assert private_keys(builder) == ["builder.pem"]


def test_an_attended_builder_gets_only_the_key_for_secure_boot(office):
    alice, _, _ = office
    alice.ok("keys secure-boot")
    attended = new_builder(alice, "attended", "")
    assert private_keys(attended) == ["secure-boot.pem"]
    assert not keys.can_sign(attended.home / "keys")
    failed = attended.run(f"publish {attended.release('1.1.0')} --no-payloads")
    assert failed.status == 3 and "has no targets key" in failed.err
    second = alice.run(f"keys builder --unattended --out {alice.home}/second")
    assert second.status == 3 and "revoke-builder" in second.err
    assert not list(alice.home.glob("*second*"))
