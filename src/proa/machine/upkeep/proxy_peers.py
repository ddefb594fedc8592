"""Keep the proxy in step with the other machines: their copies, and the DNS of what has moved."""

from __future__ import annotations

from proa.machine.apps import lock, store
from proa.machine.apps.errors import FAILURES, Reporter
from proa.machine.apps.web import destinations, fallback, moved, proxy
from proa.machine.system import docker
from proa.machine.system.machine import System
from proa.machine.system.progress import ignore


def run(system: System) -> None:
    """End abandoned holds, check the other copies, and end forwardings that are over."""
    try:
        destinations.update_all(system)
        _configure(system)
        for app in store.all_apps(system):
            fallback.check(app)
            if moved.review(app):
                print(f"{app.name}: forwarding has ended, because DNS no longer leads here")
                _configure(system)
    except FAILURES as error:
        print(error)


def _configure(system: System) -> None:
    """A change that is running does that by itself."""
    if docker.is_active(system) and not lock.current_holder(system) and proxy.is_outdated(system):
        holder = lock.Holder(title="the change of the proxy")
        with lock.exclusive(system, holder, Reporter(progress=ignore, note=print)):
            proxy.sync(system)
