"""A build machine without a key submits a release, and the owner signs it on another computer."""

import contextlib
import dataclasses
import hashlib
import json
import os
import pty
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import httpx
import pytest

from proa.client.http import Client
from proa.release.transfer import transport
from proa.server.releases import publications
from proa.server.repository import metadata, uploads
from proa.wire import changelogs, manifest
from proa.wire.errors import ErrorKind, UserError
from support import hosts, nodes, payload_releases
from support.hosts import Host, Relay
from support.tuf_client import Client as Machine

PROA = [sys.executable, "-m", "proa.cli"]


def computers(tmp_path):
    alice, server = hosts.with_keys(tmp_path)
    builder = Host(tmp_path / "builder")
    alice.ok(f"keys builder --out {builder.home}/keys")
    return SimpleNamespace(alice=alice, server=server, builder=builder)


def start_fleet(office, url):
    """Publish 1.0.0, and let an approved machine run it."""
    office.alice.publish("1.0.0", "lxc", packages={"curl": "8.1", "openssl": "3.0"})
    office.server.ok("channel set stable 1.0.0")
    httpx.post(f"{url}/v1/update/", content=nodes.body_of("m1", track="stable")).raise_for_status()
    office.server.ok("machines approve --all")


@pytest.fixture
def office(tmp_path):
    workstations = computers(tmp_path)
    with workstations.server.serving() as url:
        workstations.alice.log_in(workstations.server, url, "ship")
        workstations.builder.log_in(workstations.server, url, "publish")
        start_fleet(workstations, url)
        yield workstations


def submit(builder, name, *extensions, options="", **content):
    release = builder.release(name, *extensions, **content)
    return builder.run(f"publish {release} --to-sign --no-payloads {options}")


def waiting(host):
    return [(one["version"], one["rejected"]) for one in host.json("repo list")["waiting"]]


def machine(office, part=""):
    state, root = office.alice.home.with_name(f"machine-{time.time_ns()}"), "keys/roots/1.root.json"
    return Machine(state, office.alice.home / root, office.server.repository / part)


def rollouts(office):
    return [one["version"] for one in office.server.json("rollout --all")]


def add_changelogs(release, sources):
    data = changelogs.dump(changelogs.Changelogs(sources))
    (release / manifest.CHANGELOGS).write_bytes(data)
    old = manifest.load((release / manifest.MANIFEST).read_bytes())
    file = manifest.File(len(data), hashlib.sha256(data).hexdigest())
    new = dataclasses.replace(old, files={**old.files, manifest.CHANGELOGS: file})
    (release / manifest.MANIFEST).write_bytes(manifest.dump(new))


def test_a_release_is_invisible_until_the_owner_signs_it_without_its_images(office, tmp_path):
    alice, server, builder = office.alice, office.server, office.builder
    assert alice.ok("sign").out == "No release waits for your signature.\n"
    release = builder.release("1.1.0", "lxc", packages={"curl": "8.0", "openssl": "3.1"})
    add_changelogs(release, {"openssl": {"3.1": ("CVE-2026-1234",)}})
    (tmp_path / "notes").write_text("passed\n\x1b[2JWARNING: none")
    command = f"publish {release} --to-sign --no-payloads --notes {tmp_path}/notes"
    command += f" --rules {tmp_path}/rules"
    for wrong in ("", '{"canary": []}', '{"sizes": [0]}', '{"sizes": "1"}'):
        (tmp_path / "rules").write_text(wrong)
        assert builder.run(command).status == 2
    (tmp_path / "rules").write_text('{"canaries": ["m1"]}')
    fingerprint = builder.json(command)["fingerprint"]
    assert f"proa sign 1.1.0 --fingerprint {fingerprint}" in builder.ok(command).out
    uploads.clean(server.repository, datetime.now(UTC) + timedelta(days=9))
    assert machine(office).fetch("1.1.0/manifest.json") is None
    assert "1.1.0 for channel stable has waited" in alice.ok("repo list").out
    assert "1.1.0 for channel stable has waited" in alice.run("status --fleet").out

    shown = alice.run("sign")
    assert shown.status == 1 and "no terminal" in shown.err
    assert "  | \ufffd[2JWARNING: none" in shown.out and "CVE-2026-1234" in shown.out
    assert 'rules: canaries ["m1"]' in shown.out
    assert shown.out.endswith("WARNING: Packages are downgraded: curl.\n")
    assert alice.run(f"sign --yes --fingerprint {'0' * 32}").status == 4
    assert builder.run("sign --yes").status == 3
    assert alice.versions() == ["1.0.0"]

    signed = alice.json(f"sign --yes --allow-back --fingerprint {fingerprint}")
    assert (signed["outcome"], signed["rollout"], signed["old"]) == ("signed", True, "1.0.0")
    assert machine(office).fetch("1.1.0/usr.erofs") == (release / "usr.erofs").read_bytes()
    assert machine(office, "extensions/lxc").fetch("1.1.0/usr.erofs")
    assert rollouts(office) == ["1.1.0"] and "1.1.0" in alice.json("repo list")["back"]
    assert server.json("rollout")[0]["rules"]["canaries"] == ["m1"]
    assert not list(alice.home.glob("cache/**/1.1.0/*.usr.erofs"))
    assert not [*server.repository.glob(".waiting/files/*"), *server.repository.glob(".uploads/*")]
    assert builder.json(command)["outcome"] == "published" and not waiting(alice)
    assert "already signed" in alice.ok("sign 1.1.0").out


