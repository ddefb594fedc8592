"""The ways onto an arm64 machine: a CD, the network, and a disk with Secure Boot."""

import json
import subprocess
import time

import pytest
from benchmarks import architectures
from benchmarks.architectures import NEW

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.testbed import site
from proa.testbed.machines import qemu
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator, Firmware
from proa.wire.architecture import ARM64

pytestmark = pytest.mark.machine


@pytest.fixture
def stage():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        yield stage


@pytest.mark.parametrize("platform", ["iso", "pxe"])
def test_the_system_boots_into_the_memory_that_the_index_names(stage, platform):
    releases.make_keys(stage.site)
    architectures.provide_new(stage.site, print)
    out = stage.site.home / "images"
    options = ("--release", stage.site.release(NEW), "--out", out, "--architecture", "arm64")
    index = json.loads(stage.site.proa("image", platform, *options, "--json"))
    described = index["platforms"][platform]
    image = out / described["files"][0]
    assert "-arm64" in image.name
    medium = ["-kernel", str(image)]  # the firmware loads it, as it does from the network
    if platform == "iso":
        medium = ["-drive", f"if=none,id=cd,media=cdrom,file={image}"]
        medium += ["-device", "virtio-scsi-pci", "-device", "scsi-cd,drive=cd"]
    emulator = Emulator.from_cache(stage.site.cache, print, architecture=ARM64)
    serial = out / "serial"
    serial.touch()
    command = emulator.system(
        *("-machine", qemu.board(ARM64), *qemu.accelerator_options(Accelerator.TCG, ARM64)),
        *("-m", str(described["memory"]), "-bios", str(emulator.uefi_code), "-no-reboot"),
        *("-display", "none", "-nic", "none", "-serial", f"file:{serial}", *medium),
    )
    with subprocess.Popen(command) as running:
        end = time.monotonic() + 900
        while b"login:" not in serial.read_bytes() and time.monotonic() < end:
            if running.poll() is not None:
                break
            time.sleep(1)
        running.kill()
    assert b"login:" in serial.read_bytes(), serial.read_text(errors="replace")[-2000:]


def test_a_release_for_arm64_alone_boots_with_secure_boot(stage):
    releases.make_keys(stage.site, secure_boot=True)
    recipe = '[os]\nextends = "proa"\narchitectures = ["arm64"]\n'
    releases.provide(stage.site, "1.0.0", print, recipe)
    stage.server_port = site.server_port()
    actions.boot_new(stage, "web-1", Firmware.SECURE_BOOT, target=ARM64)
    assert stage.run("od -An -tu1 -j4 /sys/firmware/efi/efivars/SecureBoot-*").strip() == "1"
    assert stage.run("findmnt -no FSTYPE /") == "xfs"
    stage.run("cp --reflink=always .bashrc copy")
