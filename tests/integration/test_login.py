"""Test ``proa login``, ``proa logout``, and commands that use a server."""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import socket
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from proa.cli import main
from proa.cli.common import runner
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.run import ServerSettings
from proa.server.updates.checks import CheckRequest
from proa.wire.omaha import Request
from support import fleet, released, server, wires
from support.nodes import ROLLED_BACK

ODD = "'; DROP TABLE machine; --"
# Each line has the exit status, then whether it changes something, then the command.
SESSION = f"""
0 + channel set alpha 1.0.0
7 - channel set alpha 9.9.9
7 - channel set gamma 1.0.0
1 - channel set 'a\nb' 1.0.0 --create
0 - channel list
0 + group set web --channel alpha
1 - group set "{ODD}" --channel alpha
0 - group list
14 - rollout start alpha 1.1.0
0 + machines approve --all
0 + machines revoke m3
0 + machines approve m3
0 + machines pin m4
0 + machines unpin m4
0 + machines label "{ODD}" "note={ODD}" old-
2 - machines label m1 'note=a\nb'
0 - machines --label "note={ODD}"
0 - machines --no-missing --trust unsigned --limit 2
0 - machines --search "{ODD}"
0 - machines --log failed
7 - machines pin 'm\n1'
0 + machines remove failed
0 + rollout start alpha 1.1.0 --canary m1 --approve-wave 2 --stop-above 0.5%
0 - rollout
0 - why m2
0 - why "{ODD}"
7 - why nobody
0 + rollout stop
7 - rollout stop 'a\nb'
0 + rollout continue
0 + rollout back
0 - rollout --all
0 + reboots limit web 2
0 + reboots resume web
7 - reboots unlock m1
0 - reboots
0 + cluster new c --url https://updates.example.org
13 - cluster new c
0 + cluster token c --uses 2 --url https://updates.example.org
0 - cluster list
7 - cluster revoke 00000000
7 - cluster expel c m1
0 + cluster delete c
0 + token create bob --scope view --valid 7d
13 - token create bob --scope view
0 + token revoke bob
7 - token revoke "{ODD}"
0 - token list
0 - activity --reports
"""


