"""`proa install` on the hardware and firmware of `proa.lab.providers`, as far as QEMU has them.

Each server combines the differences of several profiles. Other tests have virtio with UEFI, RAID 1
and arm64.
"""

import dataclasses
import functools
import json
import os
import struct
import subprocess

import pytest

from proa import paths
from proa.factory.debian import archive
from proa.install import drivers
from proa.lab import providers, releases
from proa.lab.machines import debian
from proa.lab.tours import takeover, tour
from proa.testbed import up
from proa.testbed.machines import configdrive, machine, qemu, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Accelerator, Firmware
from proa.wire.errors import UserError

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

BOTH_KERNELS = '[os]\nextends = "proa"\n[kernel]\nflavours = ["cloud", "generic"]\n'
MAC = "52:54:00:12:34:56"
NETWORK = {
    "match": {"macaddress": MAC},
    "addresses": ["10.0.2.15/24", "fec0::15/64"],
    "routes": [{"to": "0.0.0.0/0", "via": "10.0.2.2"}],
    "nameservers": {"addresses": ["10.0.2.3"]},
}
VARIABLE = "/sys/firmware/efi/efivars/{}-8be4df61-93ca-11d2-aa0d-00e098032b8c"


@pytest.fixture
def stage():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        release = releases.provide(stage.site, "1.0.0", print, BOTH_KERNELS)
        stage.site.proa("publish", release, "--no-payloads")
        yield stage
        if stage.machine:
            print("console:", *tour.serial_tail(stage), sep="\n")


def rent(stage, firmware, memory_mib, card, *options):
    """Start Debian with its generic kernel. ``options`` must attach the drive ``disk``."""

    class Server(Machine):
        @property
        def hardware(self):
            changes = {"card": f"{card},mac={MAC}", "disks": (), "credentials": None}
            drive = ("-drive", qemu.drive("disk"))
            return dataclasses.replace(super().hardware, **changes, options=(*drive, *options))

        def network_is_up(self):  # QEMU only knows that of a virtio card
            return "login:" in self.serial_since()

    site = stage.site
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(debian, "PACKAGES", debian.PACKAGES.replace("image-cloud-", "image-"))
        image = debian.ensure(site.cache, print, "grub", packages=["mdadm"])
    emulator = Emulator.from_cache(site.cache, print)
    key = shell.make_key(site.ssh_key)
    ports = (machine.free_port(), machine.free_port(), 0)
    record = Record(takeover.NAME, "", firmware, Accelerator.TCG, memory_mib, *ports)
    directory = site.machines / takeover.NAME
    disk = image / "disk.raw"
    machine.create(directory, record, emulator, disk=disk, ssh_keys=[key], user_data="")
    if firmware is Firmware.BIOS:
        add_grub_for_bios(emulator, directory)
    login = {"disable_root": False, "ssh_authorized_keys": [key]}
    files = {
        "meta-data": json.dumps({"instance-id": "i-1", "local-hostname": takeover.NAME}),
        "network-config": json.dumps({"version": 2, "ethernets": {"eth0": NETWORK}}),
        "user-data": f"#cloud-config\n{json.dumps(login)}",
    }
    configdrive.write_iso(directory / qemu.CONFIG_DRIVE, "cidata", files)
    stage.machine = Server(directory, record)
    stage.shell = stage.machine.shell(site.ssh_key, "root")
    stage.machine.start(emulator, die_with_parent=True)
    takeover.wait_for_debian(stage)


def add_grub_for_bios(emulator, directory):
    """Write GRUB to the first sector, and to the gap behind the partition table."""

    def run(*command):
        subprocess.run(emulator.program(*command), cwd=directory, check=True)

    modules = emulator.sdk / "usr/lib/grub/i386-pc"
    (directory / "grub.cfg").write_text(debian._GRUB)
    options = ("-O", "i386-pc", "-d", str(modules), "-p", "/", "-c", "grub.cfg", "-o", "core.img")
    run("grub-mkimage", *options, "biosdisk", *debian._GRUB_MODULES)
    first = bytearray((modules / "boot.img").read_bytes()[:440])
    core = bytearray((directory / "core.img").read_bytes())
    struct.pack_into("<Q", first, 0x5C, 34)
    struct.pack_into("<Q", core, 0x1F4, 35)
    for offset, data in ((0, first), (34 * 512, core)):
        (directory / "part").write_bytes(data)
        run("qemu-io", "-c", f"write -s part {offset} {len(data)}", qemu.DISK)


def boot_order(stage):
    """Return the labels of the firmware's entries by number, in boot order."""

    def read(name):
        return bytes.fromhex(stage.run(f"od -An -v -j4 -tx1 {VARIABLE.format(name)}"))

    return {
        number: read(f"Boot{number:04X}")[6:].decode("utf-16-le", "replace").partition("\0")[0]
        for (number,) in struct.iter_unpack("<H", read("BootOrder"))
    }


