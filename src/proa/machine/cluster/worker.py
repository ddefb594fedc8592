"""Run ``cluster.attempt`` in a unit of its own, because the agent may not change the machine."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict

from proa.machine import apps
from proa.machine.cloudconfig import first_boot
from proa.machine.cluster import group, joining
from proa.machine.cluster.group import Outcome, Version
from proa.machine.system import CommandFailed, programs
from proa.machine.system.machine import UNCONFINED, System
from proa.wire.health import Verdict

DISK_FULL = "its disk is full"

# The agent stays small: it imports neither the changes of cloud-config nor the updater.
_MANIFEST = "/var/lib/proa/config-try/manifest.json"
_UNIT = "proa-group-config.service"
_MAX_SECONDS = 24 * 3600
_MIN_FREE = 16 << 20


def obstacle(system: System) -> str:
    """Return why a configuration cannot be judged on this machine now, or ""."""
    if is_disk_full(system):
        return DISK_FULL
    if system.path(_MANIFEST).exists():
        return "another configuration is on trial: run `proactl config confirm` or `revert` there"
    if system.path(apps.BUSY).exists():
        return "an application is being changed"
    jobs = system.run(["systemctl", "list-jobs", "--no-legend"], 60).output.split()
    if "shutdown.target" in jobs:
        return "it is shutting down"
    if first_boot.is_unfinished(system):
        return first_boot.REASON
    is_new = ["systemctl", "is-active", "proa-trial.service"]
    if "proa-health.service" in jobs and system.run(is_new, 60).code == 0:
        return "a new release is on trial"
    return ""


def is_disk_full(system: System) -> bool:
    """Return whether programs may fail for lack of space."""
    return system.free(system.path(joining.DIRECTORY)) < _MIN_FREE


def is_on_trial(system: System) -> bool:
    """Return whether a group's configuration is on trial, rather than none or the owner's."""
    return json.dumps(group.DOCUMENT) in system.text(_MANIFEST)


def attempt(version: Version) -> Outcome:
    """Apply a version, and keep it only if nothing is worse than before."""
    return _call("attempt", json.dumps(asdict(version)))


def restore(system: System) -> None:
    """Apply the last good configuration again, as every boot does with the machine's own."""
    # An attempt outlives the agent, because the configuration itself may restart the agent.
    while is_on_trial(system) and system.run(["systemctl", "is-active", _UNIT], 60).code == 0:
        system.sleep(2)
    if system.path(group.DOCUMENT).exists() or is_on_trial(system):
        _call("restore")


def clean_up(system: System) -> None:
    """Undo an attempt that was interrupted, or that a full disk has kept from being undone."""
    if is_on_trial(system) and not is_disk_full(system):
        _call("restore")


def _call(job: str, argument: str = "") -> Outcome:
    program = (sys.executable, "-I", "-m", "proa.machine.cluster.attempt", job)
    try:
        _, output = programs.run(
            [*UNCONFINED, f"--unit={_UNIT}", "--", *program],
            argument.encode(),
            environment=os.environ,
            timeout=_MAX_SECONDS,
        )
    except CommandFailed as error:
        return Outcome(Verdict.INCONCLUSIVE, str(error))
    text = output.decode(errors="replace").strip()
    try:
        verdict, reason = json.loads(text.rpartition("\n")[2])
        return Outcome(Verdict[verdict], reason)
    except (ValueError, KeyError, TypeError):
        print(text, flush=True)
        return Outcome(Verdict.INCONCLUSIVE, group.INTERRUPTED)
