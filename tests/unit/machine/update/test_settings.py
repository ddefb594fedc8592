"""The settings of the updater and of its unit."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from proa.machine.system.errors import Code
from proa.machine.system.machine import System
from proa.machine.update import settings as config


def settings(root: Path, **files: str) -> config.Config:
    for name, text in files.items():
        path = root / {"own": "etc/proa", "old": "etc/coreos", "usr": "usr/share/proa"}[name]
        path.mkdir(parents=True, exist_ok=True)
        (path / "update.conf").write_text(text)
    return config.read(System(root=root))


def test_the_first_file_that_sets_a_key_wins(tmp_path: Path) -> None:
    result = settings(
        tmp_path,
        own="GROUP=web\n",
        old="GROUP=beta\nREBOOT_STRATEGY=off\n",
        usr="GROUP=stable\nSERVER=http://update.example/v1/update/\nREBOOT_STRATEGY=reboot\n",
    )
    assert (result.group, result.reboot_strategy) == ("web", "off")
    assert result.server == "http://update.example/v1/update/"


def test_updates_are_disabled_without_any_file(tmp_path: Path) -> None:
    assert settings(tmp_path).server == config.DISABLED


def test_lines_are_parsed_as_in_a_shell(tmp_path: Path) -> None:
    text = "# a comment\n\nexport GROUP=\"my group\"\nMACHINE_ALIAS='x' # why\nnot a line\nBAD='\n"
    result = settings(tmp_path, own=text)
    assert (result.group, result.machine_alias) == ("my group", "x")


def test_an_invalid_value_is_only_a_warning(tmp_path: Path) -> None:
    result = settings(tmp_path, own="REBOOT_DELAY=soon\nREBOOT_STRATEGY=etcd_lock\n")
    assert result.reboot_delay == 300
    assert not result.reboots
    assert len(result.warnings) == 2
    assert all("/etc/proa/update.conf" in warning for warning in result.warnings)
    assert "using off" in " ".join(result.warnings)


def test_the_alias_is_the_hostname_by_default(tmp_path: Path) -> None:
    assert settings(tmp_path).machine_alias == ""
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/hostname").write_text("web-1\n")
    assert settings(tmp_path).machine_alias == "web-1"
    assert settings(tmp_path, own="MACHINE_ALIAS=shop").machine_alias == "shop"


@pytest.mark.parametrize("strategy", ["", "best-effort", "quiet"])
def test_only_machines_of_a_cluster_reboot_in_turn_by_default(
    tmp_path: Path, strategy: str
) -> None:
    own = f"REBOOT_STRATEGY={strategy}"
    assert settings(tmp_path, own=own).reboot_strategy == "reboot"
    (tmp_path / "etc/proa/cluster.conf").touch()
    assert settings(tmp_path, own=own).reboot_strategy == "etcd-lock"
    assert settings(tmp_path, own=own).quiet == (strategy != "best-effort")
    assert settings(tmp_path, own="REBOOT_STRATEGY=reboot").reboot_strategy == "reboot"


@pytest.mark.parametrize(
    ("text", "windows"),
    [
        ("REBOOT_WINDOW_START='Sun 4:00'\nREBOOT_WINDOW_LENGTH=1h30m\n", [("Sun 4:00", 5400)]),
        ("REBOOT_WINDOW_START=4:00\nREBOOT_WINDOW_LENGTH=1.5h\n", [("4:00", 5400)]),
        (
            "REBOOT_WINDOWS='Sat,Sun 02:00 Europe/Berlin +2h; Mon..Fri 04:00 +30m'\n",
            [("Sat,Sun 02:00 Europe/Berlin", 7200), ("Mon..Fri 04:00", 1800)],
        ),
    ],
)
def test_reboot_windows(tmp_path: Path, text: str, windows: list[tuple[str, float]]) -> None:
    loaded = settings(tmp_path, old=text)
    assert loaded.reboot_windows == tuple(config.Window(*window) for window in windows)
    assert loaded.warnings == ()


@pytest.mark.parametrize(
    "text",
    [
        "REBOOT_WINDOW_START=4:00\n",
        "REBOOT_WINDOW_LENGTH=1h\n",
        "REBOOT_WINDOW_START=4:00\nREBOOT_WINDOW_LENGTH=soon\n",
        "REBOOT_WINDOWS='Sat 02:00'\n",
        "REBOOT_WINDOWS='+2h'\n",
        "REBOOT_WINDOWS='--version +2h'\n",
        "REBOOT_STRATEGY=fleet-lock\n",
    ],
)
def test_a_machine_with_an_invalid_window_does_not_reboot(tmp_path: Path, text: str) -> None:
    loaded = settings(tmp_path, own=text)
    assert loaded.reboot_problem
    assert loaded.warnings == (f"{loaded.reboot_problem}; the machine does not reboot by itself",)


UNIT = Path(__file__).parents[4] / "os/rootfs/usr/lib/systemd/system/proa-update.service"


def test_the_updater_has_low_priority() -> None:
    lines = [line for line in UNIT.read_text().splitlines() if not line.startswith("#")]
    unit = dict(line.split("=", 1) for line in lines if "=" in line)
    # 100 is the default.
    assert int(unit["CPUWeight"]) < 100
    assert int(unit["IOWeight"]) < 100
    assert unit["IOSchedulingClass"] == "idle"
    assert unit["MemoryMax"] == "64M"


def test_temporary_errors_do_not_fail_the_unit() -> None:
    (line,) = re.findall(r"^SuccessExitStatus=(.*)$", UNIT.read_text(), re.MULTILINE)
    stopped = {"130", "SIGTERM"}  # after and before Python has a handler for the signal
    assert stopped < set(line.split())
    accepted = {Code(int(code)) for code in set(line.split()) - stopped}
    assert {Code.SERVER_UNREACHABLE, Code.NO_ROOM, Code.DOWNLOAD_FAILED} < accepted
    assert not accepted & {Code.OK, Code.UNEXPECTED, Code.SLOT_FAILED, Code.METADATA_UNTRUSTED}


@pytest.mark.parametrize("strategy", ["best-effort", "etcd-lock"])
def test_a_machine_from_the_first_release_keeps_waiting_for_its_owner(tmp_path, strategy):
    kept = tmp_path / "etc/proa/kept-defaults/reboots"
    kept.parent.mkdir(parents=True)
    kept.touch()
    (tmp_path / "etc/proa/update.conf").write_text(f"REBOOT_STRATEGY={strategy}\n")
    loaded = settings(tmp_path)
    assert not loaded.reboots
    assert "delete /etc/proa/kept-defaults/reboots" in loaded.warnings[0]
    kept.unlink()
    assert settings(tmp_path).reboots


def test_an_unattended_installation_is_repeated_until_the_clock_is_set():
    unit = UNIT.with_name("proa-install.service").read_text()
    assert {"Restart=on-failure", "StartLimitIntervalSec=0"} < set(unit.splitlines())
    final = set(map(int, re.search("RestartPreventExitStatus=(.*)", unit)[1].split()))
    assert not final & {Code.CLOCK_NOT_SET, Code.METADATA_EXPIRED, Code.SERVER_UNREACHABLE}
    assert Code.USAGE in final
