"""Run one stage of a boot. :data:`STEPS`, at the end, lists what it does.

The local stage runs before the network is up, the network stage downloads, and the final stage runs
the owner's commands after all services. Each is a separate process with its own rights.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from proa.machine.cloudconfig.apply import Outcome, Result
from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.history import (
    History,
    apply_and_remember,
    plan_input,
    remember,
    remembered,
    version,
)
from proa.machine.cloudconfig.machine import Machine, environment, os_release
from proa.machine.cloudconfig.status import (
    DEBUG,
    ERROR,
    STATUS,
    StageStatus,
    State,
    log,
    print_status,
    write_status,
)
from proa.machine.identity import evidence
from proa.machine.system import CommandFailed, files
from proa.wire.record import replace

# Imports take most of a boot's time, so each step imports what only it needs.
if TYPE_CHECKING:
    from proa.machine.cloudconfig.changes import Change, Stage
    from proa.machine.cloudconfig.plan import Plan
    from proa.machine.cloudconfig.sources import Source
    from proa.machine.cloudconfig.sources.detect import Candidates

PLAN = "/var/lib/proa/cloudinit-plan.json"
"""The plan of the last boot that applied everything, to repeat while its inputs are the same."""
LATER = "/run/proa/cloudinit/{}.json"
"""The changes that wait for a later stage."""

STAGES: tuple[Stage, ...] = ("local", "network", "final")

OK = 0
UNEXPECTED = 1
USAGE = 2
REFUSED = 3
FAILED = 4
_CODES: Mapping[State, int] = {"refused": REFUSED, "failed": FAILED, "unexpected": UNEXPECTED}


class Boot:
    """One stage of a boot. The stage "manual" makes the changes of all stages at once.

    ``status.state`` decides which of the :data:`STEPS` run. A bug turns it into "unexpected".

        nothing ─┬─▶ found ─┬─▶ refused
                 │          └─▶ planned ─▶ applied, failed
                 ├─── saved changes ─┘
                 └─▶ waiting (for the network)
    """

    candidates: Candidates
    source: Source
    history: History
    changes: Sequence[Change]
    inputs: Mapping[str, str] | None = None
    """What a new plan depends on, if the next boot may repeat it."""

    def __init__(self, machine: Machine, stage: Stage | Literal["manual"]) -> None:
        self.machine = machine
        self.stage = stage
        self.status = StageStatus()
        self.later_stages = () if stage == "manual" else STAGES[STAGES.index(stage) + 1 :]

    def use_source(self, source: Source) -> None:
        self.source = self.status.source = source
        self.history = remembered(self.machine, source.metadata.instance_id)
        self.status.problems += source.problems
        self.status.state = "found"

    def use_plan(self, plan: Plan) -> None:
        self.changes = plan.changes
        self.history = replace(self.history, once={**self.history.once, **plan.once})
        self.status.problems += plan.problems
        self.status.state = "refused" if plan.refused else "planned"

    def run(self) -> int:
        """Take the steps, report the result, and return the exit status. Never raises."""
        started = time.monotonic()
        status = self.status
        for name, step, stages, states in STEPS:
            if (stages and self.stage not in stages) or (states and status.state not in states):
                continue
            if self.stage != "manual":
                log(DEBUG, f"{self.stage} stage: {name}")
            try:
                step(self)
            except Exception as error:  # the boot must go on
                message = f'unexpected error: {type(error).__name__}: {error} (step "{name}")'
                status.problems.append(Problem("error", message))
                status.state = "unexpected"
        seconds = round(time.monotonic() - started, 3)
        stage: Stage = "local" if self.stage == "manual" else self.stage
        print_status(status, stage, seconds)
        write_status(self.machine, status, stage, seconds)
        return _CODES.get(status.state, OK)


def boot(machine: Machine, file: Path | None = None, at: Stage = "local") -> int:
    """Run a stage, or apply all stages of a ``file`` now. Return the exit status."""
    if file is None:
        return Boot(machine, at).run()
    from proa.machine.cloudconfig.manual import from_file

    manual = Boot(machine, "manual")
    manual.use_source(from_file(file))
    return manual.run()


# The steps.


def _locate(boot: Boot) -> None:
    from proa.machine.cloudconfig.sources import fingerprint, locate

    machine = boot.machine
    for stage in boot.later_stages:  # in case this stage runs again
        files.remove(machine.root, LATER.format(stage))
    boot.candidates = locate(machine)
    if content := fingerprint(machine, boot.candidates):
        boot.inputs = {
            **os_release(machine),
            **environment(machine),
            "source": content,
            "claimed": " ".join(sorted(remembered(machine, "").claimed)),
        }


def _load_plan(boot: Boot) -> None:
    """Reuse the last boot's plan if the source, the release and the addresses are the same."""
    if not boot.inputs:
        return
    from proa.machine.cloudconfig import later
    from proa.machine.cloudconfig.changes import grants_access

    if not (saved := later.saved_plan(boot.machine, PLAN, boot.inputs)):
        return
    source, changes = saved
    history = remembered(boot.machine, source.metadata.instance_id)
    dropped = history.fingerprints.keys() - {change.identity for change in changes}
    # Only a new plan revokes the access that earlier documents granted.
    if not history.copied and not any(map(grants_access, dropped)):
        boot.use_source(source)
        boot.changes = changes
        boot.inputs = None
        boot.status.state = "planned"


