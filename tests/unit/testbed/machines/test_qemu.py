"""QEMU's command line gives a machine its hardware."""

from __future__ import annotations

import itertools
from pathlib import Path

from proa.testbed.machines import qemu
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator, Firmware, Hardware

EMULATOR = Emulator(Path("/sdk"))
UEFI = Hardware(Firmware.UEFI, Accelerator.TCG, {2201: 22, 2202: 8080}, memory_mib=512)


def _after(arguments: list[str], option: str) -> list[str]:
    return [value for name, value in itertools.pairwise(arguments) if name == option]


def test_ports_are_forwarded_from_the_loopback_interface_only() -> None:
    (netdev,) = _after(qemu.command(EMULATOR, UEFI), "-netdev")
    assert "hostfwd=tcp:127.0.0.1:2201-:22" in netdev
    assert "hostfwd=tcp:127.0.0.1:2202-:8080" in netdev


def test_only_uefi_machines_have_a_variable_store() -> None:
    assert any(qemu.VARS in drive for drive in _after(qemu.command(EMULATOR, UEFI), "-drive"))
    bios = Hardware(Firmware.BIOS, Accelerator.TCG, {})
    assert not any("pflash" in drive for drive in _after(qemu.command(EMULATOR, bios), "-drive"))


def test_every_writable_drive_can_hold_a_snapshot() -> None:
    for drive in _after(qemu.command(EMULATOR, UEFI), "-drive"):
        assert "format=qcow2" in drive or "readonly=on" in drive


def test_emulation_uses_all_host_processors() -> None:
    (accelerator,) = _after(qemu.command(EMULATOR, UEFI), "-accel")
    assert accelerator.startswith("tcg,thread=multi,")


def test_credentials_may_contain_commas() -> None:
    hardware = Hardware(Firmware.UEFI, Accelerator.KVM, {}, credentials={"motd": "a,b"})
    (smbios,) = _after(qemu.command(EMULATOR, hardware), "-smbios")
    assert smbios == "type=11,value=io.systemd.credential:motd=a,,b"


def test_a_machine_resumes_from_a_snapshot_only_on_request() -> None:
    assert "-loadvm" not in qemu.command(EMULATOR, UEFI)
    assert _after(qemu.command(EMULATOR, UEFI, snapshot="booted"), "-loadvm") == ["booted"]


def test_disks_boot_in_their_order_and_have_serial_numbers() -> None:
    hardware = Hardware(Firmware.UEFI, Accelerator.TCG, {}, disks=("new", "old"))
    command = qemu.command(EMULATOR, hardware)
    first, second = (device for device in _after(command, "-device") if "serial=" in device)
    assert "serial=new" in first and "bootindex=1" in first
    assert "serial=old" in second and "bootindex=2" in second
    assert not any(qemu.DISK in drive for drive in _after(command, "-drive"))
