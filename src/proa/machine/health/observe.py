"""Record the condition of this machine, now or when it has settled after a change."""

from __future__ import annotations

from collections.abc import Callable, Collection

from proa.machine.health import checks
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.system.progress import Report
from proa.wire import health
from proa.wire.findings import Cause, Condition, Finding, Kind, Role, State
from proa.wire.health import Change
from proa.wire.record import replace

_POLL = 2.0
SURVEY_ERRORS = (MachineError, OSError, ValueError, KeyError, TypeError)


def condition(system: System, *, with_workload: bool = True) -> Condition:
    """Return the condition of this machine, as a record for a later comparison."""
    observed = states(system, with_workload=with_workload, with_history=True)
    return {**observed, **programs(system, with_workload=with_workload)}


def states(system: System, *, with_workload: bool = True, with_history: bool = False) -> Condition:
    """Return the findings that need none of the owner's checks."""
    observed = {**checks.engines(system), **checks.failed_units(system), **checks.network(system)}
    if not with_workload:
        return observed
    from proa.machine.health import workload  # not at every boot

    try:
        detailed = workload.observe(system, with_history=with_history)
    except SURVEY_ERRORS as error:
        # A trial must still end.
        problem = f"cannot list the units and containers: {error}"
        return {"containers": Finding(State.BROKEN, problem), **observed}
    return {**observed, **detailed}


def programs(
    system: System, *, with_workload: bool = True, skip: Collection[str] = ()
) -> Condition:
    """Run the owner's checks, except for the parts in ``skip``."""
    if not with_workload:
        return checks.scripts(system)
    from proa.machine.health import workload

    return {**checks.scripts(system, skip), **workload.announced(system)}


def settle(
    system: System,
    before: Condition | None,
    seconds: float,
    report: Report,
    *,
    change: Change = Change.RELEASE,
    returned: bool = False,
    more: Callable[[], Condition] = dict,
    overrides: Callable[[], Condition] = dict,
    only: Collection[str] = (),
) -> Condition:
    """Wait until nothing is worse than ``before``, waiting cannot help, or ``seconds`` are over.

    With ``returned``, a change was undone, and the question is whether its problems remain. A host
    that does not answer gets less time then, so that the end of its outage is not mistaken for a
    result of the rollback. ``more`` returns additional findings, and ``overrides`` those that
    replace the observed ones. ``only`` selects some parts.
    """
    watch = Watch(before, seconds, change=change, returned=returned)
    started = system.uptime
    reported = ""
    full = before is not None
    # The owner's checks run only when everything else has settled.
    checked = {part: was for part, was in (before or {}).items() if Kind.of(part).needs_program}

    def poll() -> Condition:
        observed = {**watch.follow(states(system, with_workload=full)), **overrides()}
        return {part: finding for part, finding in observed.items() if part in only or not only}

    while True:
        seen = poll()
        if full and watch.failed(seen):
            # A look takes several questions, between which the owner may stop or restart a unit.
            system.sleep(_POLL)
            seen = poll()
        elapsed = system.uptime - started
        if failed := watch.failed(seen):
            return failed
        waiting = watch.waits_for({**seen, **checked}, elapsed)
        if not waiting:
            if only:
                return seen
            seen = {**seen, **programs(system, with_workload=full), **more()}
            if failed := watch.failed(seen):
                return failed
            if not (waiting := watch.waits_for(seen, elapsed)):
                return seen
        if waiting != reported:
            report(f"waiting: {waiting}")
            reported = waiting
        system.sleep(_POLL + min(elapsed / 20, 8))


