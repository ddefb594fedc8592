"""Report what this machine has and runs. Nothing changes."""

from __future__ import annotations

import os
import re

from proa.machine.system.machine import System, running
from proa.machine.tasks import (
    apps,
    cloud_config,
    cluster,
    first_machine,
    network,
    settings,
    webhooks,
)
from proa.wire import variant
from proa.wire.tasks import GetState, State

_BOOT_SECONDS = 600


def read(system: System, task: GetState) -> State:
    """Return the state."""
    if task.wait_for_boot:
        system.run(["systemctl", "is-system-running", "--wait"], _BOOT_SECONDS)
    server = first_machine.read(system)
    meta_data = system.text(f"{cloud_config.SEED}/meta-data")
    return State(
        machine_id=system.text("/etc/machine-id"),
        hostname=os.uname().nodename,
        version=str(running(system).version),
        architecture=system.architecture,
        variant=system.text(variant.FILE),
        memory=1024 * int(_search(r"MemTotal: *(\d+) kB", system.text("/proc/meminfo")) or 0),
        fleet_id=_search(r"proa-fleet-([\w.:%-]+)", meta_data),
        name=_search(r"MACHINE_ALIAS=(.*)", system.text(settings.UPDATE_CONF)),
        generation=int(system.text(settings.GENERATION) or 0),
        settings=settings.read(system),
        deployed=settings.deployed(system),
        cloud_config=cloud_config.digest(system),
        watch=webhooks.watch_digest(system),
        apps=apps.read(system),
        cluster=cluster.read(system, is_first=bool(server.roots)),
        network=network.read(system),
        server=server,
    )


def _search(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    return match[1] if match else ""
