"""With real boot loaders, a reboot starts a staged version, and a power cut does not."""

import pytest

from proa import paths
from proa.lab.tours import actions, tour
from proa.testbed import up
from proa.testbed.machines import machine
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Firmware
from support import effort

pytestmark = pytest.mark.machine

# /boot is unmounted after 60 to 80 seconds without use.
_SLOW_STOP = b"[Service]\nExecStop=\nExecStop=sleep 90\nExecStop=/usr/lib/proa/before-reboot\n"


def boot_and_stage(stage, firmware):
    actions.build_first(stage)
    actions.build(stage, "1.1.0")
    up.publish(stage.site, "1.1.0", deltas=0)
    actions.boot_new(stage, "web-1", firmware)
    actions.run_update(stage)


def check_that_a_reboot_starts_it(stage):
    up.wait_for_health_check(*stage.current(), not_boot=actions.reboot(stage))
    print(stage.run("sudo journalctl -u proa-staged -u proa-health"))
    assert stage.status()["verdict"]["verdict"] == "good"
    assert "ordering cycle" not in stage.run("sudo journalctl _PID=1")


@pytest.mark.parametrize("firmware", effort.in_turn(Firmware.UEFI, Firmware.BIOS))
def test_only_a_reboot_starts_a_staged_version(firmware):
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        boot_and_stage(stage, firmware)
        boot = machine.boot_id(stage.shell)
        stage.shell.close()
        stage.machine.cut_power()
        stage.machine.start(Emulator.from_cache(stage.site.cache, print), die_with_parent=True)
        assert actions.wait_for_commit(stage, "1.0.0", boot)["staged"]["version"] == "1.1.0"
        # After a minute without use, /boot is not mounted.
        stage.run(f"{actions.STOP_TIMER} sudo systemctl stop proa-trial.service boot.mount")
        check_that_a_reboot_starts_it(stage)


def test_a_reboot_goes_on_if_the_boot_partition_becomes_idle_meanwhile():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        boot_and_stage(stage, Firmware.UEFI)
        edit = "sudo systemctl edit --runtime --stdin proa-staged.service"
        stage.shell.run(edit, stdin=_SLOW_STOP)
        stage.run(f"{actions.STOP_TIMER} sudo ls /boot/")
        check_that_a_reboot_starts_it(stage)
        assert "proa-staged.service: Stopping timed out" not in stage.run("sudo journalctl _PID=1")
