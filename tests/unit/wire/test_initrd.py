"""A disk is accepted only if the initrd would load the drivers of all devices on its path."""

from __future__ import annotations

import os
import subprocess

import pytest

from proa.wire import initrd
from proa.wire.initrd import Device
from proa.wire.payload.codec import Zstd
from support.cpio import newc
from support.machine import make_pe

LOAD = """\
required dm_mod dm_verity scsi_common
pci:v*d*sv*sd*bc01sc06i01* scsi_mod libata ahci
pci:v*d*sv*sd*bc08sc05i* mmc_core sdhci sdhci_pci
pci:v00001000d0000005Dsv*sd*bc*sc*i* scsi_mod megaraid_sas
scsi:t-0x00* scsi_mod sd_mod
mmc:block mmc_core mmc_block
"""
BRIDGE = Device("pci:v00008086d0000A110sv00000000sd00000000bc06sc04i00", "")
AHCI = Device("pci:v00008086d00002922sv00001AF4sd00001100bc01sc06i01", "ahci")
ISCI = Device("pci:v00008086d00001D6Bsv000015D9sd00000628bc01sc07i00", "isci")
NEW_MEGARAID = Device("pci:v00001000d000010E2sv00001000sd00004000bc01sc04i00", "megaraid_sas")
NVME = Device("pci:v0000144Dd0000A808sv0000144Dsd0000A801bc01sc08i02", "nvme")
SDHCI = Device("pci:v00008086d00005ACCsv00008086sd00007270bc08sc05i01", "sdhci_pci")
HYPER_V = Device("vmbus:1df6c444444400449d52802e27ede19f", "pci_hyperv")
SCSI = Device("scsi:t-0x00", "sd_mod")
CARD = Device("mmc:block", "mmc_block", has_modalias_file=False)


@pytest.fixture
def problem(tmp_path):
    """Return a function that checks devices against a boot image. None is one of Proa 0.2.0."""

    def check(*devices, builtin="", kernel="6.12.9-amd64"):
        files = {"init": bytes(300_001), "modules/ahci": b"070701", "modules/load": LOAD.encode()}
        if builtin is not None:
            files["modules/builtin"] = builtin.encode()
        archive = newc(files) + bytes(512)
        frame = b"".join(Zstd().encode_frame([archive], (), len(archive)))
        (tmp_path / "uki").write_bytes(make_pe({".uname": kernel.encode(), ".initrd": frame}))
        try:
            initrd.check(initrd.read(tmp_path / "uki"), "1.1.0", "/dev/sda", devices)
        except initrd.Unreachable as error:
            return f"{error.message}; {error.hint}"
        return ""

    return check


def test_disks_with_all_drivers_are_accepted(problem):
    assert problem(SCSI, AHCI, BRIDGE) == ""
    assert problem(CARD, SDHCI) == ""
    assert problem(NVME, builtin="kernel/drivers/nvme/host/nvme.ko\n") == ""
    assert problem(SCSI, Device("", "scsi_common")) == ""


def test_missing_drivers_are_named_with_the_remedy(problem):
    assert problem(SCSI, ISCI, BRIDGE) == (
        "1.1.0 could not boot from /dev/sda: its initrd lacks the driver isci; "
        'add drivers = ["isci"] below [initrd] in the recipe; then build a new release'
    )
    assert "the drivers nvme, pci_hyperv;" in problem(NVME, HYPER_V)
    assert '"generic"' in problem(SCSI, ISCI, kernel="6.12.9-cloud-amd64")
    assert 'required = ["tifm_sd"]' in problem(CARD, Device("", "tifm_sd"))


def test_a_driver_that_is_too_old_for_the_controller_does_not_count(problem):
    assert "lacks the driver megaraid_sas" in problem(SCSI, NEW_MEGARAID)


@pytest.mark.parametrize("devices", [(), (SCSI,)], ids=["software RAID", "iSCSI"])
def test_a_disk_without_a_controller_is_rejected(problem, devices):
    assert "not attached to a disk controller" in problem(*devices)


def test_earlier_releases_find_their_disks_but_no_cards(problem):
    assert problem(SCSI, AHCI, builtin=None) == ""
    assert problem(NVME, builtin=None, kernel="6.12.9-cloud-amd64") == ""
    assert "lacks the driver mmc_block" in problem(CARD, SDHCI, builtin=None)
    assert "a version of Proa after 0.2.0" in problem(CARD, SDHCI, builtin=None)


def add_device(sys, path, device, *, module_link=True):
    directory, driver = sys / "devices" / path, sys / "drivers" / (device.module or "builtin")
    for new in (directory, driver, sys / "module" / device.module):
        new.mkdir(parents=True, exist_ok=True)
    (directory / "driver").symlink_to(driver)
    (directory / "uevent").write_text(f"DRIVER=x\nMODALIAS={device.alias}\n")
    if device.has_modalias_file:
        (directory / "modalias").touch()
    if device.module:
        (sys / "module" / device.module / "initstate").touch()
        if module_link:
            (driver / "module").symlink_to(sys / "module" / device.module)
    return directory


def devices_of(sys, device):
    (sys / "disk").mkdir()
    if device:
        (sys / "disk/device").symlink_to(device)
    (sys / "modprobe").write_text('#!/bin/sh\n[ "$2" = mmc:block ] && echo mmc_block mmc_test\n')
    (sys / "modprobe").chmod(0o755)
    command = ["sh", "-c", initrd.SCRIPT, "sh", sys / "disk"]
    environment = {"PATH": f"{sys}:{os.environ['PATH']}"}
    return initrd.parse_devices(subprocess.check_output(command, env=environment, text=True))


def test_the_path_of_a_card_is_read_from_sysfs(tmp_path):
    add_device(tmp_path, "pci0000:00/0000:00:1c.0", BRIDGE)
    host = add_device(tmp_path, "pci0000:00/0000:00:1c.0/0000:01:00.0", SDHCI)
    card = add_device(tmp_path, host / "mmc_host/mmc0/mmc0:0001", CARD, module_link=False)
    assert devices_of(tmp_path, card) == [CARD, SDHCI, BRIDGE]


def test_the_path_of_a_shared_nvme_namespace_leads_to_its_controller(tmp_path):
    controller = add_device(tmp_path, "pci0000:00/0000:00:04.0", NVME) / "nvme/nvme1"
    subsystem = tmp_path / "devices/virtual/nvme-subsystem/nvme-subsys0"
    for directory in (controller, subsystem / "nvme0n1"):
        directory.mkdir(parents=True)
    (subsystem / "nvme1").symlink_to(controller)
    assert devices_of(tmp_path, subsystem) == [NVME]


def test_a_virtual_disk_has_no_path(tmp_path):
    assert devices_of(tmp_path, None) == []
