"""A build machine publishes with its own key, until the owner revokes it."""

import os
import shutil
from datetime import UTC, datetime

import pytest
from tuf.api.exceptions import UnsignedMetadataError

from proa.cli.signing import revoke_builder
from proa.factory.signing import keys, repository, retention, storage
from proa.factory.signing.accept import Publisher
from proa.release.transfer.mirror import Mirror
from proa.wire.errors import ErrorKind, UserError
from support import hosts, thief
from support.hosts import Host
from support.releases import make_payload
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


@pytest.mark.slow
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


@pytest.mark.slow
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


def changes(entries):
    return [(one["extension"], *one["changes"]) for one in entries]


def publish_payload(host, server, release, blob):
    """Publish a payload that no encoder has made, in the server's directory."""
    if not (host.home / "keys/online").exists():
        shutil.copytree(server.home / "keys/online", host.home / "keys/online")
    payload = make_payload(release, host.home / "full.payload", blob=blob)
    now = datetime.now(UTC)
    repository.publish(release, server.repository, host.home / "keys", now, payloads=[payload])


def test_a_revocation_shows_and_undoes_what_the_key_has_signed(office):
    alice, builder, server = office
    publish_payload(alice, server, alice.home / "release-1.0.0", b"good")
    alice.publish("1.0.1")
    builder.publish("1.1.0", "lxc")
    for file in server.repository.rglob("*.targets.json"):
        os.utime(file, (0, datetime.now(UTC).timestamp() - 7200))
    builder.publish("6.6.6", "lxc", "evil")
    builder.ok("repo allow-back 1.1.0 --to 1.0.0")
    builder.ok("repo withdraw 1.0.1")
    publish_payload(builder, server, alice.home / "release-1.0.0", b"evil")
    alice.ok("repo resign")  # she does not know yet
    system, evil = machine(alice, server), machine(alice, server, "extensions/evil")
    assert system.fetch("6.6.6/usr.erofs") and evil.fetch("6.6.6/usr.erofs")

    undecided = alice.run("keys revoke-builder")
    assert undecided.status == 2 and "published 1.1.0" in undecided.out
    assert keys.builder_id(keys.roots(alice.home / "keys")[-1].signed)
    result = alice.json("keys revoke-builder --undo --since 1h")
    assert changes(result["signed"]) == [
        ("evil", "published 6.6.6"),
        ("lxc", "published 6.6.6"),
        ("", "published 6.6.6"),
        ("", "allowed downgrades from 1.1.0 to 1.0.0"),
        ("", "withdrew 1.0.1"),
        ("", "replaced payloads of 1.0.0"),
    ]
    assert changes(result["undone"]) == [
        ("", "dropped payloads of 1.0.0", "withdrew 6.6.6", "revoked downgrades from 1.1.0"),
        ("evil", "withdrew 6.6.6"),
        ("lxc", "withdrew 6.6.6"),
    ]
    assert alice.versions() == ["1.0.0", "1.1.0"]
    assert not system.fetch("6.6.6/usr.erofs") and not evil.fetch("6.6.6/usr.erofs")


def test_a_revoked_key_is_rejected_even_with_valid_online_signatures(office):
    alice, builder, server = office
    builder.publish("1.1.0", "lxc")
    stolen = shutil.copytree(builder.home / "keys", builder.home / "stolen")
    assert alice.json("keys revoke-builder --keep")["undone"] == []
    assert "revoked the build machine's key" in server.ok("activity").out
    failed = builder.run(f"publish {builder.release('1.2.0')} --no-payloads")
    assert failed.status == 3 and "was revoked" in failed.err
    assert not keys.can_sign(builder.home / "keys")
    with pytest.raises(UserError, match="root 3 does not match"):
        submit(server, thief.draft(server.repository, stolen, lambda _: None))
    new_builder(alice, "successor").publish("1.2.0")
    for part in ("", "extensions/lxc"):
        client = machine(alice, server, part)
        assert client.fetch("1.1.0/usr.erofs")
        online = server.home / "keys/online"
        thief.plant(server.repository / part, stolen, online, builder.release("6.6.6"))
        with pytest.raises(UnsignedMetadataError, match="targets"):
            client.fetch("6.6.6/usr.erofs")


