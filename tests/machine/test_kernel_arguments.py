"""With real boot loaders, good kernel arguments are committed, and bad ones roll back."""

import json

import pytest

from proa import paths
from proa.lab.tours import actions, tour
from proa.testbed import up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware
from support import effort

pytestmark = pytest.mark.machine

SIDE_BY_SIDE = [
    pytest.param(firmware, marks=pytest.mark.xdist_group(f"kernel-arguments-{firmware.value}"))
    for firmware in effort.in_turn(Firmware.UEFI, Firmware.BIOS)
]


@pytest.fixture(scope="module", params=SIDE_BY_SIDE)
def stage(request):
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        actions.build_first(stage)
        actions.boot_new(stage, "web-1", request.param)
        actions.allow_quiet_updates(stage.shell)
        yield stage


def try_arguments(stage, *arguments):
    """Apply a Butane config, and return the status after the machine has decided."""
    guest, remote = stage.current()
    document = {"variant": "fcos", "version": "1.5.0"}
    document["kernel_arguments"] = {"should_exist": arguments}
    text = "".join(f"{key}: {json.dumps(value)}\n" for key, value in document.items())
    remote.run("cat > kernel.bu", stdin=text.encode())
    boot = machine.boot_id(remote)
    stage.run("sudo proactl config apply kernel.bu")
    up.wait_for_health_check(guest, remote, not_boot=boot)
    return stage.status()["kernel_arguments"]


def running(stage):
    return stage.run("cat /proc/cmdline").split()


def test_good_arguments_are_committed(stage):
    found = try_arguments(stage, "nosmt", "example.list=a,b;c*")
    assert (found["condition"], found["committed"]) == (
        "committed",
        ["nosmt", "example.list=a,b;c*"],
    )
    assert {"nosmt", "example.list=a,b;c*"} <= {*running(stage)}


def test_arguments_that_stop_the_initrd_roll_back(stage):
    found = try_arguments(stage, "module_blacklist=dm_verity")
    assert "did not finish in any of 3 boots" in found["reason"]
    assert {"nosmt", "example.list=a,b;c*"} <= {*running(stage)}
    assert not any(word.startswith(("module_blacklist", "proa.trial")) for word in running(stage))
    assert stage.status()["reboot"] is None
    print(stage.run("sudo proactl status; sudo find /boot -type f"))


def test_arguments_that_lose_the_network_roll_back(stage):
    stage.run("echo HEALTH_TIMEOUT=30 | sudo tee --append /etc/proa/update.conf")
    found = try_arguments(stage, "module_blacklist=virtio_net")
    # On a slow host, systemd gives up on the network before the health check does.
    assert found["reason"].startswith(("no network", "unit systemd-networkd-wait-online"))
    assert "nosmt" in running(stage)
    stage.run("sudo sed -i /HEALTH_TIMEOUT/d /etc/proa/update.conf")


def test_committed_arguments_stay_after_an_update(stage):
    actions.build(stage, "1.1.0")
    up.publish(stage.site, "1.1.0", deltas=0)
    stage.run("sudo sed -i s/=quiet/=off/ /etc/proa/update.conf")
    actions.run_update(stage)
    actions.reboot_into(stage, "1.1.0")
    assert "nosmt" in running(stage)
    assert "ordering cycle" not in stage.run("sudo journalctl _PID=1")
