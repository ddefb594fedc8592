"""A mirror with a BIOS and with UEFI: disks that disappear, return outdated, or have run alone.

The tests continue one story, on one machine.
"""

from __future__ import annotations

import contextlib
import json
import os

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import metal
from proa.lab.tours import actions, tour
from proa.testbed import site, up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

REDIRECTED = "was outdated, and now has the boot files"
# udev needs 20 seconds for the first array, as on a busy server.
SLOW_UDEV = b"""\
mkdir -p /run/udev/rules.d
cat > /run/udev/rules.d/00-slow.rules <<EOF
KERNEL=="md*", TEST!="/run/delayed", PROGRAM="/bin/sh -c 'touch /run/delayed; sleep 20'"
EOF
udevadm control --reload
"""


@contextlib.contextmanager
def staged():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        for version, channel in (("1.0.0", up.CHANNEL), ("1.1.0", None)):
            actions.build(stage, version)
            up.publish(stage.site, version, channel)
        port, home = site.server_port(), stage.site.home
        stage.server = stage.site.serve(port=port, log=home / "server.log", die_with_parent=True)
        settings = up.update_conf(port, REBOOT_STRATEGY="off")
        stage.machine = metal.create(
            home / "mirror", stage.site.cache, disks=2, memory_mib=768, update_conf=settings
        )
        yield stage


@pytest.fixture(scope="module")
def stage():
    with staged() as stage:
        yield stage


def boot(stage, version, *disks, firmware=Firmware.BIOS):
    if stage.shell:
        stage.run("sync")
        stage.shell.close()
    stage.shell = stage.machine.boot(*disks, firmware=firmware)
    actions.wait_for_commit(stage, version, "")
    stage.run(actions.STOP_TIMER)


def disks(stage):
    return json.loads(stage.run("sudo proactl disk --json", check=False))


def wait_for(stage, problem):
    def probe(_):
        stage.run("sudo flock /run/proa-mirror/id true", timeout=900)
        return (disks(stage)["problem"] == problem) or None

    stage.machine.wait_until(stage.shell, probe, what=repr(problem), timeout=900)


def test_the_installer_mirrors_two_disks_although_udev_is_slow(stage):
    with stage.machine.boot(memory=stage.site.release("1.0.0"), firmware=Firmware.BIOS) as shell:
        for options, expected in (
            ("--mirror /dev/vda", "is named twice"),
            ("--mirror /dev/vdb --encrypt", "needs a TPM 2.0"),
        ):
            assert expected in shell.run(f"sudo proa-install /dev/vda {options} 2>&1", check=False)
        shell.run("sudo sh -e", stdin=SLOW_UDEV)
        shell.run("sudo proa-install /dev/vda --mirror /dev/vdb --yes", timeout=1200)
        shell.run("test -e /run/delayed")
    boot(stage, "1.0.0", "disk2", "disk1")
    wait_for(stage, "")
    assert [disk["state"] for disk in disks(stage)["members"]] == ["active", "active"]
    assert stage.run("systemctl --failed --no-legend") == ""
    stage.run("echo first > file")


def test_the_machine_keeps_running_and_updates_when_its_boot_disk_is_pulled(stage):
    before = machine.boot_id(stage.shell)
    stage.machine.unplug("disk2")
    stage.run("sync; echo 3 | sudo tee /proc/sys/vm/drop_caches; cat /usr/bin/[a-b]* | wc -c")
    wait_for(stage, "the mirror has lost a disk")
    assert "proactl disk add" in stage.run("sudo proactl status")
    assert machine.boot_id(stage.shell) == before
    stage.site.proa("channel", "set", up.CHANNEL, "1.1.0")
    actions.run_update(stage)
    actions.reboot_into(stage, "1.1.0")
    assert "timed out" not in stage.machine.console()
    stage.run("echo second > file")


def test_an_outdated_disk_does_not_win_although_the_bios_starts_it(stage):
    boot(stage, "1.1.0", "disk2", "disk1")
    assert REDIRECTED in stage.machine.console()
    assert stage.run("cat file") == "second"
    wait_for(stage, "")


def test_the_disk_that_was_outdated_boots_alone_and_rolls_back(stage):
    boot(stage, "1.1.0", "disk2", firmware=Firmware.UEFI)
    assert stage.run("cat file") == "second"
    stage.run("sudo proactl rollback")
    actions.reboot_into(stage, "1.0.0")
    stage.run("echo third > file")


def test_a_disk_that_has_run_alone_neither_wins_nor_is_erased_unasked(stage):
    boot(stage, "1.1.0", "disk1")
    stage.run("echo other > file")
    boot(stage, "1.0.0", "disk1", "disk2", firmware=Firmware.UEFI)
    assert REDIRECTED in stage.machine.console()
    assert stage.run("cat file") == "third"
    wait_for(stage, "the mirror has lost a disk: /dev/vda has run alone and has other data")
    assert "--erase" in stage.run("sudo proactl disk add /dev/vda 2>&1", check=False)
    stage.run("sudo proactl disk add /dev/vda --erase", timeout=900)
    wait_for(stage, "")
    boot(stage, "1.0.0", "disk1")
    assert stage.run("cat file") == "third"


def test_a_disk_rejoins_while_the_machine_runs_and_quiet_updates_use_both(stage):
    stage.machine.plug("disk2")
    wait_for(stage, "")
    before = machine.boot_id(stage.shell)
    stage.run("sudo proactl update --force", timeout=900)
    actions.allow_quiet_updates(stage.shell)
    stage.run("sudo systemctl restart --no-block proa-reboot")
    actions.wait_for_commit(stage, "1.1.0", "")
    wait_for(stage, "")
    stage.machine.unplug("disk1")
    stage.run("sync; echo 3 | sudo tee /proc/sys/vm/drop_caches; cat /usr/bin/[a-b]* | wc -c")
    assert machine.boot_id(stage.shell) == before
    boot(stage, "1.1.0", "disk2")
    assert stage.run("cat file") == "third"
