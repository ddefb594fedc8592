"""Tell the cluster which applications are healthy here, and find those that need this machine.

The fleet's map says which copies exist. Their health is that of the last minutely observation.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from proa.machine.cluster.etcd import KeyValue
from proa.machine.fleet import store
from proa.machine.system.machine import System
from proa.machine.update import observation
from proa.wire import health_report
from proa.wire.app_report import AppHealth

OtherCopies = Mapping[str, Collection[str]]
"""The machines with the other copies of some applications, by their names in the fleet."""

_MAY_SERVE = (AppHealth.HEALTHY, AppHealth.STARTING, AppHealth.CHANGING)


def description(system: System) -> dict[str, object]:
    """Return what this machine adds to its key in etcd."""
    healthy = [app for app, health in _observed(system).items() if health is AppHealth.HEALTHY]
    return {"fleet_name": store.own_name(system), "healthy_apps": healthy}


def other_copies(system: System) -> OtherCopies:
    """Return the other copies of the applications that run here, and are not known to be down."""
    name = store.own_name(system)
    fleet = store.read(system)
    observed = _observed(system)
    copies = {app: fleet.copies(app).keys() for app in fleet.apps}
    return {
        app: machines - {name}
        for app, machines in copies.items()
        if name in machines and len(machines) > 1
        if not observed or observed.get(app) in _MAY_SERVE
    }


def _observed(system: System) -> dict[str, AppHealth]:
    report = health_report.load(observation.load(system).report)
    return {app.name: app.health for app in report.apps} if report else {}


def last_copies(
    others: OtherCopies, machines: Mapping[str, KeyValue], down: Collection[str]
) -> list[str]:
    """Return the applications of which no other copy is healthy.

    ``machines`` are the keys of those that are up, and ``down`` those that are about to reboot.
    """
    names = {key.rpartition("/")[2]: entry.document for key, entry in machines.items()}
    up = {
        str(document.get("fleet_name", name)): document.get("healthy_apps")
        for name, document in names.items()
        if name not in down
    }

    def is_healthy(app: str, machine: str) -> bool:
        apps = up.get(machine, [])
        return not isinstance(apps, list) or app in apps  # release 0.3.0 lists none

    return [app for app in sorted(others) if not any(is_healthy(app, at) for at in others[app])]
