"""Start the work that applications need every minute. It may be slow, so it has its own units."""

from __future__ import annotations

from proa.machine import fleet
from proa.machine.apps import STANDBY, health_keys
from proa.machine.fleet import SHARES
from proa.machine.system import docker
from proa.machine.system.machine import System
from proa.machine.upkeep import background

# The conditions in these units decide whether they have anything to do.
_UNITS = ("proa-apps-data.service", "proa-certificates.service", "proa-apps-move.service")


def run(system: System) -> None:
    """Check services and other copies, and tend snapshots, certificates and shared ports."""
    if docker.has_process(system) and health_keys.last_changes(system):
        background.start(system, "hung_services")
        if system.path(fleet.NETDEV).exists():
            background.start(system, "proxy_peers")
        if system.text(STANDBY):  # the run that the boot has started may have failed
            background.start(system, "takeover")
        system.run(["systemctl", "start", "--no-block", *_UNITS], 10)
    if system.path(SHARES).exists():
        from proa.machine.apps import sharing  # few machines have shared ports

        sharing.repair(system)
