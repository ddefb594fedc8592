"""Test which version ``proa up`` runs, and its messages."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from proa import paths
from proa.cli import main
from proa.testbed import site, up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Accelerator, Firmware
from proa.testbed.site import Site
from proa.wire.errors import UserError


@pytest.mark.parametrize(
    ("built", "expected"),
    [
        ({}, ("1.0.0", False)),
        ({"1.0.0": "now"}, ("1.0.0", True)),
        ({"1.0.0": "before"}, ("1.0.1", False)),
        ({"1.0.0": "now", "1.0.1": "between"}, ("1.0.0", True)),
        ({"1.0.9": "before", "1.0.10": "before"}, ("1.0.11", False)),
    ],
)
def test_changed_sources_get_a_new_version(
    built: dict[str, str], expected: tuple[str, bool]
) -> None:
    assert up.choose_version(built, "now") == expected


def test_the_digest_depends_on_the_trusted_root() -> None:
    first = up.digest_of_sources("one")
    assert up.digest_of_sources("one") == first
    assert up.digest_of_sources("two") != first


def test_the_digest_is_the_same_in_another_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = up.digest_of_sources("root")
    shutil.copytree(paths.PACKAGE, tmp_path / "src/proa")
    monkeypatch.setattr(paths, "PACKAGE", tmp_path / "src/proa")
    assert up.digest_of_sources("root") == expected


def test_a_release_without_its_directory_counts_as_not_built(tmp_path: Path) -> None:
    home = Site(tmp_path, tmp_path)
    home.release("1.0.1").mkdir(parents=True)
    for version in ("1.0.0", "1.0.1"):
        home.release(version).with_name(f"{version}.sources").write_text("abc\n")
    assert up.built_from(home) == {"1.0.1": "abc"}


def test_machines_use_the_update_server_on_the_host() -> None:
    assert up.update_conf(8123, REBOOT_DELAY=0) == (
        "GROUP=alpha\nSERVER=http://10.0.2.2:8123/v1/update/\nREBOOT_DELAY=0\n"
    )


def test_a_missing_machine_is_an_error_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no machine 'web'") as raised:
        up.existing(Site(tmp_path, tmp_path), "web", running=True)
    assert raised.value.hint == f"create it: {paths.command()} up"


def test_removing_a_missing_machine_returns_false(tmp_path: Path) -> None:
    assert up.down(Site(tmp_path, tmp_path), "web") is False


def test_the_error_of_a_failed_command_includes_its_output(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"`proa status` failed with exit status 1") as raised:
        Site(tmp_path, tmp_path).proa("status")
    assert "there is no machine 'proa'" in raised.value.message


def test_the_preferred_port_is_used_if_it_is_free() -> None:
    free = site.server_port()
    assert site.server_port(free) == free


def test_console_output_has_no_control_sequences() -> None:
    printed = "\x1b[!p\x1b]104\x07\x1b[?7h\x1b[0;32mOK\x1b[0m  \x1b]0;title\x1b\\ready"
    assert machine.CONTROL.sub("", printed) == "OK  ready"


def test_a_new_build_stays_below_a_version_that_the_owner_has_published():
    used = ["1.0.0", "1.0.1", "2.0.0"]
    assert up.choose_version({"1.0.0": "before"}, "now", used) == ("1.0.1-lab.3", False)


@pytest.mark.parametrize("option", ["--memory=1024", "--bios", "--memory=512"])
def test_options_that_an_existing_machine_lacks_get_a_warning(option, monkeypatch, capsys):
    record = machine.Record("proa", "1.0.0", Firmware.UEFI, Accelerator.TCG, 512, 1, 2, 3)
    monkeypatch.setattr(up, "forecast", lambda *_: "")
    monkeypatch.setattr(up, "up", lambda *_: (machine.Machine(Path(), record), True))
    args = main.parse(["up", option])
    assert args.module.run(args) == 0
    warning = f"ignoring {option.partition('=')[0]}"
    assert (warning in capsys.readouterr().err) == (option != "--memory=512")