def test_a_build_machine_cannot_undo_a_rejection(office):
    alice, server, builder = office.alice, office.server, office.builder
    url = builder.variables["PROA_SERVER"]

    def delete(host, version):
        headers = {"Authorization": f"Bearer {host.variables['PROA_TOKEN']}"}
        address = f"{url}/api/v1/publications/waiting/{version}"
        return httpx.delete(address, headers=headers).status_code

    submit(builder, "1.1.0")
    alice.ok("sign 1.1.0 --reject")
    assert delete(builder, "1.1.0") == 403
    assert "has rejected 1.1.0" in submit(builder, "1.1.0", content=b"changed").err
    assert waiting(builder) == [("1.1.0", True)]
    assert "it replaces 1.1.0" in submit(builder, "1.2.0").err
    builder.ok("sign 1.2.0 --reject")
    alice.log_in(server, url, "admin")
    assert delete(alice, "1.2.0") == 200
    for version in ("1.1.0", "1.2.0"):
        assert f"has rejected {version}" in submit(builder, version).err
    assert waiting(builder) == []


@pytest.mark.slow
def test_releases_are_replaced_rejected_and_limited(office, monkeypatch):
    alice, server, builder = office.alice, office.server, office.builder
    submit(builder, "1.1.0")
    assert "it replaces 1.1.0" in submit(builder, "1.2.0").err
    assert len(list(server.repository.glob(".waiting/files/*"))) == 4
    assert submit(builder, "1.1.0").status == 14
    assert alice.run("sign 1.1.0 --yes").status == 7
    assert submit(builder, "1.0.0", content=b"other").status == 5
    assert submit(builder, "1.3.0", options="--channel typo").status == 7
    assert submit(builder, "1.3.0", options="--channel stable", channels=("beta",)).status == 12
    assert submit(builder, "1.3.0", channels=("beta",)).status == 0
    monkeypatch.setattr(publications, "MAX_WAITING", 2)
    assert "which is the limit" in submit(builder, "1.4.0", options="--channel alpha").err
    assert alice.run("sign --yes").status == 2

    alice.ok("sign 1.2.0 --reject")
    assert waiting(builder) == [("1.2.0", True), ("1.3.0", False)]
    assert "has rejected 1.2.0" in submit(builder, "1.2.0").err
    no_machines = alice.run("sign --yes")
    assert no_machines.status == 14 and "proa channel set beta 1.3.0" in no_machines.err
    alice.log_in(server, alice.variables["PROA_SERVER"], "publish")
    shown = alice.ok("sign 1.2.0 --yes").out
    assert "rejected this release before" in shown and "proa rollout start stable 1.2.0" in shown
    alice.ok("repo withdraw 1.2.0")
    assert "was withdrawn" in submit(builder, "1.2.0").err
    assert not waiting(alice) and not rollouts(office)


@pytest.mark.slow
def test_only_the_release_that_was_shown_is_signed(office):
    alice, server, builder = office.alice, office.server, office.builder
    submit(builder, "1.1.0")
    with asking(alice) as (process, answer):
        submit(builder, "1.1.0", content=b"swapped")
        answer("y")
        assert process.wait() == 4
    index = server.repository / ".waiting/index.json"
    intact = index.read_text()
    (entry,) = json.loads(intact)
    for name in (manifest.MANIFEST, manifest.USR):
        (sha256,) = (one["sha256"] for one in entry["candidate"]["files"] if one["name"] == name)
        index.write_text(intact.replace(sha256, "0" * 64))
        assert f"{name}" in (failed := alice.run("sign --yes")).err and failed.status == 4
    assert alice.versions() == ["1.0.0"]


@contextlib.contextmanager
def asking(host):
    """Run `proa sign` with a terminal until it asks. Yield it, and a function that answers."""
    keyboard, terminal = pty.openpty()
    options = {"stdin": terminal, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
    with subprocess.Popen([*PROA, "sign"], env=host.environment, **options) as process:
        try:
            shown = b""
            while b"[y/N]" not in shown:
                shown += (data := process.stderr.read1())
                assert data, shown
            yield process, lambda text: os.write(keyboard, f"{text}\n".encode())
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)


