"""A machine with the generic kernel gets microcode and firmware, and updates with a delta."""

from __future__ import annotations

import json
import re
import subprocess
import time

import httpx
import pytest

from proa import paths
from proa.factory.platforms import live
from proa.lab import releases
from proa.lab.services.mirror import Mirror
from proa.lab.tours import actions, tour
from proa.testbed import site
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Firmware
from proa.testbed.site import Site
from support import nodes

pytestmark = pytest.mark.machine

RECIPE = '[os]\nextends = "proa"\n[kernel]\nflavours = ["cloud", "generic"]\n'
EXTENSION = "qemu-guest-agent"
GENERIC = "variants/amd64-generic"
# The kernel unpacks the microcode like any initrd, and then reports the size of both.
INITRD_KIB = r"sudo dmesg | sed -n 's/.*Freeing initrd memory: \([0-9]*\)K/\1/p'"


def test_a_generic_machine_updates_to_its_variant_with_a_small_delta():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        old, new = (
            releases.provide(stage.site, version, print, RECIPE, [EXTENSION], exact=True)
            for version in ("1.0.0", "1.1.0")
        )
        stage.site.proa("publish", old, "--no-payloads")
        stage.site.proa("channel", "set", "alpha", "1.0.0")
        stage.server_port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        payloads = json.loads(stage.site.proa("publish", new, "--no-full", "--json"))["payloads"]
        print(payloads)
        assert len(payloads) == 2 and max(payloads.values()) < 100_000

        microcode = (old / GENERIC / "microcode.cpio").stat().st_size
        image = old.resolve() / GENERIC
        old.unlink()
        old.symlink_to(image)
        print(*actions.boot_new(stage, "metal", Firmware.UEFI), sep="\n")
        assert int(stage.run(INITRD_KIB)) > microcode >> 10
        stage.run("test -s /usr/lib/firmware/intel/ice/ddp/ice.pkg")

        stage.run(actions.STOP_TIMER)
        stage.run(f"sudo proactl extension enable {EXTENSION}")
        stage.site.proa("channel", "set", "alpha", "1.1.0")
        # The unit has the updater's memory limit.
        journal = "\n".join(actions.run_update(stage))
        print(journal)
        assert re.search(r"delta from 1\.0\.0: .* downloaded", journal)
        actions.reboot_into(stage, "1.1.0")
        manifest = json.loads((new / GENERIC / "manifest.json").read_text())
        assert manifest["usr"]["root_hash"] in stage.run("cat /proc/cmdline")
        stage.run("/usr/sbin/qemu-ga --version")
        assert int(stage.run(INITRD_KIB)) > microcode >> 10


def test_the_autopilot_ships_a_fix_for_the_variants_that_the_fleet_runs(stage):
    releases.make_keys(stage.site)
    old = releases.provide(stage.site, "1.0.0", print, RECIPE, [EXTENSION], exact=True)
    stage.site.proa("publish", old, "--no-payloads")
    stage.site.proa("channel", "set", "alpha", "1.0.0")
    port, home = site.server_port(), stage.site.home / "builder"
    stage.server = stage.site.serve(port=port, log=stage.site.home / "log", die_with_parent=True)
    mirror = stage.services.enter_context(Mirror(stage.site.home / "mirror", stage.site.cache))
    token = stage.site.proa("token", "create", "autopilot", "--scope", "ship").strip()
    variables = {"PROA_SERVER": f"http://127.0.0.1:{port}", "PROA_TOKEN": token}
    builder = Site(home, stage.site.cache, variables=mirror.environment() | variables)
    home.mkdir()
    (home / "recipe.toml").write_text(actions.recipe("1.0.0"))  # only the cloud kernel
    (home / "autopilot.toml").write_text(f'channel = "alpha"\ntracker = "{mirror.tracker}"\n')
    stage.site.proa("keys", "builder", "--unattended", "--out", builder.keys)
    stage.site.proa("repo", "resign")

    def check_in(progress=""):
        """A rollout needs a machine that was seen recently."""
        print(progress)
        check = nodes.body_of("metal", variant="amd64-generic")
        httpx.post(f"http://127.0.0.1:{port}/v1/update/", content=check, trust_env=False)

    check_in()
    stage.site.proa("machines", "approve", "metal")

    mirror.upload("expat", fixes=["CVE-2099-0001"])
    run = ("autopilot", "run", "--json", "--config", home / "autopilot.toml")
    message = builder.proa(*run, report=check_in)
    changes = stage.site.proa("changes", "1.0.0", "1.0.1")
    print(message, changes, sep="\n")
    for name in ("amd64-cloud", "amd64-generic"):
        assert f"{name}: updated from 1.0.0, rebooted and rolled back" in message
    assert "amd64-generic" in changes


def test_the_generic_variant_boots_from_the_network_with_1_gb(tmp_path):
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        release = releases.provide(stage.site, "1.0.0", print, RECIPE, [EXTENSION])
        images = stage.site.home / "images"
        stage.site.proa("image", "pxe", "--release", release, "--out", images)
        index = json.loads((images / "images.json").read_text())
        assert index["platforms"]["pxe"]["variant"] == "amd64-generic"
        initrd, microcode = images / "proa-1.0.0-pxe-initrd", release / GENERIC / "microcode.cpio"
        with initrd.open("rb") as file:
            assert file.read(microcode.stat().st_size) == microcode.read_bytes()
        serial = tmp_path / "serial"
        serial.touch()
        command = Emulator.from_cache(stage.site.cache, print).system(
            *("-m", "1024", "-display", "none", "-nic", "none", "-serial", f"file:{serial}"),
            *("-kernel", str(images / "proa-1.0.0-pxe-vmlinuz"), "-initrd", str(initrd)),
            *("-append", live.command_line(release / GENERIC), "-no-reboot"),
        )
        with subprocess.Popen(command) as qemu:
            end = time.monotonic() + 240
            while b"login:" not in serial.read_bytes() and time.monotonic() < end:
                time.sleep(1)
            qemu.kill()
        assert b"login:" in serial.read_bytes(), serial.read_text(errors="replace")[-2000:]
