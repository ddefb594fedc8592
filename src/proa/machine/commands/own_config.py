"""Replace the cloud-config with which this machine was installed, and judge the result.

`proa deploy` sends the document on standard input. A bad one is undone at once. A good one stays on
trial until `proactl config confirm`, which shows that the owner can still log in.
"""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Sequence

from proa.machine.cloudconfig import history, manual, seed, trial
from proa.machine.cloudconfig.apply.updated import hold_back
from proa.machine.cloudconfig.changes import Change
from proa.machine.cloudconfig.machine import Machine, run_program
from proa.machine.cloudconfig.plan import plan_for
from proa.machine.cloudconfig.sources import nocloud
from proa.machine.cluster import app_trial, attempt
from proa.machine.cluster.group import Outcome
from proa.machine.health import observe
from proa.machine.system import CommandFailed, disk, files
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.wire.health import Verdict

_DOCUMENT = f"/{seed.DIRECTORY}/user-data"
_CONFIRM_SECONDS = 180


def main() -> int:
    """Try the document, and print the outcome as JSON."""
    system = system_from_environment()
    machine = Machine(system.root, run_program, socket.sethostname)
    try:
        outcome = _replace(system, machine, sys.stdin.buffer.read())
    except (MachineError, files.FileProblem, CommandFailed, OSError) as error:
        outcome = Outcome(Verdict.INCONCLUSIVE, str(error))
    print(json.dumps({"good": outcome.verdict is Verdict.GOOD, "reason": outcome.reason}))
    return 0


def _replace(system: System, machine: Machine, document: bytes) -> Outcome:
    def read(name: str) -> bytes | None:
        return document if name == "user-data" else disk.read(system.root / seed.DIRECTORY / name)

    source = nocloud.read("cloud-config.yaml", read, [])
    remembered = history.remembered(machine, "")
    plan = plan_for(history.plan_input(machine, source, remembered, online=True))
    if plan.refused:
        errors = (str(problem) for problem in plan.problems if problem.level == "error")
        return Outcome(Verdict.BAD, "; ".join(errors))
    new_changes, remembered, _ = hold_back(machine, manual.changes(plan), remembered, updated=False)
    paths = [
        path for change in new_changes for path in change.paths if files.exists(system.root, path)
    ]
    changes = [manual.with_restarts(change, paths) for change in new_changes]
    with trial.exclusive(machine):
        trial.begin(machine, changes, attempt.TRIAL_MINUTES, (history.STATE, _DOCUMENT))
    outcome = Outcome(Verdict.INCONCLUSIVE)
    try:
        system.files.replace(system.path(_DOCUMENT), document, 0o600)
        outcome = _apply(system, machine, changes, remembered)
    finally:
        with trial.exclusive(machine):
            if outcome.verdict is Verdict.GOOD:
                system.output("systemctl", "stop", f"{trial.TIMER}.timer")
                trial.arm(machine, _CONFIRM_SECONDS)
            else:
                trial.revert(machine)
    return outcome


def _apply(
    system: System, machine: Machine, changes: Sequence[Change], remembered: history.History
) -> Outcome:
    """Make the changes, and judge them like those of a group."""
    begun = system.monotonic()
    before = observe.condition(system)
    failed = attempt.failed_containers(system)
    declared = app_trial.fingerprints(system)
    work = attempt.Work(system, machine, changes)
    with trial.exclusive(machine):
        outcome = attempt.outcome_of(
            history.apply_and_remember(machine, changes, remembered).results
        )
    if outcome.verdict is Verdict.GOOD:
        outcome = work.wait()
    if outcome.verdict is Verdict.GOOD:
        outcome = app_trial.outcome(system, declared)
    if outcome.verdict is Verdict.GOOD:
        outcome, _ = attempt.check(system, (), before, failed, begun)
    return outcome