class Watch:
    """Decides from a series of conditions how long to wait. No disk, network or clock."""

    def __init__(
        self, before: Condition | None, seconds: float, *, change: Change, returned: bool
    ) -> None:
        self._before = before
        self._seconds = seconds
        self._change = change
        self._returned = returned
        self._stable = min(max(seconds / 20, 5), 30)
        self._last_hope = 0.0
        self._last: Condition = {}

    def follow(self, now: Condition) -> Condition:
        """Return a condition with the recorded names, and with what earlier ones have shown."""
        before = self._before or {}
        last = {**self._last, **_removed_by_owner(self._last, now)}
        # If the engine forgets a removed container, a similar one must not be mistaken for it.
        ended = {
            seen.label or part: seen
            for part, seen in last.items()
            if part in before and _has_ended(part, seen)
        }
        now = {**ended, **now}
        # A unit with a generated name is stopped under that name.
        stopped = {
            part: replace(now[seen.label], label=seen.label)
            for part, seen in last.items()
            if part in before and seen.label in now and now[seen.label].stopped_by_owner
        }
        taken = {finding.label for finding in stopped.values()}
        others = {name: finding for name, finding in now.items() if name not in taken}
        followed = dict(health.follow(before, {**others, **stopped}))
        for part in followed.keys() & last.keys():
            if followed[part].state is State.UNKNOWN and last[part].is_down:
                followed[part] = replace(followed[part], state=last[part].state)
            elif _has_forgotten_stop(part, last[part], followed[part]):
                followed[part] = last[part]
        for part in (before.keys() & last.keys()) - followed.keys():
            if Kind.of(part) is Kind.CONTAINER and not last[part].is_up:
                followed[part] = last[part]  # the engine has forgotten how it ended
            elif Kind.of(part).is_port and _may_close(last[part], last, followed):
                followed[part] = replace(last[part], role=Role.TEMPORARY)
        self._last = followed
        return followed

    def failed(self, now: Condition) -> Condition:
        """Return the condition if a new problem makes it pointless to wait, or else nothing."""
        worse = health.worse(self._before, now, self._change)
        if self._returned or not any(self._is_final(part, now) for part in worse):
            return {}
        # What is still starting or was not checked has had no chance, and must not count.
        before = self._before or {}
        open_parts = (before.keys() - now.keys()) | {p for p in worse if not self._is_final(p, now)}
        unknown = (part for part in open_parts if part not in before or before[part].is_up)
        return {**before, **now, **dict.fromkeys(unknown, Finding(State.UNKNOWN))}

    def waits_for(self, now: Condition, elapsed: float) -> str:
        """Return what may still change after ``elapsed`` seconds, or ""."""
        if elapsed >= self._seconds:
            return ""
        before = self._before or {}
        worse = health.worse(self._before, now, self._change)
        watched = {part: finding for part, finding in now.items() if self._matters(part, now)}
        watched |= worse
        if self._may_still_start(watched, worse):
            self._last_hope = elapsed
        if unsolved := {p: new for p, new in worse.items() if not self._is_final(p, now)}:
            # A process that has started in time can still prove that it keeps running.
            age = max(finding.age or 0 for finding in unsolved.values())
            has_time = elapsed - age < self._last_hope + 3 * self._stable
            return health.listed(health.sentences(unsolved)) if has_time else ""
        ages = (finding.age for finding in watched.values() if finding.age is not None)
        young = any(age < self._stable for age in ages)
        late = any(
            was.age is not None and was.is_up and not (part in now and now[part].is_up)
            for part, was in before.items()
        )
        if young or (late and elapsed < self._stable):
            return f"containers and services must run for {self._stable:.0f} s"
        return ""

    def _matters(self, part: str, now: Condition) -> bool:
        """Return whether a problem of this part would count."""
        before = self._before or {}
        if self._change is Change.RELEASE and health.is_caused_by_owner(part, before, now):
            return False
        if part in before and before[part].state is not State.STOPPED:
            return before[part].is_up
        is_new = part not in before or self._change is Change.CONFIGURATION
        return is_new and health.must_work_when_new(Kind.of(part), now[part], self._change)

    def _may_still_start(self, watched: Condition, worse: Condition) -> bool:
        """Return whether something may still be starting, such as an application's database."""
        states = {finding.state for finding in watched.values()}
        if states & {State.STARTING, State.UNHEALTHY}:
            return True
        if State.UNREACHABLE in states and not self._returned:
            return True
        is_local = any(finding.state is not State.UNREACHABLE for finding in worse.values())
        processes = (finding for finding in watched.values() if finding.age is not None)
        return is_local and any(finding.state is State.RUNNING for finding in processes)

    def _is_final(self, part: str, now: Condition) -> bool:
        if Kind.of(part) is Kind.CHECK and self._change is Change.RELEASE:
            return part not in (self._before or {})  # nothing says that it can ever pass
        return part in now and now[part].state is State.FAILED


def _removed_by_owner(last: Condition, now: Condition) -> Condition:
    """Return the containers that the owner has removed since the last look, by their absence.

    A busy Docker may forget the events in that time. But a container with a restart policy cannot
    have ``--rm``, so only a command removes it.
    """
    existing_ids = {finding.aliases[:1] for finding in now.values()}
    removed = {}
    for part, seen in last.items():
        is_gone = (seen.label or part) not in now and seen.aliases[:1] not in existing_ids
        if Kind.of(part) is not Kind.CONTAINER or not is_gone:
            continue
        has_restart_policy = seen.role is Role.PERMANENT and not seen.started_by_unit
        had_no_problem = seen.is_up or seen.cause is Cause.STOPPED
        if has_restart_policy and had_no_problem and _is_same_docker(last, now, seen.parent):
            removed[part] = replace(
                seen, state=State.STOPPED, cause=Cause.STOPPED, age=None, stopped_by_owner=True
            )
    return removed


def _is_same_docker(last: Condition, now: Condition, unit: str) -> bool:
    """Return whether Docker answers, and has run since the last look."""
    from proa.machine.containers.engines import DOCKER  # not at every boot

    if DOCKER.name in now or unit not in last or unit not in now:
        return False
    return now[unit].is_up and now[unit].run == last[unit].run


def _has_ended(part: str, finding: Finding) -> bool:
    """Return whether a part is a container that has been removed, or stopped by the owner."""
    is_removed = not finding.run and not finding.is_up
    return Kind.of(part) is Kind.CONTAINER and (is_removed or finding.stopped_by_owner)


def _has_forgotten_stop(part: str, last: Finding, now: Finding) -> bool:
    """Return whether the engine still knows the end of a removed container, but not its reason."""
    is_removed = Kind.of(part) is Kind.CONTAINER and not now.run
    has_same_id = now.aliases[:1] == last.aliases[:1]
    return last.stopped_by_owner and is_removed and has_same_id and now.state is State.BROKEN


def _may_close(port: Finding, last: Condition, now: Condition) -> bool:
    """Return whether a port that was open at the last look need not be open any more."""
    was = last.get(port.parent)
    program = now.get(port.parent)
    if was is None or program is None:
        return False
    # The owner may have restarted the program with other settings.
    is_restarted = program.is_up and program.run != was.run
    return is_restarted or port.role is Role.TEMPORARY  # it comes and goes
