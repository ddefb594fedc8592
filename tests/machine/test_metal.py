"""A server with mirrored, encrypted disks survives lost disks, power cuts and a cleared TPM."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa import paths
from proa.lab.machines import metal as hardware
from proa.lab.tours import actions, metal, tour
from proa.lab.tours.tour import Tour
from proa.testbed import up
from proa.testbed.machines import qemu, qmp
from support import steps

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

OLD, NEW, _ = metal.VERSIONS
SETUP = metal.STEPS[:3]
PART_OF_USR = 60 << 20
DISKS_WITH_ESP_LINK = """
for disk in vda vdb; do
    if udevadm info --query symlink /dev/${disk}1 | grep -q disk/by-partlabel/ESP; then
        echo $disk
    fi
done
"""


@pytest.fixture(scope="module")
def installed() -> Iterator[Tour]:
    """The tour after the first boot from the disks, with a copy of the stopped machine."""
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in SETUP:
            steps.check(stage, step)
        stage.run("sync")
        stage.current()[1].close()
        metal.server(stage).cut_power()
        shutil.copytree(metal.server(stage).directory, saved(stage))
        yield stage


def saved(stage: Tour) -> Path:
    return stage.site.home / "saved"


@pytest.fixture
def stage(installed: Tour) -> Iterator[Tour]:
    """The stopped machine as it was after its first boot."""
    server = metal.server(installed)
    shutil.rmtree(server.directory)
    shutil.copytree(saved(installed), server.directory)
    installed.failed = ""
    installed.site.proa("channel", "set", up.CHANNEL, OLD)
    yield installed
    print("console:", *tour.serial_tail(installed), sep="\n")
    installed.current()[1].close()
    server.cut_power()


def written(stage: Tour, disk: str) -> int:
    """Return how many bytes the guest has written to a disk."""
    drives = qmp.execute(metal.server(stage).directory / qemu.QMP, "query-blockstats")
    return next(int(drive["stats"]["wr_bytes"]) for drive in drives if drive["device"] == disk)


def cut_while_writing(stage: Tour, disk: str, command: str) -> None:
    """Start a command that copies /usr to ``disk``, and cut the power after a part of it."""
    before, end = written(stage, disk), time.monotonic() + 900
    stage.run(f"sudo systemd-run --quiet {command}")
    while written(stage, disk) - before < PART_OF_USR:
        assert time.monotonic() < end, stage.run("sudo journalctl -n 30")
        time.sleep(0.02)
    metal.server(stage).cut_power()


def test_the_monthly_check_leaves_the_mirror_complete(stage: Tour) -> None:
    metal.boot(stage, OLD, "disk1", "disk2")
    stage.run("systemctl is-active proa-mirror-check.timer")
    stage.run("sudo systemctl start proa-mirror-check.service")
    stage.run("timeout 30 sh -c 'until grep -q check /proc/mdstat; do sleep 0.2; done'")
    stage.run("sudo proactl disk")


def test_an_update_directly_after_the_source_has_failed(stage: Tour) -> None:
    metal.boot(stage, OLD, "disk1", "disk2")
    metal.wait_for_mirror(stage)
    stage.run(actions.STOP_TIMER)
    stage.run("sudo systemctl stop proa-mirror.timer")
    stage.run("sudo mdadm /dev/md/root --fail /dev/$(cat /run/proa-mirror/source)8")
    stage.site.proa("channel", "set", up.CHANNEL, NEW)
    actions.run_update(stage)
    seen = json.loads(stage.site.proa("machines", "--json"))  # the installer has checked in, too
    assert "the mirror has lost a disk" in [one["disk_problem"] for one in seen], seen
    actions.reboot_into(stage, NEW)
    metal.wait_for_mirror(stage)
    # In a trial, /boot is mounted as soon as any disk has this link.
    assert stage.run(DISKS_WITH_ESP_LINK) == stage.run("cat /run/proa-mirror/source")


def test_a_power_cut_while_an_update_is_copied_to_the_second_disk(stage: Tour) -> None:
    metal.boot(stage, OLD, "disk1", "disk2")
    first = stage.run("cat /sys/block/$(cat /run/proa-mirror/source)/serial")
    (second,) = {"disk1", "disk2"} - {first}
    stage.run(actions.STOP_TIMER)
    stage.site.proa("channel", "set", up.CHANNEL, NEW)
    cut_while_writing(stage, second, "systemctl start proa-update.service")

    metal.boot(stage, OLD, second, first)  # the firmware prefers the half-written disk
    actions.run_update(stage)
    actions.reboot_into(stage, NEW)
    metal.wait_for_mirror(stage)
    stage.run("sync")
    metal.boot(stage, NEW, second)
    metal.check_file(stage)


def test_power_cuts_while_a_new_disk_is_copied_and_rebuilt(stage: Tour) -> None:
    add = f"proactl disk add {hardware.path_of('disk3')}"
    metal.boot(stage, OLD, "disk2")
    metal.plug_new_disk(stage)
    cut_while_writing(stage, "disk3", add)

    metal.boot(stage, OLD, "disk3", "disk2")  # the firmware prefers the half-written disk
    assert stage.status()["disks"]["problem"]
    stage.run("echo 2000 | sudo tee /proc/sys/dev/raid/speed_limit_m{in,ax}")  # kB/s
    stage.run(f"sudo {add}", timeout=1800)
    stage.run("until grep -q 'recovery = *[1-9]' /proc/mdstat; do sleep 1; done")

    metal.boot(stage, OLD, "disk3", "disk2")
    metal.wait_for_mirror(stage)
    stage.run("sync")
    metal.boot(stage, OLD, "disk3")
    metal.check_file(stage)


def test_the_recovery_key_is_needed_once_after_the_tpm_was_cleared(stage: Tour) -> None:
    server, key = metal.server(stage), (stage.site.home / metal.RECOVERY_KEY).read_text()
    server.clear_tpm()
    server.power_on("disk1", "disk2")
    server.wait_for_console("Recovery key: ")
    server.type(key)
    actions.wait_for_commit(stage, OLD, "")
    metal.check_file(stage)
    metal.wait_for_mirror(stage)
    assert key not in server.console() + stage.run("sudo journalctl --boot")
    stage.run("sync")

    metal.boot(stage, OLD)
    assert "Recovery key" not in server.console()
    metal.check_file(stage)