def _load_changes(boot: Boot) -> None:
    machine = boot.machine
    waiting = [stage for stage in STAGES if files.exists(machine.root, LATER.format(stage))]
    if boot.stage in waiting:
        from proa.machine.cloudconfig import later

        boot.changes = later.saved_changes(machine, LATER.format(boot.stage))
        boot.history = remembered(machine, "")
        boot.status.then += (stage for stage in boot.later_stages if stage in waiting)
        boot.status.state = "planned"


def _read_source(boot: Boot) -> None:
    from proa.machine.cloudconfig.sources import find, wants_network

    if source := find(boot.machine, boot.candidates):
        _use_unless_empty(boot, source)
    elif wants_network(boot.machine):
        boot.status.state = "waiting"
        boot.status.then = ["network"]


def _download_source(boot: Boot) -> None:
    from proa.machine.cloudconfig.sources import find, find_online

    local = find(boot.machine)
    if source := find_online(boot.machine, local) or local:
        _use_unless_empty(boot, source)


def _use_unless_empty(boot: Boot, source: Source) -> None:
    if source.is_empty:  # its plan would revoke the keys of the last document
        boot.status.problems += source.problems
    else:
        boot.use_source(source)


def _plan(boot: Boot) -> None:
    from proa.machine.cloudconfig.plan import plan_for

    online = boot.stage != "local"
    plan = plan_for(plan_input(boot.machine, boot.source, boot.history, online=online))
    boot.use_plan(plan)
    if plan.needs_network and not online:  # that stage makes a complete plan
        boot.inputs = None
        boot.status.then = ["network"]


def _notice_update(boot: Boot) -> None:
    """Keep a release that reads the document differently from harming a machine in use."""
    status = boot.status
    history = boot.history
    if status.source is None or status.then:  # this is only a part of the plan
        return
    release = version(boot.machine)
    updated = history.release not in (None, release)
    if updated or history.held:
        from proa.machine.cloudconfig.apply.updated import correct_modes, hold_back

        boot.changes, history, held = hold_back(
            boot.machine, boot.changes, history, updated=updated
        )
        status.results += held
        if held:
            boot.inputs = None  # the next boot needs the whole plan
        if updated:
            history, corrected = correct_modes(boot.machine, boot.changes, history)
            status.results += corrected
    scheduled = tuple(c.identity for c in boot.changes if c.only_once and c.identity)
    boot.history = replace(history, release=release, scheduled=scheduled)


def _apply(boot: Boot) -> None:
    status = boot.status
    due = [change for change in boot.changes if change.stage not in boot.later_stages]
    outcome = apply_and_remember(boot.machine, due, boot.history)
    files.remove(boot.machine.root, LATER.format(boot.stage))
    status.results += outcome.results
    if status.state == "planned":
        failed = outcome.failed or any(problem.level == "error" for problem in status.problems)
        status.state = "failed" if failed else "applied"


def _postpone(boot: Boot) -> None:
    for stage in boot.later_stages:
        if waiting := [change for change in boot.changes if change.stage == stage]:
            from proa.machine.cloudconfig import later

            later.save_changes(boot.machine, LATER.format(stage), waiting)
            if stage not in boot.status.then:
                boot.status.then.append(stage)


def _save_plan(boot: Boot) -> None:
    if boot.inputs and not boot.history.copied:
        from proa.machine.cloudconfig import later

        source = replace(boot.source, problems=tuple(boot.status.problems))
        later.save_plan(boot.machine, PLAN, boot.inputs, source, boot.changes)


