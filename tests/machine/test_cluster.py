"""A cluster of one machine on emulated hardware. tests/integration/test_cluster.py has the rest."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from proa.testbed import process, up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Record
from proa.testbed.machines.qemu import Firmware
from proa.testbed.site import Site, server_port

pytestmark = pytest.mark.machine

CHECKS = (
    ("proactl cluster status", "1 member, healthy"),
    ("etcdctl put greeting hello", "OK"),
    ("getent ahostsv4 ssh.service.internal", "10.0.2.15"),
)
JOURNAL = "sudo journalctl -b -o short-monotonic -n 100 -u 'proa-*' -u 'etcd*'"


def test_one_machine_is_a_cluster(release: Path, site: Site) -> None:
    port = server_port()
    server = site.serve(port=port, log=site.home / "cluster.log", die_with_parent=True)
    config = site.proa("cluster", "new", "qemu", "--size", "1", "--url", f"http://10.0.2.2:{port}")
    config += "  services: [{name: ssh, port: 22, unit: ssh.service}]\n"
    emulator = Emulator.from_cache(site.cache, print)
    record = Record(
        name="cluster",
        version="1.0.0",
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, release / "vmlinuz", site.cache),
        memory_mib=1024,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=port,
    )
    guest = machine.create(
        site.machines / "cluster",
        record,
        emulator,
        disk=release / "disk.raw",
        ssh_keys=[shell.make_key(site.ssh_key)],
        user_data=config,
    )
    guest.start(emulator, die_with_parent=True)
    try:
        with guest.shell(site.ssh_key) as ssh:
            up.wait_for_boot(guest, ssh, print)
            end = time.monotonic() + 300
            for command, expected in CHECKS:
                while expected not in (output := ssh.run(command, check=False, timeout=120)):
                    if time.monotonic() >= end:
                        journal = ssh.run(JOURNAL, check=False, timeout=120)
                        pytest.fail(f"`{command}` printed {output!r}\n{journal}")
                    time.sleep(2)
    finally:
        guest.remove()
        process.stop(server)