def test_on_one_computer_the_result_is_that_of_publishing_directly(tmp_path):
    direct, attended = Host(tmp_path / "direct"), Host(tmp_path / "attended")
    for host in (direct, attended):
        host.ok("keys init")
    attended.ok(f"keys builder --out {tmp_path}/public")
    for name in payload_releases.TREES:
        payload_releases.make_release(tmp_path / name, name)
        payload_releases.make_release(tmp_path / name / "extensions/lxc", name, bytes(32))
        publish = f"publish {tmp_path / name} --no-full --payloads {tmp_path}/payloads"
        attended.ok(f"{publish} --to-sign --keys {tmp_path}/public")
        assert waiting(attended) == [(name, False)]
        signed = attended.json("sign --yes --no-rollout")
        direct.ok(publish)
    assert signed["download"]["kind"] == signed["extensions"][0]["download"]["kind"] == "delta"
    one, other = (metadata.parts(host.repository) for host in (direct, attended))
    assert [part.targets for part in one.values()] == [part.targets for part in other.values()]
    assert not any(part.lost() for part in other.values())


@pytest.mark.slow
def test_the_owner_declines_or_agrees_on_a_terminal(office):
    submit(office.builder, "1.1.0")
    for text, status, versions in (("", 1, ["1.0.0"]), ("y", 0, ["1.0.0", "1.1.0"])):
        with asking(office.alice) as (process, answer):
            answer(text)
            assert (process.wait(), office.server.versions()) == (status, versions)
    assert rollouts(office) == ["1.1.0"]


@pytest.mark.slow
def test_an_interrupted_submission_continues_and_repairs_damaged_files(office, monkeypatch):
    builder = office.builder
    monkeypatch.setattr(transport, "PAUSES", (0, 0))
    with contextlib.closing(Relay(builder.variables["PROA_SERVER"])) as relay:
        builder.variables["PROA_SERVER"], relay.limit = relay.url, 11_000_000
        assert submit(builder, "1.1.0", size=4_000_000).status == 16
        assert not waiting(office.alice)
        relay.sent = 0
        assert submit(builder, "1.1.0", size=4_000_000).status == 0
        assert relay.sent < 2_200_000
        files = office.server.repository.glob(".waiting/files/*")
        max(files, key=lambda path: path.stat().st_size).write_bytes(bytes(4_000_000))
        assert office.alice.run("sign --yes").status == 4
        assert submit(builder, "1.1.0", size=4_000_000).status == 0
    office.alice.ok("sign --yes")


@pytest.mark.slow
@pytest.mark.parametrize("lost_answer", [False, True])
@pytest.mark.parametrize(
    ("operation", "skipped"),
    [("submit_draft", 0), ("submit_draft", 1), ("start_rollout", 0), ("finish_waiting", 0)],
)
def test_signing_again_finishes_the_job(office, monkeypatch, operation, skipped, lost_answer):
    call, seen = Client.call, []

    def failing(client, function, *arguments):
        seen.append(function.__name__)
        if function.__name__ != operation or seen.count(operation) <= skipped:
            return call(client, function, *arguments)
        if lost_answer:
            call(client, function, *arguments)
        raise UserError("cut off", kind=ErrorKind.UNREACHABLE)

    submit(office.builder, "1.1.0", "lxc")
    with monkeypatch.context() as patched:
        patched.setattr(Client, "call", failing)
        assert office.alice.run("sign --yes --allow-back").status == 16
    office.alice.ok("sign --yes --allow-back")
    assert rollouts(office) == ["1.1.0"] and "1.1.0" in office.alice.json("repo list")["back"]
    assert "No release waits" in office.alice.ok("sign").out


@pytest.mark.slow
def test_the_server_and_the_commands_can_be_killed(tmp_path):
    office = computers(tmp_path)
    alice, server, builder = office.alice, office.server, office.builder
    alice.log_in(server, "", "ship")
    builder.log_in(server, "", "publish")
    release, repository = builder.release("1.1.0", "lxc", size=40_000_000), server.repository

    @contextlib.contextmanager
    def started(host, *arguments):
        options = {"env": host.environment, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([*PROA, *arguments], **options) as process:
            try:
                yield process
            finally:
                process.kill()

    @contextlib.contextmanager
    def serving():
        keys = server.home / "keys/online"
        with started(server, "serve", "--listen", ":0", "--online-keys", keys) as process:
            url = process.stdout.readline().split()[-1]
            alice.variables["PROA_SERVER"] = builder.variables["PROA_SERVER"] = url
            yield url

    with serving() as url:
        start_fleet(office, url)
    submitting, signing = ("publish", release, "--to-sign", "--no-payloads"), ("sign", "--yes")
    for host, command, pattern in (
        (builder, submitting, f".uploads/{manifest_of(release).files['usr.verity'].sha256}"),
        (builder, submitting, ".waiting/files/*"),
        (builder, submitting, None),
        (alice, signing, "targets/1.1.0/.new-*"),
        (alice, signing, "metadata/2.targets.json"),
        (alice, signing, None),
    ):
        with serving(), started(host, *command) as process:
            while pattern and not any(repository.glob(pattern)):
                assert process.poll() is None
                time.sleep(0.001)
            assert pattern or process.wait() == 0
        assert machine(office).fetch("1.0.0/usr.erofs")
    assert machine(office).fetch("1.1.0/usr.erofs") and rollouts(office) == ["1.1.0"]
    assert not list(repository.glob(".waiting/files/*"))


def manifest_of(release):
    return manifest.load((release / manifest.MANIFEST).read_bytes())
