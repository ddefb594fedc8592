"""Commands answer common mistakes with a message or a warning."""

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from proa import paths
from proa.cli import host
from proa.factory import privileges
from proa.server import run as server
from proa.testbed import up
from proa.testbed.machines.shell import ShellError
from support.releases import make_payload, make_release


@pytest.fixture
def published(proa):
    proa("keys init")
    make_release(Path("release"), "1.1.0")
    assert proa("publish release --no-payloads").status == 0


@pytest.mark.parametrize(
    "line",
    [
        "build --version 1.2.0 --out {}",
        "build --version 1.2.0 --out new --recipe {}",
        "channel list --db {}",
        "channel set alpha 1.1.0 --repo {}",
        "config validate {}",
        "image qemu --release {} --out new",
        "image qemu --release release --out {}",
        "init {}",
        "init --ssh-key {}",
        "iso cidata --hostname a --config {} --out new",
        "iso customize {} --config config --out new",
        "keys init --dir {}",
        "keys list --dir {}",
        "keys rotate root --dir {}",
        "keys secure-boot --dir {}",
        "machines --db {}",
        "payload apply {} --out new",
        "payload make --full {} --out new",
        "payload show {}",
        "publish {}",
        "publish release --no-payloads --keys {}",
        "publish release --no-payloads --repo {}",
        "repo list --repo {}",
        "repo refresh --online-keys {}",
        "repo resign --repo {}",
    ],
)
def test_an_unusable_path_is_named(proa, published, line):
    Path("config").write_text("#cloud-config\nhostname: a\n")
    Path("binary").write_bytes(b"\xff" * 200)
    Path("loop").symlink_to("loop")
    for path in ("binary", "binary/below", "loop", "long" * 80):
        result = proa(line.format(path))
        assert result.status, path
        assert path[:4] in result.out + result.err


@pytest.mark.parametrize("name", ["PROA_HOME", "PROA_CACHE"])
def test_a_file_in_place_of_proas_directories_is_named(proa, published, monkeypatch, name):
    monkeypatch.setenv(name, "release/usr.erofs")
    assert "release/usr.erofs" in proa("publish release --no-payloads").err


@pytest.mark.parametrize("command", ["iso customize --config config", "payload apply p --source"])
def test_an_empty_image_is_named(proa, command):
    Path("config").write_text("#cloud-config\nhostname: a\n")
    make_payload(make_release(Path("release")), Path("p"))
    Path("blank").touch()
    assert "blank" in proa(f"{command} blank --out new").err


def test_a_directory_as_database_keeps_its_mode(proa):
    Path("data").mkdir(0o700)
    assert proa("channel list --db data").status == 9
    assert Path("data").stat().st_mode & 0o777 == 0o700


def test_an_ascii_terminal_gets_the_message():
    done = subprocess.run(
        [sys.executable, "-m", "proa.cli", "config", "validate", "-"],
        input="#cloud-config\nmüll: 1\n".encode(),
        env=os.environ | {"PYTHONIOENCODING": "ascii", "PYTHONPATH": str(paths.PACKAGE.parent)},
        capture_output=True,
        check=False,
    )
    assert rb"m\xfcll" in done.stdout


@pytest.mark.parametrize("command", ["up", "status", "console", "down", "ssh"])
def test_a_machine_is_chosen_with_name(proa, command):
    Path("proa_home/machines/web-1").mkdir(parents=True)
    assert "use --name web-1" in proa(f"{command} web-1").err


@pytest.mark.parametrize("status", [255, None])
def test_status_of_a_machine_that_does_not_answer(proa, monkeypatch, status):
    machine = MagicMock(**{"record.server": None, "record.started": 0})
    machine.shell().__enter__().run.side_effect = ShellError("proactl", status, "")
    monkeypatch.setattr(up, "existing", lambda *_, **__: machine)
    monkeypatch.setattr(up, "describe", str)
    assert "does not answer" in proa("status").out


def test_a_join_url_that_only_this_host_can_reach(proa):
    with server.create(
        server.ServerSettings(Path("r"), Path("proa_home/server.db"), port=0), print
    ):
        pass
    assert "cannot reach 127.0.0.1" in proa("cluster new").err
    assert "cannot reach 127.0.0.1" in proa("cluster token default --json").err
    assert "warning" not in proa("cluster token default --url https://example.org").err


def test_serve_warns_of_a_wrong_repository(proa, published, monkeypatch):
    monkeypatch.setattr(server, "serve", lambda *_: None)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    assert proa("serve").err == ""
    for path in ("missing", "release", "release/usr.erofs"):
        assert f"warning: cannot read the repository {path}" in proa(f"serve --repo {path}").err


@pytest.mark.parametrize(
    "line", ["channel set alpha 1.1.0", "group set web --channel alpha", "reboots limit web 2"]
)
def test_a_change_names_its_database(proa, published, tmp_path, line):
    assert f"Changed the database {tmp_path}/proa_home/server.db on " in proa(line).err


def test_a_channel_with_a_withdrawn_version(proa, published):
    proa("channel set alpha 1.1.0")
    assert proa("channel list").err == ""
    proa("repo withdraw 1.1.0")
    assert "1.1.0 was withdrawn, so alpha" in proa("channel list").err
    assert json.loads(proa("channel list --json").out)[0]["withdrawn"]


def test_a_build_of_a_published_version_warns_first(proa, published, monkeypatch):
    monkeypatch.setattr(host, "NEEDS", {})
    monkeypatch.setattr(privileges, "become_root", lambda: None)
    monkeypatch.setattr("proa.factory.build.build", lambda *_: Path("release"))
    assert proa("build --version 1.1.0 --out a").err.startswith("warning: 1.1.0 is already")
    assert "warning" not in proa("build --version 1.2.0 --out a").err


def test_status_without_a_test_machine_names_the_fleet(proa, monkeypatch):
    monkeypatch.setenv("PROA_SERVER", "https://updates.example.org")
    result = proa("status")
    assert result.status == 1
    hint = result.err.splitlines()[1]
    assert "https://updates.example.org" in hint and hint.endswith("status --fleet")
