"""Publish from a workstation to a server."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime

import httpx
import pytest

from proa.factory.signing import parts
from proa.factory.signing.accept import Publisher
from proa.release.transfer import mirror, transport
from proa.wire.errors import UserError
from proa.wire.publication import Draft
from support import hosts, payload_releases, released
from support.hosts import Host, Relay
from support.tuf_client import Client


@pytest.fixture
def office(tmp_path):
    """Return a workstation that is logged in, and the host of its running server."""
    alice, server = hosts.with_keys(tmp_path)
    with server.serving() as url:
        alice.log_in(server, url, "publish")
        yield alice, server


def machine(alice, server, part=""):
    state = alice.home.parent / f"machine-{part.replace('/', '-')}"
    return Client(state, alice.home / "keys/roots/1.root.json", server.repository / part)


def colleague(alice, name):
    other = Host(alice.home.with_name(name), dict(alice.variables))
    shutil.copytree(alice.home / "keys", other.home / "keys")
    return other


def audit_log(server):
    entries = server.json("activity")
    return [(e["actor"], e["subject"], e["text"]) for e in entries if e["kind"] == "repository"]


def test_a_release_is_published_withdrawn_and_audited_with_only_the_offline_keys(office):
    alice, server = office
    url = alice.variables["PROA_SERVER"]
    assert "Nothing is published" in alice.ok("repo list").out
    alice.ok(f"publish {alice.release('1.0.0', 'lxc')} --dry-run")
    assert not (server.repository / "metadata").exists()
    shown = alice.publish("1.0.0", "lxc")
    assert "next: proa rollout start CHANNEL 1.0.0" in shown.out
    assert f"Changed the server {url}." in shown.err
    alice.ok(f"publish {alice.release('1.1.0', 'lxc')} --no-payloads --allow-back")
    assert "already published" in alice.publish("1.1.0", "lxc").err
    system, lxc = machine(alice, server), machine(alice, server, "extensions/lxc")
    assert system.fetch("1.1.0/usr.erofs") and lxc.fetch("1.1.0/usr.erofs")
    assert alice.json("repo list") | {"server": None} == server.json("repo list")

    assert "may not return to an older version" in alice.ok("repo allow-back 1.1.0 --revoke").out
    assert url in alice.ok("repo withdraw 1.1.0").err
    assert system.fetch("1.1.0/usr.erofs") is None and lxc.fetch("1.1.0/usr.erofs") is None
    assert alice.run("repo withdraw 1.1.0").status == 7
    assert alice.run(f"publish {alice.release('1.1.0', content=b'other')}").status == 5
    assert [text for _, subject, text in audit_log(server) if subject == "system"] == [
        "withdrew 1.1.0",
        "revoked downgrades from 1.1.0",
        "published 1.1.0; allowed downgrades from 1.1.0 to 1.0.0",
        "published 1.0.0",
    ]
    assert {actor for actor, _, _ in audit_log(server)} == {"alice-publish"}
    assert not alice.repository.exists()
    assert not list((server.repository / ".uploads").iterdir())


@pytest.mark.parametrize("is_marked", [True, False], ids=["new", "0.2.0"])
def test_a_token_cannot_publish_the_metadata_of_one_part_as_another(office, monkeypatch, is_marked):
    alice, server = office
    if not is_marked:
        monkeypatch.setattr(parts, "mark", lambda *_: None)
    alice.publish("1.0.0", "lxc", "podman")
    alice.publish("1.1.0", "lxc")
    publisher = Publisher(server.repository, server.home / "keys/online")
    roots = ((server.repository / "metadata/1.root.json").read_text(),)
    for source, extension, base in (
        ("", "podman", 1),
        ("", "invented", 0),
        ("extensions/lxc", "podman", 1),
        ("extensions/podman", "invented", 0),
    ):
        newest = max((server.repository / source).glob("metadata/*.targets.json"))
        with pytest.raises(UserError, match=r"cannot publish the metadata of|different content"):
            publisher.accept(extension, Draft(base, newest.read_text(), roots), datetime.now(UTC))
    assert not (server.repository / "extensions/invented/metadata").exists()


def test_publishing_again_uploads_only_the_lost_files_that_the_workstation_has(office):
    alice, server = office
    for version in ("1.0.0", "1.1.0"):
        alice.publish(version, content=version.encode())
    for file in server.repository.glob("targets/*/*.usr.erofs"):
        file.unlink()
    shown = colleague(alice, "bob").publish("1.1.0", content=b"1.1.0").err
    assert "with the same content; uploaded lost files of 1.1.0  (" in shown
    assert "warning: the repository lacks files of 1.0.0\n" in shown
    assert [release["incomplete"] for release in alice.json("repo list")["versions"]] == [
        True,
        False,
    ]


def test_a_fresh_workstation_downloads_what_deltas_need(office, tmp_path):
    alice, server = office
    for name in payload_releases.TREES:
        payload_releases.make_release(tmp_path / name, name)
        payload_releases.make_release(tmp_path / name / "extensions/lxc", name)
    alice.ok(f"publish {tmp_path}/1.0.0 --no-payloads")
    shown = colleague(alice, "bob").ok(f"publish {tmp_path}/1.1.0 --no-full")
    assert "downloading 1.0.0/usr.erofs" in shown.err
    changes = alice.json("changes 1.0.0 1.1.0")
    assert changes == server.json("changes 1.0.0 1.1.0")
    assert changes["download"]["kind"] == changes["extensions"][0]["download"]["kind"] == "delta"
    assert "reboot: the kernel" in alice.ok("changes 1.0.0 1.1.0").out
    assert alice.run("changes 1.0.0 9.9.9").status == 7


def test_the_releases_of_the_lab_never_reach_the_server(office):
    alice, server = office
    shutil.copytree(server.home / "keys/online", alice.home / "keys/online")
    lab = Host(alice.home, alice.variables | {"PROA_SERVER": "local"})
    lab.publish("1.0.0", content=b"lab")
    alice.ok(f"publish {alice.release('1.0.1')} --no-payloads --repo {alice.repository}")
    alice.publish("1.0.0")
    alice.ok("repo resign")
    assert (lab.versions(), server.versions()) == (["1.0.0", "1.0.1"], ["1.0.0"])
    assert len(list(server.repository.glob("targets/*/*"))) == 4


def test_an_interrupted_upload_continues_within_a_file(office, monkeypatch):
    alice, server = office
    monkeypatch.setattr(transport, "PAUSES", (0, 0))
    release = alice.release("1.0.0", size=4_000_000)
    with contextlib.closing(Relay(alice.variables["PROA_SERVER"])) as relay:
        alice.variables["PROA_SERVER"], relay.limit = relay.url, 11_000_000
        failed = alice.run(f"publish {release} --no-payloads")
        assert failed.status == 16 and "continues where it stopped" in failed.err
        assert not (server.repository / "metadata").exists()
        relay.sent = 0
        alice.ok(f"publish {release} --no-payloads")
        assert relay.sent < 2_200_000
    assert machine(alice, server).fetch("1.0.0/proa.efi") == (release / "proa.efi").read_bytes()


def test_the_slower_of_two_publishers_signs_again(office, monkeypatch):
    alice, server = office
    bob, upload = colleague(alice, "bob"), mirror.Mirror._upload

    def overtaken(*arguments):
        monkeypatch.undo()
        upload(*arguments)
        bob.publish("1.1.0")

    monkeypatch.setattr(mirror.Mirror, "_upload", overtaken)
    assert "somebody else has just changed" in alice.publish("1.0.0").err
    assert server.versions() == ["1.0.0", "1.1.0"]


def test_keys_can_be_replaced_while_the_server_runs(office):
    alice, server = office
    alice.publish("1.0.0", "lxc")
    system, outdated = machine(alice, server), colleague(alice, "bob")
    assert system.fetch("1.0.0/usr.erofs")
    for role in ("root", "targets", "timestamp"):
        alice.ok(f"keys rotate {role}")
    failed = alice.run("repo resign")
    assert failed.status == 3 and "does not have the timestamp key" in failed.err
    shutil.copytree(alice.home / "keys/online", server.home / "keys/online", dirs_exist_ok=True)
    alice.ok("repo resign")
    alice.publish("1.1.0", "lxc", "podman")
    assert system.fetch("1.1.0/usr.erofs")
    assert machine(alice, server, "extensions/podman").fetch("1.1.0/usr.erofs")
    assert outdated.run("repo withdraw 1.1.0").status == 3


def test_publishing_needs_the_scope_and_uploads_stay_in_their_directory(office):
    alice, server = office
    url = alice.variables["PROA_SERVER"]

    def put(name, **query):
        headers = {"Authorization": f"Bearer {alice.variables['PROA_TOKEN']}"}
        address, values = f"{url}/api/v1/uploads/{name}", {"size": 1, "offset": 0} | query
        return httpx.put(address, params=values, content=b"x", headers=headers).status_code

    assert (put("timestamp.json"), put("0" * 64, offset=1), put("0" * 64)) == (422, 422, 200)
    assert httpx.get(f"{url}/repository/.uploads/{'0' * 64}").status_code == 404
    assert alice.run(f"backup {alice.home}/backup").status == 15
    alice.log_in(server, url, "operate")
    assert put("0" * 64) == 403
    assert alice.run(f"publish {alice.release('1.0.0')}").status == 15


@pytest.mark.slow
@pytest.mark.parametrize("commit", released.COMMITS)
def test_a_repository_that_was_copied_from_a_released_proa_continues(office, commit):
    alice, server = office
    shutil.copytree(server.home / "keys/online", alice.home / "keys/online")
    options = ("--no-payloads", "--repo", server.repository, "--keys", alice.home / "keys")
    old = released.sources(commit)
    released.python(old, "-m", "proa.cli", "publish", alice.release("1.0.0"), *options)
    system = machine(alice, server)
    assert system.fetch("1.0.0/usr.erofs")
    alice.publish("1.1.0")
    assert system.fetch("1.0.0/usr.erofs") and system.fetch("1.1.0/usr.erofs")


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a file system")
def test_a_full_disk_leaves_the_repository_intact(office):
    alice, server = office
    server.repository.mkdir()
    if subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=60m", "x", server.repository]
    ).returncode:
        pytest.skip("cannot mount a file system")
    try:
        alice.publish("1.0.0")
        # The first does not fit as an upload; the second fits, but cannot be copied into place.
        for size in (30_000_000, 14_000_000):
            shutil.rmtree(server.repository / ".uploads")
            failed = alice.run(f"publish {alice.release('1.1.0', size=size)} --no-payloads")
            assert failed.status == 11 and "No space left" in failed.err
            assert alice.versions() == ["1.0.0"]
        subprocess.run(["mount", "-o", "remount,size=200m", server.repository], check=True)
        alice.publish("1.1.0", size=14_000_000)
        assert machine(alice, server).fetch("1.1.0/usr.erofs")
    finally:
        subprocess.run(["umount", server.repository], check=True)


@pytest.mark.slow
def test_killing_the_server_leaves_the_repository_intact(tmp_path):
    alice, server = hosts.with_keys(tmp_path)
    proa, keys = [sys.executable, "-m", "proa.cli"], server.home / "keys/online"
    alice.log_in(server, "")
    system, release = machine(alice, server), alice.release("1.1.0", size=40_000_000)

    @contextlib.contextmanager
    def started(host, *arguments):
        options = {"env": host.environment, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([*proa, *arguments], **options) as process:
            try:
                yield process
            finally:
                process.kill()

    def large_upload():
        return any(path.stat().st_size > 10**7 for path in server.repository.glob(".uploads/*"))

    def copying():
        return any(server.repository.glob("targets/1.1.0/.new-*"))

    for moment in (large_upload, copying, None):
        with started(server, "serve", "--listen", ":0", "--online-keys", keys) as serving:
            alice.variables["PROA_SERVER"] = serving.stdout.readline().split()[-1]
            alice.publish("1.0.0")
            assert system.fetch("1.0.0/usr.erofs") and not system.fetch("1.1.0/manifest.json")
            with started(alice, "publish", release, "--no-payloads", "--json") as publishing:
                while moment and not moment():
                    assert publishing.poll() is None
                    time.sleep(0.002)
                if moment:
                    serving.kill()
                else:
                    assert json.load(publishing.stdout)["new"]
    assert system.fetch("1.1.0/usr.erofs")
    assert not list(server.repository.rglob(".new-*"))
