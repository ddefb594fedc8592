"""QEMU machines can be created, started, stopped and removed. Only firmware runs in them."""

from __future__ import annotations

import dataclasses
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa import paths
from proa.testbed import process
from proa.testbed.machines import machine, qemu, qmp
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Accelerator, Firmware
from proa.testbed.machines.shell import ShellError
from proa.wire.errors import UserError


@pytest.fixture(scope="module")
def emulator() -> Emulator:
    return Emulator.from_cache(paths.cache_dir(), print)


def _record(firmware: Firmware) -> Record:
    return Record(
        name="web-1",
        version="1.0.0",
        firmware=firmware,
        accelerator=Accelerator.TCG,
        memory_mib=256,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=machine.free_port(),
    )


def _create(directory: Path, firmware: Firmware, emulator: Emulator) -> Machine:
    disk = directory.parent / "disk.raw"
    with disk.open("wb") as file:
        file.truncate(64 << 20)
    return machine.create(
        directory,
        _record(firmware),
        emulator,
        disk=disk,
        ssh_keys=["ssh-ed25519 AAAA me"],
        user_data="#cloud-config\n",
    )


@pytest.fixture(params=list(Firmware))
def guest(request: pytest.FixtureRequest, tmp_path: Path, emulator: Emulator) -> Iterator[Machine]:
    created = _create(tmp_path / "web-1", request.param, emulator)
    yield created
    created.cut_power()


def test_a_running_machine_can_be_loaded_and_stopped(guest: Machine, emulator: Emulator) -> None:
    guest.start(emulator, die_with_parent=True)
    loaded = machine.load(guest.directory)
    assert loaded is not None
    assert loaded.record == guest.record
    assert loaded.is_running
    loaded.cut_power()
    assert not loaded.is_running
    stopped = machine.load(guest.directory)
    assert stopped is not None
    assert stopped.record.qemu is None


def test_the_disk_is_enlarged_and_independent_of_the_release(
    guest: Machine, emulator: Emulator
) -> None:
    shown = subprocess.run(
        emulator.img("info", str(guest.directory / qemu.DISK)),
        check=True,
        capture_output=True,
        text=True,
    ).stdout
    assert "8 GiB" in shown
    assert "backing file" not in shown


def test_a_machine_resumes_from_a_snapshot(guest: Machine, emulator: Emulator) -> None:
    guest.start(emulator, die_with_parent=True)
    guest.save_snapshot("booted")
    guest.load_snapshot("booted")
    guest.cut_power()
    guest.start(emulator, die_with_parent=True, snapshot="booted")
    status = qmp.execute(guest.directory / qemu.QMP, "query-status")
    assert status["status"] == "running"


def test_a_missing_snapshot_is_an_error(guest: Machine, emulator: Emulator) -> None:
    guest.start(emulator, die_with_parent=True)
    with pytest.raises(UserError, match="loadvm never"):
        guest.load_snapshot("never")


def test_ssh_waits_for_the_guests_network(guest: Machine, emulator: Emulator) -> None:
    guest.start(emulator, die_with_parent=True)
    with guest.shell(guest.directory / "key") as remote:
        with pytest.raises(ShellError, match="network is not up") as raised:
            remote.run("true")
        assert raised.value.is_connection


def test_the_serial_port_is_logged(tmp_path: Path, emulator: Emulator) -> None:
    created = _create(tmp_path / "web-1", Firmware.UEFI, emulator)
    created.start(emulator, die_with_parent=True)
    try:
        end = time.monotonic() + 60
        # OVMF prints what it tries to boot.
        while "Boot" not in created.serial_since() and time.monotonic() < end:
            time.sleep(0.2)
        assert "Boot" in created.serial_since()
    finally:
        created.cut_power()