@pytest.fixture
def proa(monkeypatch, capsys, tmp_path):
    """Return a function that runs the command on a workstation."""
    monkeypatch.setenv("PROA_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(runner, "interruptible", lambda: None)

    def run(line: str, stdin: str = "") -> SimpleNamespace:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        capsys.readouterr()
        status = main.main(shlex.split(line))
        out, err = capsys.readouterr()
        return SimpleNamespace(status=status, out=out, err=err)

    return run


def populate(database, repo) -> str:
    """Add machines to a database, and return a token."""
    apps = [fleet.app(name) for name in ("m1", "m2", "m3", "m4", ODD)]
    apps.append(fleet.app("failed", events=(replace(ROLLED_BACK, log="a\nlog"),)))
    with fleet.opened(database, repo) as one:
        one.answer([CheckRequest(Request((app,)), "http://u", "10.0.0.9") for app in apps])
        return tokens.create_token(one.context, "alice", Scope.ADMIN).token


@pytest.fixture
def remote(in_memory, small_repository):
    token = populate(in_memory / "remote.db", small_repository)
    with server.running(ServerSettings(small_repository, in_memory / "remote.db", port=0)) as url:
        yield SimpleNamespace(url=url, token=token, port=int(url.rpartition(":")[2]))


def comparable(text: str) -> str:
    """Hide times, random tokens and certificates, and who has run a command."""
    text = re.sub(r"(?<=BEGIN CERTIFICATE-----)[^-]+", "RANDOM", text)
    text = re.sub(
        r"\d{4}-\d\d-\d\d[T ][\d:]+Z?|\d\d:\d\d|\d+ (s|sec|second)s? ago|just now", "T", text
    )
    text = re.sub(r"\b[0-9a-f]{8}\b([.#][\w-]+)?", "TOKEN", text)
    return re.sub(r" +", " ", re.sub(r"[\w-]+@[\w.-]+", "alice", text))


@pytest.mark.parametrize("form", ["", pytest.param(" --json", marks=pytest.mark.slow)])
def test_commands_do_the_same_on_the_host_and_from_a_workstation(
    proa, remote, in_memory, small_repository, monkeypatch, form
):
    home = in_memory / "host"
    populate(home / "server.db", small_repository)
    (home / "repository").symlink_to(small_repository)
    monkeypatch.setenv("PROA_HOME", str(home))
    assert proa(f"login {remote.url}", remote.token).status == 0
    notice = f"Changed the database {home}/server.db on {os.uname().nodename}.\n"
    for status, effect, line in re.findall(r"(?ms)^(\d+) ([+-]) (.*?)\n(?=\d+ [+-] |\Z)", SESSION):
        here, there = proa(f"{line}{form} --server local"), proa(line + form)
        assert here.status == there.status == int(status), (line, here.err, there.err)
        assert comparable(here.out) == comparable(there.out), line
        said = there.err.replace(f"Changed the server {remote.url}.\n", notice)
        assert (notice in said) == (effect == "+"), line
        own = here.err.replace(str(home / "repository"), str(small_repository))
        assert comparable(own) == comparable(said), line
        if form and status == "0":
            json.loads(there.out)


def test_login_saves_the_token_for_its_owner_and_logout_forgets_it(proa, remote, tmp_path):
    done = proa(f"login {remote.url}/v1/update/", f"{remote.token}\r\n")
    assert done.out == f"Logged in to {remote.url} as alice.\n"
    saved = tmp_path / "home/logins.json"
    assert saved.stat().st_mode & 0o777 == 0o600
    assert "m1" in proa("machines").out
    assert "no server database" in proa("machines --server local").err
    assert proa(f"machines --server {remote.url} --db x").status == 2
    assert proa("logout").out == f"Logged out of {remote.url}.\n"
    assert remote.token not in saved.read_text()
    assert "no server database" in proa("machines").err
    assert "not logged in" in proa(f"machines --server {remote.url}").err
    assert proa("logout").out == "You were not logged in.\n"


def test_a_token_that_is_not_accepted_is_explained_and_not_saved(proa, remote, tmp_path):
    for token in ("", "password", remote.token[:9] + "A" * 32):
        assert proa(f"login {remote.url}", token).status == 15
    assert not (tmp_path / "home/logins.json").exists()
    proa(f"login {remote.url}", remote.token)
    proa(f"login {remote.url}", proa("token create bob --scope view").out)
    done = proa("channel set alpha 1.0.0")
    assert done.status == 15 and "needs the scope operate, but the token bob has view" in done.err


def test_a_token_that_got_lost_can_be_replaced(proa, remote):
    assert proa(f"login {remote.url}", remote.token).status == 0
    lost, new = (proa("token create bob --scope view --replace").out for _ in range(2))
    assert "--replace" in proa("token create bob --scope view").err
    assert "was revoked" in proa(f"login {remote.url}", lost).err
    assert proa(f"login {remote.url}", new).status == 0


def test_a_build_machine_that_cannot_sign_is_not_told_to_ship(proa, tmp_path):
    assert proa(f"keys init --dir {tmp_path}/own").status == 0
    assert "--scope publish" in proa(f"keys builder --dir {tmp_path}/own --out {tmp_path}/b").out


def test_the_token_of_a_script_goes_only_to_its_server(proa, remote, monkeypatch):
    monkeypatch.setenv("PROA_SERVER", remote.url)
    monkeypatch.setenv("PROA_TOKEN", remote.token)
    assert proa("machines").status == 0
    assert "not logged in" in proa(f"machines --server {remote.url}/other").err


def test_a_server_that_is_down_is_named(proa, monkeypatch):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        monkeypatch.setenv("PROA_TOKEN", "0" * 8 + "." + "A" * 32)
        done = proa(f"rollout stop alpha --server {url}")
    assert done.status == 16
    assert f"cannot reach the server {url}: " in done.err and "refused" in done.err


def test_a_change_without_an_answer_may_have_been_made(proa, monkeypatch):
    with wires.serving(wires.Webhook()) as silent:
        silent.status = 0
        monkeypatch.setenv("PROA_TOKEN", "0" * 8 + "." + "A" * 32)
        done = proa(f"rollout stop alpha --server {silent.url}")
    assert done.status == 16 and "may have been made" in done.err


@pytest.mark.parametrize("url", ["localhost:1", "ftp://localhost", "http://a:hunter2@localhost"])
def test_an_invalid_url_is_rejected_without_showing_it(proa, url):
    for line in (f"login {url}", f"machines --server {url}"):
        done = proa(line)
        assert done.status == 2 and "not the URL of a server" in done.err and url not in done.err


def test_login_needs_tls_for_other_hosts(proa):
    done = proa("login http://updates.invalid")  # without a token, so nothing could be sent
    assert done.status == 2 and "--insecure" in done.err


def test_a_wrong_path_is_explained(proa, remote):
    assert proa(f"login {remote.url}/api/v1/", remote.token).status == 0
    for path in ("/repository", "/api/v1/machines"):
        done = proa(f"login {remote.url}{path}", remote.token)
        assert done.status == 16 and "Check the URL" in done.err


def test_a_server_can_be_below_a_path_of_a_proxy_with_a_private_authority(
    proa, remote, tmp_path, monkeypatch
):
    with wires.serving(wires.Proxy(remote.port, tmp_path)) as proxy, socket.socket() as unused:
        for url in (proxy.url, proxy.url.replace("https", "HTTPS")):
            done = proa(f"login {url}", remote.token)
            assert done.status == 16 and "SSL_CERT_FILE" in done.err
        monkeypatch.setenv("SSL_CERT_FILE", str(proxy.authority))
        done = proa(f"login {proxy.url.removesuffix('/proa')}", remote.token)
        assert done.status == 16 and "Check the URL" in done.err
        assert proa(f"login {proxy.url}/", remote.token).status == 0
        monkeypatch.delenv("SSL_CERT_FILE")  # the login remembers it
        assert f"Changed the server {proxy.url}." in proa("channel set alpha 1.1.0").err
        assert proa("why nobody").status == 7
        unused.bind(("127.0.0.1", 0))
        proxy.port = unused.getsockname()[1]
        done = proa("machines")
        assert done.status == 16 and "its proxy cannot reach it" in done.err


@pytest.mark.slow
@pytest.mark.parametrize("commit", released.BEFORE_0_2_0)
def test_a_released_server_needs_an_upgrade(proa, commit):
    command = [sys.executable, "-m", "proa.cli", "serve", "--listen", "127.0.0.1:0"]
    environment = os.environ | {"PYTHONPATH": str(released.sources(commit) / "src")}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as old:
        try:
            url = old.stdout.readline().removeprefix("listening on ").strip()
            done = proa(f"login {url}", "0" * 8 + "." + "A" * 32)
        finally:
            old.kill()
    assert done.status == 16 and "upgrade proa on the server" in done.err
