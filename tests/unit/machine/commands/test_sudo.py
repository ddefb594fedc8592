"""Without root, a command continues with sudo or asks for it. It never gives a false answer."""

from __future__ import annotations

import importlib
import json
import os
from pathlib import Path

import pytest

from proa.machine.cloudconfig.machine import Machine
from proa.machine.commands import coreos_cloudinit, proactl, proactl_start, sudo
from proa.machine.system.machine import Completed, System

WITH_SUDO = (
    *("proactl status --json", "proactl slots", "proactl containers", "proactl identity"),
    *("proactl health", "proactl cluster status", "proactl reboot status"),
    *("locksmithctl status", "locksmithctl set-max 3", "locksmithctl lock"),
    *("update_engine_client -status", "update_engine_client -check_for_update"),
)
CHANGING = (
    *("proactl rollback", "proactl update --check", "proactl reset --yes", "proactl reboot"),
    *("proactl reboot --cancel", "proactl reboot stop", "proactl cluster resize 3"),
    *("proactl config diff x", "proactl config revert", "proactl extension enable x"),
    *("proactl health --boot", "proactl identity keep", "locksmithctl send-need-reboot"),
    *("proa_install /dev/none", "coreos_install -d /dev/none"),
)


class Restarted(BaseException):
    pass


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a command as a user who cannot read the file ``private``."""
    real_open = Path.open

    def execv(_, command):
        raise Restarted(*command)

    def run(line, *, sudoer, private="var/lib/proa/cluster/joined.json"):
        def restricted_open(path, *arguments, **options):
            if path == tmp_path / private:
                raise PermissionError(13, "Permission denied", str(path))
            return real_open(path, *arguments, **options)

        def ask_sudo(command, _):
            assert command[:3] == ["/usr/bin/sudo", "--non-interactive", "--list"]
            return Completed(int(not sudoer), "")

        for path in (tmp_path / private, tmp_path / "etc/proa/health.d/check"):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
        monkeypatch.setattr(Path, "open", restricted_open)
        program, *arguments = line.split()
        main = importlib.import_module(f"proa.machine.commands.{program}").main
        return main(arguments, System(tmp_path, run=ask_sudo))

    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(os, "execv", execv)
    monkeypatch.setattr(sudo, "is_needed", lambda _: True)
    return run


@pytest.mark.parametrize("line", WITH_SUDO)
def test_read_only_commands_and_those_of_coreos_continue_with_sudo(run, line):
    with pytest.raises(Restarted) as restarted:
        run(line, sudoer=True)
    words = [word for word in restarted.value.args if word and not word.endswith("=")]
    assert " ".join(words) == f"/usr/bin/sudo --non-interactive /usr/bin/{line}"


@pytest.mark.parametrize("line", [*WITH_SUDO, *CHANGING])
def test_other_users_and_other_commands_ask_for_sudo(run, line, capsys):
    assert run(line, sudoer=line in CHANGING) == (2 if "install" in line else 1)
    output = capsys.readouterr()
    assert "run it with sudo" in output.err.lower()
    assert json.loads(output.out)["code"] == 1 if "--json" in line else not output.out


@pytest.mark.parametrize(
    ("line", "private"),
    [
        ("locksmithctl status", "run/systemd/system/locksmithd.service.d/20-cloudinit.conf"),
        ("locksmithctl -endpoint http://127.0.0.1:0 status", "etc/coreos/update.conf"),
    ],
)
def test_an_unreadable_file_is_not_taken_for_a_missing_one(run, line, private, capsys):
    assert run(line, sudoer=False, private=private) == 1
    assert f"{private}'; run it with sudo" in capsys.readouterr().err


def test_locksmithctl_passes_its_variables_through_sudo(run, monkeypatch):
    monkeypatch.setenv("LOCKSMITHCTL_GROUP", "web")
    with pytest.raises(Restarted, match="--group=web"):
        run("locksmithctl status", sudoer=True)


@pytest.mark.usefixtures("run")
def test_coreos_cloudinit_needs_root_only_to_apply(tmp_path, capsys):
    (tmp_path / "data").write_text("#cloud-config\nhostname: web\n")
    machine, source = Machine(tmp_path, print, print), f"-from-file={tmp_path}/data"
    assert coreos_cloudinit.main([source, "-validate"], machine) == 0
    assert coreos_cloudinit.main([source], machine) == 1
    assert "run it with sudo" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("sudo_status", "expected"),
    [(0, (0, "/usr/bin/proactl status --json\n", "warning\n")), (1, (7, "", ""))],
)
def test_the_status_tries_sudo_first_and_hides_a_failure(monkeypatch, capfd, sudo_status, expected):
    script = f'echo "$@"; echo warning >&2; exit {sudo_status}'
    monkeypatch.setattr(proactl_start, "_SUDO", ("/bin/sh", "-c", script, "sudo"))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(proactl, "main", lambda _: 7)
    assert (proactl_start.main(["status", "--json"]), *capfd.readouterr()) == expected