def test_an_error_names_the_port_that_is_in_use(tmp_path: Path, emulator: Emulator) -> None:
    first = _create(tmp_path / "one", Firmware.BIOS, emulator)
    first.start(emulator, die_with_parent=True)
    try:
        record = dataclasses.replace(_record(Firmware.BIOS), ssh_port=first.record.ssh_port)
        second = machine.create(
            tmp_path / "two",
            record,
            emulator,
            disk=tmp_path / "disk.raw",
            ssh_keys=[],
            user_data="",
        )
        with pytest.raises(UserError, match=str(first.record.ssh_port)):
            second.start(emulator, die_with_parent=True)
        assert second.record.qemu is None
    finally:
        first.cut_power()


def test_a_machine_that_was_just_powered_on_is_not_power_cycled(
    tmp_path: Path, emulator: Emulator
) -> None:
    created = _create(tmp_path / "web-1", Firmware.BIOS, emulator)
    created.start(emulator, die_with_parent=True)
    try:
        log = created.directory / qemu.SERIAL_LOG
        log.write_text("[  308.689906] reboot: Restarting system\r\n")
        os.utime(log, (time.time() - 3600, time.time() - 3600))
        created.power_cycle_if_hung()
        assert created.power_cycles == 0
    finally:
        created.cut_power()


def test_removing_a_machine_stops_its_process_and_deletes_its_files(
    tmp_path: Path, emulator: Emulator
) -> None:
    created = _create(tmp_path / "web-1", Firmware.BIOS, emulator)
    created.start(emulator, die_with_parent=True)
    qemu_process = created.record.qemu
    assert qemu_process is not None
    created.remove()
    assert not process.is_running(qemu_process)
    assert not (tmp_path / "web-1").exists()


def test_nothing_remains_of_a_machine_whose_disk_cannot_be_created(
    tmp_path: Path, emulator: Emulator
) -> None:
    with pytest.raises(UserError, match="qemu-img"):
        machine.create(
            tmp_path / "machines" / "web-1",
            _record(Firmware.UEFI),
            emulator,
            disk=tmp_path / "no-such.raw",
            ssh_keys=[],
            user_data="",
        )
    assert list((tmp_path / "machines").iterdir()) == []


def test_a_record_of_another_version_is_rejected(tmp_path: Path) -> None:
    (tmp_path / machine.RECORD).write_text('{"name": "web-1"}')
    with pytest.raises(UserError, match="another version"):
        machine.load(tmp_path)


@pytest.mark.parametrize(
    ("output", "seconds_ago", "expected"),
    [
        ("[  128.5] reboot: Restarting system\r\n", 120, 1),
        ("[    9.1] Rebooting in 10 seconds..\r\n", 120, 1),
        ("[  128.5] reboot: Restarting system\r\n\x1b[2J\x1b[01;01H\x1b[=3h\x1b[2J", 120, 1),
        ("[  128.5] reboot: Restarting system\r\n", 5, 0),
        ("[  128.5] reboot: Restarting system\r\n\x1b[2JBdsDxe: loading Boot0001", 120, 0),
        ("[  128.5] reboot: Power down\r\n", 120, 0),
        ("Proa 1.0.0 login: ", 120, 0),
        ("rcu_preempt kthread timer wakeup didn't happen for 5254 jiffies!\r\n" * 3, 0, 1),
        ("rcu_preempt kthread timer wakeup didn't happen for 5254 jiffies!\r\n", 120, 0),
    ],
)
def test_a_machine_is_power_cycled_if_it_hangs_while_it_boots(
    tmp_path: Path, output: str, seconds_ago: int, expected: int, emulator: Emulator
) -> None:
    guest = _create(tmp_path / "web-1", Firmware.BIOS, emulator)
    guest.start(emulator, die_with_parent=True)
    try:
        first = guest.record.qemu
        log = guest.directory / qemu.SERIAL_LOG
        log.write_text(output)
        then = time.time() - seconds_ago
        os.utime(log, (then, then))
        guest.remember(started=then)
        guest.power_cycle_if_hung()
        assert guest.power_cycles == expected
        assert guest.is_running
        assert (guest.record.qemu != first) == bool(expected)
    finally:
        guest.cut_power()