@pytest.mark.slow
def test_an_interrupted_revocation_cannot_approve_anything_and_continues(office, monkeypatch):
    alice, builder, _ = office
    builder.publish("6.6.6", "lxc")
    push = Mirror.push

    def fail_for_lxc(mirror, extension, *arguments):
        if extension:
            raise UserError("lost the connection", kind=ErrorKind.UNREACHABLE)
        return push(mirror, extension, *arguments)

    monkeypatch.setattr(Mirror, "push", fail_for_lxc)
    assert "until you repeat the command" in alice.run("keys revoke-builder --undo").err
    monkeypatch.undo()
    failed = alice.run("repo resign")
    assert failed.status == 3 and "revoke-builder" in failed.err
    assert changes(alice.json("keys revoke-builder --undo")["undone"]) == [
        ("lxc", "withdrew 6.6.6")
    ]


@pytest.mark.slow
def test_what_is_published_during_the_review_is_not_approved(office, monkeypatch):
    alice, builder, _ = office
    builder.publish("1.1.0")
    monkeypatch.setattr(revoke_builder, "_ask", lambda _: not builder.publish("6.6.6"))
    assert "system: withdrew 6.6.6" in alice.ok("keys revoke-builder").out
    assert alice.versions() == ["1.0.0", "1.1.0"]


def submit(server, draft):
    publisher = Publisher(server.repository, server.home / "keys/online")
    return publisher.accept("", draft, datetime.now(UTC))


@pytest.mark.slow
def test_a_thief_cannot_use_up_version_numbers(office):
    alice, builder, server = office

    def attempt(edit):
        return submit(server, thief.draft(server.repository, builder.home / "keys", edit))

    with pytest.raises(UserError, match="cannot skip versions"):
        attempt(lambda targets: setattr(targets, "version", 999_999_999))
    with pytest.raises(UserError, match=r"cannot free the version 1\.0\.0"):
        attempt(lambda targets: retention.drop_files(targets, ["1.0.0"]))
    attempt(lambda targets: targets.unrecognized_fields.update({"x-proa-forgotten": "99.0.0"}))
    assert "forgot versions up to 99.0.0" in alice.ok("keys revoke-builder --undo").out
    alice.publish("1.1.0")
    lifetime = storage.current_state(server.repository).targets.expires - datetime.now(UTC)
    assert lifetime.days < 91


@pytest.mark.slow
def test_new_online_keys_help_machines_that_a_thief_has_fast_forwarded(office):
    alice, builder, server = office
    builder.publish("1.1.0")
    client, online = machine(alice, server), server.home / "keys/online"
    intact = shutil.copytree(server.repository, server.home / "intact")
    release = builder.release("6.6.6")
    thief.plant(server.repository, builder.home / "keys", online, release, skip=999_999_000)
    assert client.fetch("6.6.6/manifest.json")
    shutil.rmtree(server.repository)
    intact.rename(server.repository)
    for role in keys.ONLINE:
        alice.ok(f"keys rotate {role}")
    for file in (alice.home / "keys/online").glob("*.pem"):
        (online / file.name).rename(online / f"retired/{file.stem}-old.pem")
        shutil.copy(file, online)
    alice.ok("keys revoke-builder --keep")
    alice.ok("repo resign --after-restore")
    assert client.fetch("1.1.0/manifest.json") and not client.fetch("6.6.6/manifest.json")


def test_the_passphrase_protects_the_owners_keys_but_not_the_builders(tmp_path):
    alice, secret = Host(tmp_path / "alice"), f"--passphrase-file {tmp_path}/secret"
    (tmp_path / "secret").write_text("sesame\n")
    alice.ok(f"keys init {secret}")
    assert alice.run(f"keys builder --unattended --out {tmp_path}/out").status == 3
    assert sorted(path.name for path in tmp_path.iterdir()) == ["alice", "secret"]
    assert keys.can_sign(new_builder(alice, "builder", f"--unattended {secret}").home / "keys")
    assert keys.can_sign(alice.home / "keys", b"sesame") and not keys.can_sign(alice.home / "keys")
    assert alice.run("keys revoke-builder").status == 3
    assert "nothing is published" in alice.ok(f"keys revoke-builder {secret}").err
