"""Test builds without root, and the error messages if they are not possible."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from proa.factory import privileges
from proa.wire.errors import UserError


@pytest.mark.parametrize(
    ("user", "problem", "advice"),
    [
        (1000, "failed to execute newuidmap: No such file or directory", "apt-get install uidmap"),
        (1000, 'no line matching user "me" in /etc/subuid: Success', "usermod --add-subuids"),
        (1000, "write failed /proc/self/uid_map: Operation not permitted", "with sudo"),
        (0, "unshare failed: Operation not permitted", "--privileged"),
    ],
)
def test_the_error_says_how_to_make_builds_possible(
    user: int, problem: str, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = subprocess.CompletedProcess([], 1, "", f"unshare: {problem}\n")
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: failed)
    with pytest.raises(UserError, match=r"not possible as this user") as raised:
        privileges.become_root()
    assert problem in raised.value.message
    assert advice in (raised.value.hint or "")


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [("apparmor_restrict_unprivileged_userns", 1, 0), ("unprivileged_userns_clone", 0, 1)],
)
def test_the_remedy_for_restricted_user_namespaces_outlasts_a_reboot(
    name, value, remedy, tmp_path, monkeypatch
):
    (tmp_path / "kernel").mkdir()
    (tmp_path / "kernel" / name).write_text(f"{value}\n")
    failed = subprocess.CompletedProcess([], 1, "", "unshare: Permission denied\n")
    monkeypatch.setattr(privileges, "_SYSCTL", tmp_path)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: failed)
    with pytest.raises(UserError) as raised:
        privileges.check()
    assert f"echo kernel.{name}={remedy} | sudo tee /etc/sysctl.d/" in raised.value.hint


def test_an_ordinary_user_starts_the_same_command_in_a_user_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started: list[list[str]] = []
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(privileges, "check", lambda: None)
    monkeypatch.setattr(os, "execvp", lambda _program, command: started.append(command))
    monkeypatch.setattr(sys, "argv", ["proa", "build", "--out", "r"])
    privileges.become_root()
    assert started[0][:2] == ["unshare", "--user"]
    assert started[0][-5:] == ["-m", "proa.cli", "build", "--out", "r"]


def test_root_stays_in_the_same_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(privileges, "check", lambda: None)
    monkeypatch.setattr(os, "execvp", lambda *_: pytest.fail("started another process"))
    privileges.become_root()
