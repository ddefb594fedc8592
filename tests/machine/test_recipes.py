"""Recipes that earlier releases accepted still give a machine that works.

The recipe without optional packages boots in QEMU, because it lacks programs for disks and kernel
modules. The others start in systemd-nspawn, except with `proa test --thorough`.
"""

from __future__ import annotations

import dataclasses
import json

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import tour
from proa.testbed import up
from proa.testbed.machines import accelerator, machine, nspawn, shell
from proa.testbed.machines.emulator import Emulator
from support import effort, released
from support.nodes import eventually

pytestmark = pytest.mark.machine

OPTIONAL = [
    *("zstd", "xz-utils", "curl", "knot", "sudo", "fdisk", "nftables", "iptables", "dosfstools"),
    *("iproute2", "python3-jinja2", "docker-cli", "etcd-client", "dmsetup", "kmod", "passwd"),
    "xfsprogs",
]
PLANNED_FILESYSTEM = "sed -n s/^Format=//p /usr/lib/repart.d/40-root.conf"
# The user core may have no sudo.
CONFIG = """\
#cloud-config
runcmd:
  - systemctl start docker
  - test ! -e /usr/bin/ip || systemctl start proa-names
  - proactl health >/run/health 2>&1; install -m644 /run/health /run/result
"""


def recipe(name: str) -> str:
    if name in released.COMMITS:
        return (released.sources(name) / "os/recipe.toml").read_text()
    return f'[os]\nextends = "proa"\n[packages]\nexclude = {json.dumps(OPTIONAL)}\n'


@pytest.mark.parametrize("name", ["without-optional-packages", *released.COMMITS])
def test_the_machine_boots_and_starts_docker(name: str) -> None:
    is_emulated = effort.IS_THOROUGH or name not in released.COMMITS
    with tour.stage(paths.cache_dir(), keep=False, emulated=is_emulated) as stage:
        site = stage.site
        releases.make_keys(site)
        release = releases.provide(site, "1.0.0", print, recipe(name))
        emulator, key = Emulator.from_cache(site.cache, print), shell.make_key(site.ssh_key)
        record = nspawn.new_record("web")
        if is_emulated:
            engine = accelerator.choose(emulator, release / "vmlinuz", site.cache)
            record = dataclasses.replace(record, accelerator=engine)
        create = machine.create if is_emulated else nspawn.create
        disk = release / "disk.raw"
        guest = stage.machine = create(
            site.machines / "web", record, emulator, disk=disk, ssh_keys=[key], user_data=CONFIG
        )
        remote = stage.shell = guest.shell(site.ssh_key)
        guest.start(emulator, die_with_parent=True)
        up.wait_for_boot(guest, remote, print)
        up.wait_for_health_check(guest, remote)
        eventually(lambda: remote.run("cat /run/result 2>/dev/null", check=False), 600)
        assert stage.run("cat /run/result") == "healthy"
        has_xfs = name in released.COMMITS and '"xfsprogs"' in recipe(name)
        filesystem = "findmnt -no FSTYPE /" if is_emulated else PLANNED_FILESYSTEM
        assert stage.run(filesystem) == ("xfs" if has_xfs else "ext4")
        assert stage.run("systemctl is-active docker") == "active"
        # Timers start jobs after the boot. None may hang.
        eventually(lambda: stage.run("systemctl list-jobs --no-legend") == "", 300)
        assert stage.run("systemctl --failed --no-legend") == ""