def break_newer_kexec(stage):
    """Let kexec_file_load fail, as with Ubuntu 26.04 at Hetzner, and let apt find kexec-tools."""
    files = {
        "/usr/local/bin/perl": '#!/bin/sh\ncase $2 in *fileno*) exit 99; esac\n/usr/bin/perl "$@"',
        "/etc/apt/apt.conf.d/lab": 'Acquire { Check-Valid-Until "false"; Languages "none"; };',
        "/etc/apt/sources.list": f"deb {archive.find_mirrors().archive} {archive.SUITE} main",
    }
    for path, text in files.items():
        stage.shell.run(f"cat > {path}", stdin=f"{text}\n".encode())
    stage.run("chmod +x /usr/local/bin/perl; rm -f /etc/apt/sources.list.d/*")


def replace(stage):
    """Install Proa, and return the console's output since then."""
    before = len(stage.machine.serial_since())
    print(takeover._install(stage))
    stage.shell = stage.machine.shell(stage.site.ssh_key)
    assert up.wait_for_boot(stage.machine, stage.shell, print)
    up.wait_for_health_check(stage.machine, stage.shell, print)
    assert stage.run("cat /usr/share/proa/variant") == "amd64-generic"
    return stage.machine.serial_since()[before:]


def test_the_kernels_have_the_drivers_that_the_choice_relies_on(stage):
    cloud = stage.site.release("1.0.0")
    for release, expected in (
        (cloud, drivers.IN_CLOUD_KERNEL),
        (cloud / "variants/amd64-generic", {one.card_driver for one in providers.PROFILES}),
    ):
        read_usr = functools.partial(drivers._read_file, release / "usr.erofs")
        aliases = drivers._module_lists(release, read_usr)["alias"].split()
        assert expected <= {*aliases, *drivers.read_kernel(release).builtin}


def test_a_dedicated_server_still_boots_from_the_network_first(stage):
    """Like Hetzner's and OVH's: UEFI, NVMe, Intel's card, and neighbours behind the gateway."""
    rent(
        stage,
        Firmware.UEFI,
        2048,
        providers.BY_NAME["hetzner-dedicated"].card_driver,
        *("-device", "nvme,serial=1,drive=disk"),
        # The firmware has no driver for that card. This one's server has no rescue system today.
        *("-netdev", "user,id=boot,net=10.0.9.0/24,restrict=on,tftp=.,bootfile=rescue.efi"),
        *("-device", "virtio-net-pci,netdev=boot,romfile=,mac=52:54:00:00:00:09"),
    )
    labels = boot_order(stage)
    numbers = sorted(labels, key=lambda number: "PXEv4" not in labels[number])
    order = "".join(f"\\{byte:o}" for byte in struct.pack(f"<I{len(numbers)}H", 7, *numbers))
    stage.run(f"printf '{order}' | dd bs=1k iflag=fullblock of={VARIABLE.format('BootOrder')}")
    stage.run("ip route prepend 10.0.2.0/24 via 10.0.2.2 onlink $(ip route | grep -om1 'dev \\S*')")
    break_newer_kexec(stage)
    console = replace(stage)
    assert "via 10.0.2.2" in stage.run("ip route get 10.0.2.16")
    order = [label for label in boot_order(stage).values() if label != "UiApp"]  # never booted
    (own,) = (label for label in order if label.startswith("Proa"))
    assert "PXEv4" in order[0] and "NVMe" in order[order.index(own) + 1], order
    assert console.index("Start PXE over IPv4") < console.index(f'"{own}"')
    stage.run("sudo cmp /boot/EFI/debian/grubx64.efi /boot/EFI/systemd/systemd-bootx64.efi")


def test_a_cheap_server_gets_the_generic_kernel_for_its_card(stage):
    """Like RackNerd's and Vultr's: BIOS, virtio-scsi, e1000, 1 GB, and Hyper-V's extensions."""
    vultr = providers.BY_NAME["vultr"]
    rent(
        stage,
        Firmware.BIOS,
        1024,
        providers.BY_NAME["racknerd"].card_driver,
        *("-device", "virtio-scsi-pci", "-device", "scsi-hd,drive=disk,bootindex=1"),
        *("-smbios", f"type=1,manufacturer={vultr.vendor}"),
    )
    # QEMU has those extensions only with KVM.
    program = "/usr/local/bin/systemd-detect-virt"
    script = f"#!/bin/sh\n[ $1 = --vm ] && echo {vultr.hypervisor} || echo none"
    stage.run(f"echo '{script}' > {program} && chmod +x {program}")
    stage.site.proa("publish", releases.provide(stage.site, "0.9.0", print), "--no-payloads")
    with pytest.raises(UserError, match=r'(?s)lacks the driver e1000.*"generic"'):
        takeover._install(stage, "--version", "0.9.0")
    replace(stage)
    assert stage.run("findmnt -no SOURCE /").startswith("/dev/sda")
    assert "efi" not in stage.run("ls /sys/firmware").split()
