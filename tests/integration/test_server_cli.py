"""Test ``proa keys``, ``publish``, ``repo``, ``serve``, ``channel``, ``group`` and ``machines``."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from proa.cli import main
from proa.wire import manifest, omaha
from proa.wire.omaha import AppRequest, Event, Request
from support.hosts import Host
from support.releases import make_release


class Shell:
    """Runs ``proa`` with everything below one directory, and in this process unless it serves."""

    def __init__(self, home: Path) -> None:
        self.home = home
        source = Path(manifest.__file__).parents[2]
        self.environment = os.environ | {"PROA_HOME": str(home), "PYTHONPATH": str(source)}

    def __call__(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        result = Host(self.home).run(list(map(str, arguments)))
        return subprocess.CompletedProcess(arguments, result.status, result.out, result.err)

    def ok(self, *arguments: str | Path) -> str:
        result = self(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    @contextmanager
    def serve(self, *arguments: str) -> Iterator[tuple[str, subprocess.Popen[str]]]:
        command = [sys.executable, "-m", "proa.cli", "serve", "--listen", "127.0.0.1:0"]
        with subprocess.Popen(
            [*command, *arguments], env=self.environment, stdout=subprocess.PIPE, text=True
        ) as process:
            assert process.stdout is not None
            try:
                yield process.stdout.readline().removeprefix("listening on ").strip(), process
            finally:
                process.kill()


@pytest.fixture
def proa(tmp_path: Path) -> Shell:
    return Shell(tmp_path / "home")


@pytest.fixture
def published(proa: Shell, tmp_path: Path) -> Shell:
    proa.ok("keys", "init")
    proa.ok("publish", make_release(tmp_path / "r", "1.1.0"), "--no-payloads")
    return proa


def test_a_published_release_is_offered_to_a_machine(published: Shell) -> None:
    proa = published
    assert "Channel alpha now points to 1.1.0" in proa.ok("channel", "set", "alpha", "1.1.0")
    assert "web" in proa.ok("group", "set", "web", "--channel", "alpha")
    online = str(proa.home / "keys" / "online")
    with proa.serve("--online-keys", online) as (url, process):
        failure = Event(3, 0, 44, error_version="1.0.5", reason="no\x1b[31m answer")
        app = AppRequest(
            omaha.DEFAULT_APP_ID,
            "1.0.0",
            "web",
            "b",
            "m1",
            machine_alias="web-1",
            update_check=True,
            events=(failure,),
        )
        answer = httpx.post(url + "/v1/update/", content=omaha.dump_request(Request((app,))))
        check = omaha.load_response(answer.content).apps[0].update_check
        assert check is not None and check.version == "1.1.0"
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
    shown = proa.ok("machines")
    assert "web-1" in shown and "1.1.0 offered" in shown
    assert "update to 1.0.5 failed" in shown
    assert "\x1b" not in shown, "control characters are replaced"
    (machine,) = json.loads(proa.ok("machines", "--json"))
    assert machine["last_failure"]["version"] == "1.0.5"
    assert machine["status"] == "offered"
    groups = json.loads(proa.ok("group", "list", "--json"))
    assert {"name": "web", "channel": "alpha", "machines": 1} in groups


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_stops_the_server_with_status_0(published: Shell, number: signal.Signals) -> None:
    with published.serve() as (url, process), httpx.Client() as client:
        assert client.get(url + "/healthz").json()["versions"] == 1
        process.send_signal(number)  # The client keeps its connection open.
        assert process.wait(30) == 0


def test_a_release_is_only_accepted_by_its_channels(proa: Shell, tmp_path: Path) -> None:
    proa.ok("keys", "init")
    release = make_release(tmp_path / "r", "1.1.0", channels=("alpha", "beta"))
    shown = proa.ok("publish", release, "--no-payloads")
    assert "next: proa rollout start alpha 1.1.0\n  next: proa rollout start beta 1.1.0" in shown
    assert json.loads(proa.ok("publish", release, "--no-payloads", "--json"))["channels"] == [
        "alpha",
        "beta",
    ]
    proa.ok("channel", "set", "beta", "1.1.0")
    result = proa("channel", "set", "stable", "1.1.0")
    assert result.returncode == 12
    assert "cannot set channel stable: 1.1.0 was built for alpha, beta" in result.stderr
    assert "--force" in result.stderr
    channels = {c["name"]: c["version"] for c in json.loads(proa.ok("channel", "list", "--json"))}
    assert channels == {"alpha": None, "beta": "1.1.0", "stable": None}
    proa.ok("channel", "set", "stable", "1.1.0", "--force")


def test_a_build_needs_a_version(proa: Shell) -> None:
    result = proa("build", "--out", proa.home / "out")
    assert result.returncode == 2
    assert "the release has no version" in result.stderr and "version = " in result.stderr


def test_a_channel_needs_a_published_version(published: Shell) -> None:
    result = published("channel", "set", "alpha", "9.9.9")
    assert result.returncode == 7
    assert "cannot set channel alpha: version 9.9.9 is not published" in result.stderr
    assert "Published versions: 1.1.0." in result.stderr
    result = published("channel", "set", "alhpa", "1.1.0")
    assert result.returncode == 7
    assert "there is no channel alhpa" in result.stderr and "--create" in result.stderr
    published.ok("channel", "set", "canary", "1.1.0", "--create")
    channels = json.loads(published.ok("channel", "list", "--json"))
    assert [c["version"] for c in channels] == [None, None, "1.1.0", None]
    published.ok("repo", "withdraw", "1.1.0")
    result = published("channel", "set", "alpha", "1.1.0")
    assert result.returncode == 7 and "withdrawn" in result.stderr


def test_a_group_needs_an_existing_channel_and_a_valid_name(published: Shell) -> None:
    result = published("group", "set", "web", "--channel", "nowhere")
    assert result.returncode == 7 and "no channel nowhere" in result.stderr
    result = published("group", "set", "web\x1b", "--channel", "alpha")
    assert result.returncode == 1 and "not a valid group name" in result.stderr


def test_a_published_version_cannot_change(published: Shell, tmp_path: Path) -> None:
    again = json.loads(published.ok("publish", tmp_path / "r", "--no-payloads", "--json"))
    assert again["new"] is False
    other = make_release(tmp_path / "other", "1.1.0", content=b"other")
    result = published("publish", other)
    assert result.returncode == 5 and "different content" in result.stderr
    altered = make_release(tmp_path / "altered", "1.2.0")
    (altered / manifest.UKI).write_bytes(b"MZ")
    result = published("publish", altered)
    assert result.returncode == 4 and "does not match the manifest" in result.stderr
    result = published("publish", tmp_path / "nothing")
    assert result.returncode == 4 and "cannot read" in result.stderr
    versions = json.loads(published.ok("repo", "list", "--json"))["versions"]
    assert [v["version"] for v in versions] == ["1.1.0"]


def test_concurrent_publishes_all_succeed(published: Shell, tmp_path: Path) -> None:
    releases = [make_release(tmp_path / v, v) for v in ("2.0.0", "2.1.0", "2.2.0")]
    command = [sys.executable, "-m", "proa.cli", "publish", "--no-payloads"]
    running = [
        subprocess.Popen([*command, str(r)], env=published.environment, stderr=subprocess.DEVNULL)
        for r in releases
    ]
    assert [process.wait(120) for process in running] == [0, 0, 0]
    versions = json.loads(published.ok("repo", "list", "--json"))["versions"]
    assert [v["version"] for v in versions] == ["1.1.0", "2.0.0", "2.1.0", "2.2.0"]


def test_a_rotated_key_reaches_the_repository(published: Shell) -> None:
    assert "repo resign" in published.ok("keys", "rotate", "timestamp")
    assert "Signatures expire: timestamp" in published.ok("repo", "resign")
    assert (published.home / "repository" / "metadata" / "2.root.json").exists()
    shown = json.loads(published.ok("keys", "list", "--json"))
    assert shown["root_version"] == 2
    published.ok("repo", "refresh")
    assert "Root 2 expires" in published.ok("keys", "list")


def test_secrets_are_never_printed(proa: Shell, tmp_path: Path, capfd, caplog) -> None:
    secret = tmp_path / "passphrase"
    secret.write_text("correct horse\n")
    results = [
        proa("keys", "init", "--passphrase-file", secret),
        proa("keys", "list"),
        proa("keys", "rotate", "root", "--passphrase-file", secret),
        proa("keys", "rotate", "root"),
        proa("publish", make_release(tmp_path / "r"), "--no-payloads", "--passphrase-file", secret),
        proa("repo", "resign"),
    ]
    assert [result.returncode for result in results] == [0, 0, 0, 3, 0, 3]
    keys = [file.read_text().splitlines()[1] for file in proa.home.rglob("*.pem")]
    printed = [*capfd.readouterr(), caplog.text, *(one.stdout + one.stderr for one in results)]
    for text in (*keys, "correct horse", "PRIVATE"):
        assert text not in "".join(printed)


def test_lifetimes_can_be_set_and_are_validated(published: Shell, capsys) -> None:
    published.ok("repo", "refresh", "--expires-timestamp", "10s")
    expires = json.loads(published.ok("repo", "list", "--json"))["expires"]
    assert expires["timestamp"] < expires["snapshot"] < expires["targets"] < expires["root"]
    with pytest.raises(SystemExit, match="2"):
        main.parse(["repo", "refresh", "--expires-timestamp", "soon"])
    assert "write it like 90d" in capsys.readouterr().err


def test_errors_name_what_is_missing(proa: Shell, tmp_path: Path) -> None:
    result = proa("publish", make_release(tmp_path / "r"))
    assert result.returncode == 3 and "proa keys init" in result.stderr
    result = proa("repo", "list")
    assert result.returncode == 8 and "no repository in" in result.stderr
    result = proa("machines")
    assert result.returncode == 9 and "no server database" in result.stderr
    result = proa("serve", "--listen", "nonsense")
    assert result.returncode == 2 and "127.0.0.1:8080" in result.stderr
    result = proa("serve", "--listen", ":0", "--online-keys", tmp_path / "none")
    assert result.returncode == 3 and "cannot read the online keys" in result.stderr
