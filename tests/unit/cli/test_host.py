"""Missing system packages are named, and installed only if root has run the launcher."""

import os

import pytest

from proa.cli import host, main


@pytest.fixture
def apt(proa, tmp_path, monkeypatch):
    """Let `proa down` need a missing package, and return the log of a fake apt-get."""
    program = tmp_path / "apt-get"
    # Installing fails until the package lists exist, like in a new container.
    program.write_text(
        '#!/bin/sh\necho "$DEBIAN_FRONTEND $*" >> log\n'
        "case $* in *update*) : > lists ;; *) [ -e lists ] ;; esac\n"
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PROA_COMMAND", "./proa")
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setitem(host.NEEDS, "down", {"one": "not-here", "dash": "sh", "two": "/not/here"})
    return tmp_path / "log"


def test_root_updates_the_package_lists_if_needed(proa, apt):
    assert proa("down").status == 0
    calls = [line.split() for line in apt.read_text().splitlines()]
    assert [call[-1] for call in calls] == ["two", "update", "two"]
    assert {call[0] for call in calls} == {"noninteractive"}


def test_wrong_arguments_install_nothing(proa, apt):
    assert proa("down --fast").status == 2
    assert not apt.exists()


def test_other_users_get_the_command(proa, apt, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    commands = "sudo apt-get update\n    sudo apt-get install --no-install-recommends one two\n"
    assert commands in proa("down").err


def test_an_installed_proa_installs_nothing(proa, apt, monkeypatch):
    monkeypatch.delenv("PROA_COMMAND")
    assert proa("down").status == 3
    assert not apt.exists()


def test_systems_without_apt_get_the_names(proa, apt, monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    assert "two\n  These are Debian's names. Install them with your" in proa("down").err


@pytest.mark.parametrize("command", ["up", "test", "lock --out a.lock"])
def test_systems_without_apt_cannot_build(proa, monkeypatch, command):
    monkeypatch.setenv("PATH", "/nowhere")
    result = proa(command)
    assert result.status == 3
    assert "needs Debian 12, Debian 13 or Ubuntu 24.04" in result.err


def test_apts_errors_are_shown(proa, apt):
    apt.with_name("apt-get").write_text("#!/bin/sh\necho 'E: no space left'; exit 100\n")
    assert "E: no space left" in proa("down").err


@pytest.mark.parametrize(
    ("user", "command", "needed"), [(1000, "up", True), (1000, "ssh", False), (0, "up", False)]
)
def test_only_builds_without_root_need_uidmap(user, command, needed, monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.setattr(os, "geteuid", lambda: user)
    assert ("uidmap" in host.missing(main.parse([command]))) == needed


def test_the_quick_tests_need_no_package(monkeypatch):
    monkeypatch.setenv("PATH", "/nowhere")
    assert host.missing(main.parse(["test"]))
    assert not host.missing(main.parse(["test", "--quick"]))
