"""Updates from released commits on emulated hardware: what needs a kernel of its own."""

from __future__ import annotations

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.testbed import up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Firmware
from support import released

pytestmark = pytest.mark.machine

KERNEL = (
    "findmnt -rno TARGET -t debugfs,configfs,mqueue,hugetlbfs | sort; "
    "sudo sysctl fs.protected_regular kernel.kptr_restrict; ip -br -4 address"
)
GENERIC = '[os]\nextends = "proa"\n[kernel]\nflavour = "generic"\n'


@pytest.fixture
def stage(commit):
    released.sources(commit)
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        yield stage


def start(stage, old):
    """Start a machine with an old release. Its server offers 1.0.0."""
    site, port = stage.site, machine.free_port()
    site.proa("channel", "set", "alpha", "1.0.0")
    stage.server = site.serve(port=port, log=site.home / "server.log", die_with_parent=True)
    emulator, keys = Emulator.from_cache(site.cache, print), [shell.make_key(site.ssh_key)]
    record = machine.Record(
        name="web",
        version=released.VERSION,
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, old / "vmlinuz", site.cache),
        memory_mib=actions.MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=port,
    )
    settings = up.update_conf(port, REBOOT_STRATEGY="off")
    user_data = cloud_config(hostname="web", ssh_keys=keys, update_conf=settings)
    directory, disk = site.machines / "web", old / "disk.raw"
    stage.machine = machine.create(
        directory, record, emulator, disk=disk, ssh_keys=keys, user_data=user_data
    )
    stage.shell = stage.machine.shell(site.ssh_key)
    stage.machine.start(emulator, die_with_parent=True)
    actions.wait_for_commit(stage, released.VERSION, "")


@pytest.mark.parametrize("commit", released.COMMITS)
def test_the_kernel_keeps_its_defaults_and_gets_the_settings_of_the_owner(stage, commit, release):
    """A release that has quiet updates uses one, if this checkout has the same kernel."""
    stage.site.proa("publish", release, "--no-payloads")
    start(stage, released.release(released.OldSite(stage.site.home, stage.site.cache, commit)))
    before = stage.run(KERNEL)
    stage.run(r"printf 'loop\nip_tables\n' | sudo tee --append /etc/modules")
    settings = "vm.max_map_count = 2000000\nkernel.dmesg_restrict = 0\nkernel.pid_max = 99999"
    stage.run(f"echo '{settings}' | sudo tee /etc/sysctl.d/10-owner.conf")
    actions.run_update(stage)
    if commit == released.COMMITS[0]:
        actions.reboot(stage)
    else:
        actions.allow_quiet_updates(stage.shell)
        stage.run("sudo systemctl start --no-block proa-reboot")
    actions.wait_for_commit(stage, "1.0.0", "")
    print(stage.run("sudo proactl status; journalctl -u proa-defaults -u systemd-networkd"))
    assert stage.run(KERNEL) == before
    assert stage.run("sysctl vm.max_map_count kernel.dmesg_restrict kernel.pid_max") == settings
    stage.run("ls -d /sys/module/loop /sys/module/ip_tables")
    assert stage.run("systemctl --failed --no-legend") == ""


@pytest.mark.parametrize("commit", released.BEFORE_0_2_0[-1:])
def test_a_generic_machine_gets_its_first_microcode_with_a_delta(stage, commit):
    site = stage.site
    old = released.release(released.OldSite(site.home, site.cache, commit), GENERIC)
    new = releases.provide(site, "1.0.0", print, GENERIC)
    site.proa("publish", old, "--no-payloads")
    print(site.proa("publish", new, "--no-full"))
    start(stage, old)
    stage.run(actions.STOP_TIMER)
    journal = "\n".join(actions.run_update(stage))
    print(journal)
    assert f"delta from {released.VERSION}" in journal
    actions.reboot_into(stage, "1.0.0")
    assert stage.run("cat /usr/share/proa/variant") == "amd64-generic"