def _check_in(boot: Boot) -> None:
    """Report to the cloud that this instance is ready, once, if the cloud requires it."""
    if boot.status.source is None:
        return
    from proa.machine.cloudconfig.sources import check_in, wants_check_in

    if not wants_check_in(boot.source) or "check_in" in boot.history.fingerprints:
        return
    if problem := check_in(boot.source):
        boot.status.problems.append(problem)
        return
    history = remembered(boot.machine, boot.source.metadata.instance_id)
    remember(boot.machine, history, Outcome(remembered={**history.fingerprints, "check_in": ""}))


def _refresh_certificates(boot: Boot) -> None:
    """Rebuild the trusted certificates, because an update may have changed those of the release."""
    if not files.exists(boot.machine.root, "/etc/ca-certificates/cloud-config.pem"):
        return
    from proa.machine.cloudconfig.apply import certificates

    title = "trusted certificates of the release"
    try:
        if certificates.refresh(boot.machine):
            boot.status.results.append(Result(title, "done"))
    except (files.FileProblem, CommandFailed, OSError) as error:
        boot.status.results.append(Result(title, "failed", str(error)))


def _start_next(boot: Boot) -> None:
    """Start the next stage, which starts the one after it."""
    status = boot.status
    if status.then:
        unit = f"proa-cloudinit-{status.then[0]}.service"
        try:
            # Do not wait: the unit is ordered after others that have not started yet.
            boot.machine.run(("systemctl", "--no-block", "start", unit), b"")
        except CommandFailed as error:
            status.problems.append(Problem("error", f"{unit}: {error}"))
            status.state = status.state if status.state in _CODES else "failed"


def _notice_copy(boot: Boot) -> None:
    """Compare where this disk runs with the record. Without a record, it is no copy."""
    machine = boot.machine
    source = boot.status.source
    if boot.stage == "local" and files.exists(machine.root, STATUS):
        return  # the owner runs the stage again
    try:
        seen = evidence.observe(machine.root, source.metadata.instance_id if source else "")
        record = evidence.load(machine.root)
        if record is None:
            evidence.save(machine.root, evidence.Record(seen))
        elif record.becoming or evidence.updated(record.evidence, seen) != record.evidence:
            _report_new_evidence(machine, record, seen)
    except (files.FileProblem, OSError, CommandFailed) as error:
        log(ERROR, f"cannot check whether this machine is a copy: {error}")


def _report_new_evidence(
    machine: Machine, record: evidence.Record, seen: evidence.Evidence
) -> None:
    from proa.machine.identity import suspected_copy
    from proa.machine.system.errors import MachineError
    from proa.machine.system.machine import Completed, System

    def run(command: Sequence[str], _timeout: float) -> Completed:
        machine.run(command, b"")
        return Completed(0, "")

    try:
        suspected_copy.notice(System(machine.root, run=run), record, seen)
    except MachineError as error:
        raise CommandFailed(str(error)) from error


def _forget_plan(boot: Boot) -> None:
    with contextlib.suppress(files.FileProblem):
        files.remove(boot.machine.root, PLAN)


_ANY = ()
_CHANGED: tuple[State, ...] = ("applied", "failed", "refused")
STEPS: Sequence[tuple[str, Callable[[Boot], None], Collection[Stage], Collection[State]]] = (
    # The name in the log, the function, and the stages and states in which it runs.
    ("locate sources", _locate, ["local"], ["nothing"]),
    ("load the last plan", _load_plan, ["local"], ["nothing"]),
    ("load postponed changes", _load_changes, ["network", "final"], ["nothing"]),
    ("read the source", _read_source, ["local"], ["nothing"]),
    ("download the source", _download_source, ["network"], ["nothing"]),
    ("plan", _plan, _ANY, ["found"]),
    ("check for an update", _notice_update, ["local", "network"], ["planned"]),
    ("apply", _apply, _ANY, ["planned", "refused"]),
    ("postpone changes", _postpone, ["local", "network"], _CHANGED),
    ("save the plan", _save_plan, ["local"], ["applied"]),
    ("check in", _check_in, ["network"], _CHANGED),
    ("refresh certificates", _refresh_certificates, ["local"], _ANY),
    ("start the next stage", _start_next, ["local", "network"], _ANY),
    ("check for a copied disk", _notice_copy, ["local", "network"], _ANY),
    ("forget the plan", _forget_plan, _ANY, ["refused", "failed", "unexpected"]),
)
