"""Let the update server learn this machine's key."""

from __future__ import annotations

from proa.machine.system.machine import System
from proa.machine.update import ENROL_TOKEN
from proa.wire.tasks import CheckForUpdates

_CHECK_SECONDS = 900


def check(system: System, task: CheckForUpdates) -> str:
    """Check for updates, and return the output. Only the server knows whether that has worked."""
    if task.token:
        system.files.replace(system.path(ENROL_TOKEN), f"{task.token}\n", 0o600)
    return system.run(["proactl", "update", "--check"], _CHECK_SECONDS).output.strip()


def finish(system: System) -> None:
    """Delete the token, and begin to check at the server's pace."""
    system.files.remove(system.path(ENROL_TOKEN))
    # A check that is started directly would not be retried if it got no answer.
    system.output("systemctl", "start", "--no-block", "proa-update-soon.service")
