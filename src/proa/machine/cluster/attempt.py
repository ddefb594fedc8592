"""Try a version of the group's configuration on this machine, and judge it by what it changed.

The record of the applied version is one of the files on trial, so confirming the trial is the only
step that keeps anything. The trial is never marked as complete, so the next boot undoes it.

``cluster.worker`` runs this program.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import sys
from collections.abc import Mapping, Sequence

from proa.machine import containers
from proa.machine.apps import health_keys
from proa.machine.cloudconfig import history, manual, started, trial
from proa.machine.cloudconfig.apply import Result
from proa.machine.cloudconfig.changes import Change, RunScript
from proa.machine.cloudconfig.machine import Machine, run_program
from proa.machine.cluster import activity, app_trial, group, joining, members, worker
from proa.machine.cluster.etcd import Etcd, EtcdError
from proa.machine.cluster.group import Outcome, Version
from proa.machine.containers import deploy
from proa.machine.health import observe
from proa.machine.system import CommandFailed, FetchError, etcd_settings
from proa.machine.system.errors import MachineError
from proa.machine.system.files import FileProblem
from proa.machine.system.machine import System, system_from_environment
from proa.machine.system.progress import ignore
from proa.machine.update import settings
from proa.wire import health
from proa.wire.findings import Condition, State
from proa.wire.health import Verdict, judge
from proa.wire.record import replace

_GOOD = Outcome(Verdict.GOOD)
_CUT_OFF = Outcome(Verdict.BAD, "the cluster did not answer any more")
_START_SECONDS = 5.0
"""Services may fail some seconds after they have started."""
_JOB_MINUTES = 30
TRIAL_MINUTES = 120  # longer than all waits together
_HEALTH_SECONDS = 60.0
_CLUSTER_SECONDS = 12.0
_RECONNECT_SECONDS = 40.0
"""TCP doubles its pauses, so a connection may need as long to recover as it was cut off."""


def main() -> int:
    """Do the job that the argument names."""
    system = system_from_environment()
    machine = Machine(system.root, run_program, socket.sethostname)
    version = Version(**json.load(sys.stdin)) if sys.argv[1] == "attempt" else None
    try:
        outcome = attempt(system, machine, version) if version else restore(system, machine)
    except (MachineError, FileProblem, CommandFailed, EtcdError, OSError) as error:
        outcome = Outcome(Verdict.INCONCLUSIVE, str(error))
    if version:
        worker.save_outcome(system, version, outcome)
    return 0


def restore(system: System, machine: Machine) -> Outcome:
    """Undo an unfinished attempt, and apply the last good configuration."""
    _undo(system, machine)
    plan = manual.plan(machine, group.DOCUMENT, system.path(group.DOCUMENT).read_bytes())
    with trial.exclusive(machine):
        if plan.refused:
            return _GOOD
        return outcome_of(manual.apply_again(machine, group.DOCUMENT, manual.changes(plan)).results)


def attempt(system: System, machine: Machine, version: Version) -> Outcome:
    """Apply a version, and undo it unless it is good."""
    failed_downloads: list[FetchError] = []

    def fetch(url: str, headers: Mapping[str, str]) -> bytes:
        try:
            return machine.fetch(url, headers)
        except FetchError as error:
            failed_downloads.append(error)
            raise

    plan = manual.plan(replace(machine, fetch=fetch), group.DOCUMENT, version.document.encode())
    if plan.refused:
        errors = "; ".join(str(problem) for problem in plan.problems if problem.level == "error")
        return _failure(errors, temporary=any(error.temporary for error in failed_downloads))
    outcome = _try(system, machine, version, manual.changes(plan))
    if outcome == _CUT_OFF:  # a short outage looks the same, but does not repeat itself
        outcome = _try(system, machine, version, manual.changes(plan))
    return outcome


def _try(system: System, machine: Machine, version: Version, changes: Sequence[Change]) -> Outcome:
    if not (urls := _working_members(system)):
        return Outcome(Verdict.INCONCLUSIVE, "the cluster does not answer")
    begun = system.monotonic()
    before = observe.condition(system)
    failed = failed_containers(system)
    declared = app_trial.fingerprints(system)
    work = Work(system, machine, changes)
    with trial.exclusive(machine):
        records = (history.STATE, group.DOCUMENT, group.APPLIED, app_trial.IMAGES)
        minutes = TRIAL_MINUTES + int(settings.read(system).health_timeout / 60)
        trial.begin(machine, changes, minutes, records)
    try:
        with trial.exclusive(machine):
            app_trial.use_same_images(system, version, changes)
            results = manual.apply(machine, group.DOCUMENT, changes).results
        outcome = outcome_of(results)
        after = None
        if outcome == _GOOD:
            outcome = work.wait(urls)
        if outcome == _GOOD:
            outcome = app_trial.outcome(system, declared)
        if outcome == _GOOD:
            outcome, after = check(system, urls, before, failed, begun)
        if outcome == _GOOD:
            app_trial.share_images(system, version)
            return _keep(system, machine, version)
        was_full = worker.is_disk_full(system)
        undoing = Work(system, machine, changes)
    finally:
        _undo(system, machine)
    if was_full and worker.is_disk_full(system):
        return Outcome(Verdict.INCONCLUSIVE, worker.DISK_FULL)
    if outcome == _CUT_OFF and not _answers(system, urls, _RECONNECT_SECONDS):
        return Outcome(Verdict.INCONCLUSIVE, outcome.reason)
    if after is None:
        return outcome
    undoing.wait()
    returned = _settle(system, before, begun, returned=True)
    judgement = judge(before, after, returned, change=health.Change.CONFIGURATION)
    if judgement.verdict is Verdict.INCONCLUSIVE and (script := _new_script(changes, results)):
        # That the problem remains does not clear the version, so no other machine may try it.
        return Outcome(Verdict.BAD, f"{outcome.reason}; {script} cannot be undone")
    return Outcome(judgement.verdict, judgement.sentence)


class Work:
    """What units and container engines begin to do from now on."""

    def __init__(self, system: System, machine: Machine, changes: Sequence[Change]) -> None:
        self._system = system
        self._jobs = started.Jobs(machine, changes)
        self._earlier = activity.of_engines(system)

    def wait(self, urls: Sequence[str] = ()) -> Outcome:
        """Wait until all of it has ended. Meanwhile, the members at ``urls`` must answer."""
        system = self._system
        begun = busy = system.monotonic()
        timeout = settings.read(system).health_timeout
        while (now := system.monotonic()) < busy + _START_SECONDS:
            system.sleep(1)
            if units := self._jobs.unfinished():
                if now > begun + 60 * _JOB_MINUTES:
                    reason = f"{', '.join(units)} did not finish within {_JOB_MINUTES} minutes"
                    return Outcome(Verdict.BAD, reason)
                busy = system.monotonic()
            # An engine may also keep a connection, or a container that never starts, on purpose.
            elif now < begun + timeout and activity.of_engines(system) - self._earlier:
                busy = system.monotonic()
            if urls and not _answers(system, urls):  # or the others would give up on this machine
                return _CUT_OFF
        return _GOOD


def _new_script(changes: Sequence[Change], results: Sequence[Result]) -> str:
    """Return the description of a changed script that has run, or ""."""
    scripts = {
        change.describe()
        for change in changes
        if isinstance(change, RunScript) and change.only_once
    }
    finished = (result.what for result in results if result.status == "done")
    return next((what for what in finished if what in scripts), "")


def outcome_of(results: Sequence[Result]) -> Outcome:
    """Judge applied changes. The first failure decides, because it may have caused the others."""
    failed = [result for result in results if result.status == "failed"]
    if not failed:
        return _GOOD
    reason = "; ".join(f"{result.what}: {result.note}" for result in failed)
    return _failure(reason, temporary=failed[0].temporary)


def _failure(reason: str, *, temporary: bool) -> Outcome:
    """Return the outcome of a version that failed. An outage or a full disk is not its fault."""
    return Outcome(Verdict.INCONCLUSIVE if temporary else Verdict.BAD, reason)


def check(
    system: System,
    urls: Sequence[str],
    before: Condition,
    failed: Mapping[str, deploy.Failure],
    begun: float,
) -> tuple[Outcome, Condition | None]:
    """Return the outcome so far, and the condition if it is worse than ``before``."""
    _wait_for_containers(system)
    # The previous version of such a container runs again, so the condition does not show it.
    for name, new in failed_containers(system).items():
        old = failed.get(name)
        if old is None or (old.image, old.version) != (new.image, new.version):
            return _failure(f"container {name}: {new.reason}", temporary=new.is_temporary), None
    after = _settle(system, before, begun)
    judgement = judge(before, after, change=health.Change.CONFIGURATION)
    if judgement.verdict is not Verdict.GOOD:
        return Outcome(judgement.verdict, judgement.sentence), after
    return _CUT_OFF if urls and not _answers(system, urls) else _GOOD, None


def _settle(
    system: System, before: Condition, begun: float, *, returned: bool = False
) -> Condition:
    """Wait a minute for problems to end, and longer only for a workload that is still starting."""

    def wait(seconds: float) -> Condition:
        return observe.settle(
            system,
            before,
            seconds,
            ignore,
            change=health.Change.CONFIGURATION,
            returned=returned,
            overrides=lambda: health_keys.departed(system, before),
        )

    now = wait(_HEALTH_SECONDS)
    worse = judge(before, now, change=health.Change.CONFIGURATION).worse
    elapsed = system.monotonic() - begun
    starting = any(finding.age is not None and finding.age < elapsed for finding in now.values())
    starting |= any(now[part].state is State.STARTING for part in worse if part in now)
    return wait(settings.read(system).health_timeout) if worse and starting else now


def _wait_for_containers(system: System) -> None:
    system.run(["systemctl", "start", containers.SERVICE], 900)


def failed_containers(system: System) -> dict[str, deploy.Failure]:
    states = {name: deploy.state(system, name) for name in sorted(deploy.known(system))}
    return {name: state.failure for name, state in states.items() if state.failure}


def _working_members(system: System) -> list[str]:
    """Return URLs at which the cluster answers now: if possible, only that of this member."""
    answer = joining.joined(system)
    if answer is None:
        return []
    own = [etcd_settings.client_url(answer.address)]
    others = members.client_urls(answer)
    choices = (own, others) if answer.name in answer.members else (others,)
    return next((urls for urls in choices if _answers(system, urls)), [])


def _answers(system: System, urls: Sequence[str], seconds: float = _CLUSTER_SECONDS) -> bool:
    with contextlib.suppress(EtcdError):
        asyncio.run(Etcd(urls, joining.tls(system)).choose(seconds))
        return True
    return False


def _keep(system: System, machine: Machine, version: Version) -> Outcome:
    with trial.exclusive(machine):
        if not worker.is_on_trial(system):  # the owner or the timer has ended it
            return Outcome(Verdict.INCONCLUSIVE, group.INTERRUPTED)
        group.remember(system, version)
        trial.confirm(machine)
    return _GOOD


def _undo(system: System, machine: Machine) -> None:
    with trial.exclusive(machine):
        if not worker.is_on_trial(system):
            return
        trial.revert(machine)
    app_trial.wait(system)
    _wait_for_containers(system)


if __name__ == "__main__":
    sys.exit(main())
