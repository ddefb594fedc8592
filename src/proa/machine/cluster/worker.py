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
from proa.machine.system import CONFIG_TRIAL, CommandFailed, programs
from proa.machine.system.machine import UNCONFINED, System
from proa.wire.health import Verdict

DISK_FULL = "its disk is full"

_UNIT = "proa-group-config.service"
_OUTCOME = "/run/proa/group-outcome.json"
"""An attempt outlives the agent, because the configuration itself may restart the agent."""
_MAX_SECONDS = 24 * 3600
_MIN_FREE = 16 << 20


def blocker(system: System) -> str:
    """Return why a configuration cannot be judged on this machine now, or ""."""
    if is_disk_full(system):
        return DISK_FULL
    if system.path(CONFIG_TRIAL).exists():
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
    return json.dumps(group.DOCUMENT) in system.text(CONFIG_TRIAL)


def attempt(system: System, version: Version) -> Outcome:
    """Apply a version, and keep it only if nothing is worse than before."""
    problem = _call("attempt", json.dumps(asdict(version)))
    outcome = take_outcome(system, version.group, version.number)
    return outcome or Outcome(Verdict.INCONCLUSIVE, problem or group.INTERRUPTED)


def save_outcome(system: System, version: Version, outcome: Outcome) -> None:
    content = [version.group, version.number, outcome.verdict, outcome.reason]
    system.files.replace(system.path(_OUTCOME), json.dumps(content), 0o600)


def take_outcome(system: System, name: str, number: int) -> Outcome | None:
    """Return the outcome of the last attempt once, if that was for this version of this group."""
    text = system.text(_OUTCOME)
    system.path(_OUTCOME).unlink(missing_ok=True)
    if not text:
        return None
    *tried, verdict, reason = json.loads(text)
    return Outcome(Verdict(verdict), reason) if tried == [name, number] else None


def restore(system: System) -> None:
    """Apply the last good configuration again, as every boot does with the machine's own."""
    while system.run(["systemctl", "is-active", _UNIT], 60).code == 0:
        system.sleep(2)
    if system.path(group.DOCUMENT).exists() or is_on_trial(system):
        _call("restore")


def clean_up(system: System) -> None:
    """Undo an attempt that was interrupted, or that a full disk has kept from being undone."""
    if is_on_trial(system) and not is_disk_full(system):
        _call("restore")


def _call(job: str, argument: str = "") -> str:
    """Run a job to its end. Return why it could not run, or ""."""
    program = (sys.executable, "-I", "-m", "proa.machine.cluster.attempt", job)
    try:
        status, output = programs.run(
            [*UNCONFINED, f"--unit={_UNIT}", "--", *program],
            argument.encode(),
            environment=os.environ,
            timeout=_MAX_SECONDS,
        )
    except CommandFailed as error:
        return str(error)
    if status != 0:
        print(output.decode(errors="replace").strip(), flush=True)
    return ""
