"""Start machines in systemd-nspawn for tests."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from proa.lab.machines.cluster import Cluster
from proa.testbed import up
from proa.testbed.machines import nspawn, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.nspawn import Machine
from proa.testbed.machines.shell import Shell
from proa.testbed.site import Site


def drop(machines: Cluster, name: str, *packets: str) -> None:
    """Let a machine of a cluster drop outgoing packets, such as ``tcp dport 2379``.

    `nft flush ruleset` ends this.
    """
    rules = [f"{which} drop" for which in packets]
    table = ("table inet cut {", "chain output {", "type filter hook output priority 0", *rules)
    machines.shells[name].run("sudo nft -f -", stdin="\n".join((*table, "}", "}")).encode())


@contextlib.contextmanager
def started(
    site: Site, release: Path, directory: Path, **options
) -> Iterator[tuple[Machine, Shell]]:
    """Start a machine that runs ``release``; remove it afterwards."""
    emulator = Emulator.from_cache(site.cache, print)
    key = shell.make_key(site.ssh_key)
    user_data = cloud_config(hostname="web", ssh_keys=[key], update_conf=up.update_conf(1))
    disk = release / "disk.raw"
    guest = nspawn.create(
        directory,
        nspawn.new_record("web"),
        emulator,
        disk=disk,
        ssh_keys=[key],
        user_data=user_data,
        **options,
    )
    try:
        with guest.shell(site.ssh_key) as remote:
            guest.start(emulator, die_with_parent=True)
            up.wait_for_boot(guest, remote, print)
            yield guest, remote
    finally:
        guest.remove()
