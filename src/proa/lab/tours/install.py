"""The tour of installation: an empty machine boots from the network, installs Proa and updates.

Its firmware has Secure Boot. It accepts the owner's key at the first boot from the disk.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Sequence

from proa.lab import releases
from proa.lab.tours.actions import build, reboot_into, run_update, wait_for_commit
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed import process, site, up
from proa.testbed.machines import machine, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST, Accelerator, Firmware, Hardware

NAME = "metal-1"
MEMORY_MIB = 1024

_SECURE_BOOT = (
    "tail -c 1 /sys/firmware/efi/efivars/SecureBoot-* | od -An -t u1 | tr -d ' '; "
    "cat /sys/kernel/security/lockdown"
)


class _Machine(Machine):
    """A machine that boots from the network if its disk is empty."""

    boot_url = ""

    @property
    def hardware(self) -> Hardware:
        return dataclasses.replace(super().hardware, credentials=None, boot_url=self.boot_url)


def publish(tour: Tour) -> list[str]:
    """Publish two releases, and put an image of the first one on a web server."""
    releases.make_keys(tour.site, secure_boot=True)
    evidence = [*build(tour, "1.0.0"), *build(tour, "1.1.0")]
    up.publish(tour.site, "1.0.0")
    up.publish(tour.site, "1.1.0", channel=None)
    tour.server_port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(port=tour.server_port, log=log, die_with_parent=True)
    key = shell.make_key(tour.site.ssh_key)
    config = tour.site.home / "user-data"
    settings = up.update_conf(tour.server_port, REBOOT_STRATEGY="off")
    config.write_text(cloud_config(hostname=NAME, ssh_keys=[key], update_conf=settings))
    release = tour.site.release("1.0.0")
    images = tour.site.home / "images"
    tour.report("making an image for network boot")
    tour.site.proa("image", "pxe", "--release", release, "--out", images, "--config", config)
    return [*evidence, "$ proa image pxe --release release-1.0.0 --config user-data"]


def boot_from_network(tour: Tour) -> list[str]:
    emulator = Emulator.from_cache(tour.site.cache, tour.report)
    web_port = machine.free_port()
    web = (sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(web_port))
    images = tour.site.home / "images"
    tour.helper = process.start(
        web, directory=images, log=tour.site.home / "web.log", die_with_parent=True
    )
    record = Record(
        name=NAME,
        version="1.0.0",
        firmware=Firmware.SECURE_BOOT,
        accelerator=Accelerator.TCG,  # KVM needs a host with support for SMM
        memory_mib=MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=tour.server_port,
    )
    disk = tour.site.home / "empty.raw"
    with disk.open("wb") as file:
        file.truncate(1 << 20)
    directory = tour.site.machines / NAME
    machine.create(directory, record, emulator, disk=disk, ssh_keys=[], user_data="")
    tour.machine = _Machine(directory, record)
    tour.machine.boot_url = f"http://{HOST_SEEN_FROM_GUEST}:{web_port}/proa-1.0.0-pxe.efi"
    tour.shell = tour.machine.shell(tour.site.ssh_key)
    tour.machine.start(emulator, die_with_parent=True)
    up.wait_for_boot(tour.machine, tour.shell, tour.report)
    status = tour.run("sudo proactl status").splitlines()[0]
    if "in memory" not in status or _secure_boot(tour)[0] != "0":
        raise StepFailed(f"it does not run in memory, in setup mode: {status}")
    return ["its disk is empty, and its firmware has no keys", f"$ proactl status → {status}"]


def install(tour: Tour) -> list[str]:
    guest, remote = tour.current()
    config = (tour.site.home / "user-data").read_bytes()
    remote.run("cat > user-data", stdin=config)
    command = "sudo proa-install /dev/vda --config user-data --yes"
    output = tour.run(command, timeout=1200)
    guest.cut_power()
    remote.close()
    mark = guest.serial_size()
    (guest.directory / "known_hosts").unlink()  # the installed system has its own host keys
    guest.start(Emulator.from_cache(tour.site.cache, tour.report), die_with_parent=True)
    committed = wait_for_commit(tour, "1.0.0", "")
    enrolled = "Secure Boot keys successfully enrolled" in guest.serial_since(mark)
    if not enrolled or committed["slot"] != "a":
        raise StepFailed("the firmware did not store the key")
    return [
        f"$ {command}",
        *(f"  {line}" for line in output.splitlines()),
        "systemd-boot stored the owner's key in the firmware",
        *_locked(tour),
    ]


def update(tour: Tour) -> list[str]:
    tour.site.proa("channel", "set", "alpha", "1.1.0")
    journal = run_update(tour)
    committed = reboot_into(tour, "1.1.0")
    return [
        *journal,
        f"{committed['version']} in slot {committed['slot']}, {committed['condition']}",
        *_locked(tour),
    ]


def _secure_boot(tour: Tour) -> list[str]:
    return tour.run(_SECURE_BOOT).splitlines()


def _locked(tour: Tour) -> list[str]:
    enabled, lockdown = _secure_boot(tour)
    if enabled != "1" or "[none]" in lockdown:
        raise StepFailed(f"Secure Boot is not on: {enabled}, {lockdown}")
    return [f"Secure Boot is on; the kernel's lockdown: {lockdown}"]


STEPS: Sequence[Step] = (
    Step("publish", "Build and publish two releases, signed for Secure Boot", publish),
    Step("network", "Boot an empty machine from the network", boot_from_network),
    Step("install", "Install Proa on its disk, and lock the firmware", install),
    Step("update", "Update the machine", update),
)
