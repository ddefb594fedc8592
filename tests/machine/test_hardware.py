"""An installation boots, or does not begin: disk controllers, SD cards and UEFI boot entries.

The tests continue one story, on one machine with the generic kernel. Its disks have no boot index,
so only the firmware's entries decide what starts. efibootmgr writes and reads these entries.
"""

from __future__ import annotations

import os
import re

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import metal
from proa.lab.tours import actions, tour
from proa.testbed import site, up
from proa.testbed.machines import machine, qemu
from proa.testbed.machines.qemu import Firmware
from proa.wire import manifest, pe

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

CLOUD, GENERIC = "1.0.0", "1.1.0"
RECIPE = """\
[os]
extends = "proa"
[kernel]
flavour = "generic"
[packages]
include = ["efibootmgr"]
"""
# The disks, and QEMU's devices for each. The last device gets the drive.
DISKS = {
    "nvme": ("nvme-subsys,id=subsystem", "nvme,serial=1,subsys=subsystem", "nvme-ns"),
    "sata": ("ide-hd,bus=ide.0",),
    "virtio": ("virtio-blk-pci",),
    "usb": ("qemu-xhci", "usb-storage"),
    "symbios": ("lsi53c895a,id=lsi", "scsi-hd,bus=lsi.0"),
    "amd": ("am53c974,id=esp", "scsi-hd,bus=esp.0"),  # no initrd has its driver
    "card": ("sdhci-pci", "sd-card"),
}
# The guest's disks are recognised by their sizes. That of a card must be a power of two.
MIB = {name: 6400 + number for number, name in enumerate(DISKS)} | {"card": 8192}
NO_DRIVER = "its initrd lacks the driver am53c974"


def attach(server, *names):
    server.options = []
    for name in names:
        *controllers, disk = DISKS[name]
        server.options += ["-drive", qemu.drive(name)]
        for device in (*controllers, f"{disk},drive={name}"):
            server.options += ["-device", device]


@pytest.fixture(scope="module")
def stage():
    """Return a machine that runs in memory. Three of its disks have a system with a boot entry."""
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        actions.build(stage, CLOUD)
        release = releases.provide(stage.site, GENERIC, print, RECIPE)
        for version in (CLOUD, GENERIC):
            stage.site.proa("publish", stage.site.release(version), "--no-payloads")
        stage.site.proa("channel", "set", up.CHANNEL, GENERIC)
        port, home = site.server_port(), stage.site.home
        stage.server = stage.site.serve(port=port, log=home / "server.log", die_with_parent=True)
        settings = up.update_conf(port, REBOOT_STRATEGY="off")
        stage.machine = metal.create(
            home / "metal", stage.site.cache, disks=0, update_conf=settings
        )
        for name, size in MIB.items():
            stage.machine.new_disk(name, f"{size}M")
        attach(stage.machine, *DISKS)
        stage.shell = stage.machine.boot(memory=release)
        for name, label in (("nvme", "gpt"), ("sata", "dos"), ("virtio", "gpt")):
            disk = node(stage, name)
            stage.run(f"echo ,100M,U | sudo sfdisk --quiet --label {label} {disk}")
            stage.run(f"sudo efibootmgr --create --disk {disk} --label old-{name} --loader old.efi")
        yield stage
        print("console:", *tour.serial_tail(stage), sep="\n")


def node(stage, name):
    """Return the device node of a disk, once udev has loaded its driver."""
    find = f"lsblk -bdno PATH,SIZE | grep ' {MIB[name] << 20}$'"
    return stage.run(f"until {find}; do sleep 1; done", timeout=300).split()[0]


def attempt(stage, command):
    """Return the output of a command, which ends with its exit status."""
    return stage.run(f"sudo {command} 2>&1; echo $?", timeout=900)


def entries(stage):
    """Return the descriptions of the boot entries in boot order, and that of the current one."""
    output = stage.run("efibootmgr")
    print(output)
    found = dict(re.findall(r"(?m)^Boot(\w{4})\* (.*)", output))
    order = re.findall(r"BootOrder: (\S+)", output)[0].split(",")
    assert all(number in order for number, text in found.items() if text.startswith("old-"))
    current = (found.get(number) for number in re.findall(r"BootCurrent: (\S+)", output))
    return [found[number] for number in order], next(current, None)


