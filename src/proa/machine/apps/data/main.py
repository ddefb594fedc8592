"""The program that maintains the data of applications between their changes.

* ``hold`` runs before Docker starts, and also loads the rules for shared ports.
* ``start`` runs after that, and starts the containers that Docker has not.
* ``accept`` lets visitors in after a boot, and ``drain`` finishes their requests before a shutdown.
* ``tend`` runs every minute while there are snapshots, while an application waits, or when one
  has left this machine.
"""

from __future__ import annotations

import sys

from proa.machine import fleet
from proa.machine.apps import departure, standby, store
from proa.machine.apps.data import boot, mounts, snapshots
from proa.machine.apps.errors import FAILURES, Reporter
from proa.machine.system import docker
from proa.machine.system.machine import System, system_from_environment
from proa.machine.system.progress import ignore


def main() -> int:
    """Run the command that the argument names."""
    system = system_from_environment()
    try:
        if sys.argv[1:] == ["hold"]:
            boot.hold(system)
            if _may_share(system) and not docker.has_process(system):
                from proa.machine.apps import sharing  # Docker waits for ``hold``

                sharing.apply(system)
            if system.path(fleet.NETDEV).exists():
                _draining(system, "hold")
        elif sys.argv[1:] in (["accept"], ["drain"]):
            _draining(system, sys.argv[1])
        elif sys.argv[1:] == ["start"]:
            from proa.machine.apps import startup  # Docker waits for ``hold``

            try:
                if system.path(fleet.SHARES).exists():
                    from proa.machine.apps import sharing

                    sharing.repair(system)
            finally:
                startup.run(system, _log)
        else:
            for sentence in snapshots.expire(system, only_if_critical=True):
                _log(sentence)
            if system.path(boot.WAITING).exists():
                _start_waiting(system)
    except FAILURES as error:
        _log(str(error))
        return 1
    return 0


def _may_share(system: System) -> bool:
    """Return whether this machine can have anything to do with a shared port."""
    if system.path(fleet.MAP).exists():
        return True
    revisions = (
        app.revision(app.state().current or app.state().trial) for app in store.all_apps(system)
    )
    return any(revision and revision.settings.share for revision in revisions)


def _draining(system: System, command: str) -> None:
    from proa.machine.apps.web import draining  # Docker waits for ``hold``

    steps = {
        "hold": draining.before_start,
        "accept": draining.after_start,
        "drain": draining.before_shutdown,
    }
    steps[command](system)


def _start_waiting(system: System) -> None:
    from proa.machine.apps import lock, summary, trial  # most runs only look at the free space

    def waiting() -> list[bool]:
        """Return for each application that has to start or to stop whether it could."""
        return [
            departure.is_due(app) or not (mounts.missing(system, current) or standby.reason(app))
            for app in store.all_apps(system)
            if app.state().is_incomplete or app.state().trial or departure.is_due(app)
            if (current := app.current())
        ]

    if any(waiting()):
        reporter = Reporter(progress=ignore, note=_log)
        with lock.exclusive(system, lock.Holder(title=lock.RECOVERY), reporter):
            trial.recover(system, reporter)
            trial.complete(system, reporter)
        summary.report_soon(system)
    if all(waiting()) and not any(map(departure.is_due, store.all_apps(system))):
        system.path(boot.WAITING).unlink(missing_ok=True)


def _log(text: str) -> None:
    print(f"<5>{text}", flush=True)  # its unit logs nothing below the level "notice"
