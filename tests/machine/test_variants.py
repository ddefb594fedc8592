"""A machine with the generic kernel gets microcode and firmware, and updates with a delta."""

from __future__ import annotations

import json
import re

import pytest

from proa import paths
from proa.lab import releases, site
from proa.lab.machines.qemu import Firmware
from proa.lab.tours import actions, tour

pytestmark = pytest.mark.machine

RECIPE = '[os]\nextends = "proa"\n[kernel]\nflavours = ["cloud", "generic"]\n'
GENERIC = "variants/amd64-generic"
# The kernel unpacks the microcode like any initrd, and then reports the size of both.
INITRD_KIB = r"sudo dmesg | sed -n 's/.*Freeing initrd memory: \([0-9]*\)K/\1/p'"


def test_a_generic_machine_updates_to_its_variant_with_a_small_delta():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        old, new = (releases.provide(stage.site, v, print, RECIPE) for v in ("1.0.0", "1.1.0"))
        stage.site.proa("publish", old, "--no-payloads")
        stage.site.proa("channel", "set", "alpha", "1.0.0")
        stage.server_port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log)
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
        stage.site.proa("channel", "set", "alpha", "1.1.0")
        # The unit has the updater's memory limit.
        journal = "\n".join(actions.run_update(stage))
        print(journal)
        assert re.search(r"delta from 1\.0\.0: .* downloaded", journal)
        actions.reboot_into(stage, "1.1.0")
        manifest = json.loads((new / GENERIC / "manifest.json").read_text())
        assert manifest["usr"]["root_hash"] in stage.run("cat /proc/cmdline")
        assert int(stage.run(INITRD_KIB)) > microcode >> 10