def esp(stage, name):
    """Return how a boot entry names the first partition of a disk."""
    identifier = stage.run(f"sudo sfdisk --part-uuid {node(stage, name)} 1")
    return f"HD(1,GPT,{identifier.lower()},"


def old_systems(listed):
    return re.findall(r"old-(\w+)", " ".join(listed))


def test_a_disk_whose_driver_the_initrd_lacks_is_not_erased(stage):
    disk, other = node(stage, "amd"), node(stage, "nvme")
    stage.run(f"echo precious | sudo dd of={disk} conv=fsync")
    for command in (f"coreos-install -d {disk}", f"proa-install {other} --mirror {disk} --yes"):
        output = attempt(stage, command)
        assert f"{GENERIC} could not boot from {disk}: {NO_DRIVER}" in output
        assert 'add drivers = ["am53c974"] below [initrd]' in output and output.endswith("\n2")
    assert stage.run(f"sudo head -c 8 {disk}") == "precious"
    assert old_systems(entries(stage)[0]) == ["virtio", "sata", "nvme"]


def test_the_drivers_are_those_of_the_release_and_not_of_the_running_system(stage):
    disks = f"{node(stage, 'nvme')} --mirror {node(stage, 'card')}"
    output = attempt(stage, f"proa-install {disks} --version {CLOUD} --dry-run")
    assert f"{node(stage, 'card')}: its initrd lacks the drivers mmc_block, sdhci_pci" in output
    assert '"generic"' in output and output.endswith("\n2")
    disks = f"{node(stage, 'usb')} --mirror {node(stage, 'symbios')}"
    assert "would install" in attempt(stage, f"proa-install {disks} --dry-run")


def test_the_firmware_starts_the_new_entries_and_keeps_those_of_other_disks(stage):
    command = f"proa-install {node(stage, 'sata')} --mirror {node(stage, 'nvme')} --yes"
    output = stage.run(f"sudo {command} 2>&1", timeout=1800)
    assert "warning" not in output
    (first, second, *others), _ = entries(stage)
    assert esp(stage, "sata") in first and esp(stage, "nvme") in second
    assert old_systems(others) == ["virtio"]
    stage.shell.close()
    attach(stage.machine, "nvme", "sata", "virtio", "amd")
    stage.shell = stage.machine.boot()
    actions.wait_for_commit(stage, GENERIC, "")
    assert entries(stage)[1] == first


def test_a_replacement_disk_is_checked_and_gets_an_entry(stage):
    stage.run("sudo mdadm --wait /dev/md/root", timeout=900, check=False)
    stage.run(f"sudo mdadm /dev/md/root --fail {node(stage, 'nvme')}p8")
    output = attempt(stage, f"proactl disk add {node(stage, 'amd')} --erase")
    assert NO_DRIVER in output and output.endswith("\n2")
    assert stage.run(f"sudo head -c 8 {node(stage, 'amd')}") == "precious"
    stage.run(f"sudo proactl disk add {node(stage, 'virtio')} --erase", timeout=1800)
    listed, _ = entries(stage)
    for entry, name in zip(listed, ("sata", "virtio", "nvme"), strict=False):
        assert esp(stage, name) in entry
    assert old_systems(listed) == []


def test_a_machine_boots_from_an_sd_card(stage):
    stage.shell.close()
    server = stage.machine
    server.cut_power()
    release, card = stage.site.release(GENERIC), server.directory / qemu.disk_file("card")
    convert = ("convert", "-n", "--target-is-zero", "-O", "qcow2")
    machine.qemu_img(server.emulator, *convert, str(release / "disk.raw"), str(card))
    attach(server, "card")
    # QEMU's firmware does not boot from a card, so QEMU loads the kernel.
    options = pe.read_text(release / manifest.UKI, ".cmdline")
    server.options += ["-kernel", str(release / "vmlinuz"), "-initrd", str(release / "initrd")]
    server.options += ["-append", options]
    (server.directory / "known_hosts").unlink()
    stage.shell = server.boot(firmware=Firmware.BIOS)
    assert stage.run("findmnt -no SOURCE /") == "/dev/mmcblk0p8"
    actions.wait_for_commit(stage, GENERIC, "")
