"""Find out whether a reboot would interrupt what runs only once, and would not be repeated."""

from __future__ import annotations

import json

from proa.machine.system.machine import System

REASON = "the scripts of the cloud-config have not finished; see `systemctl list-jobs`"

_RECORD = "/var/lib/proa/cloudinit.json"  # ``history`` is too large for the services that ask
_FIRST_BOOT = "/run/systemd/first-boot"
"""Exists until all units of the first boot have started."""


def is_unfinished(system: System) -> bool:
    """Return whether such a script runs or still waits, or a unit of the first boot does."""
    jobs = system.run(["systemctl", "list-jobs", "--no-legend", "--full"], 60).output
    is_running = " proa-script@" in jobs
    is_queued = " proa-cloudinit-final.service " in jobs
    if " proa-cloudinit-network.service " in jobs or system.path(_FIRST_BOOT).exists():
        return True
    if not (is_running or is_queued):
        return False
    # Scripts that run at every boot may never end, and must not keep updates away.
    try:
        record = json.loads(system.path(_RECORD).read_bytes())
    except (OSError, ValueError):
        return True
    applied = record.get("wishes", {})
    if is_running and any(name.endswith(":unfinished") for name in applied):
        return True
    return is_queued and any(name not in applied for name in record.get("scheduled", ()))
