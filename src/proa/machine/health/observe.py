"""Record the condition of this machine, now or when it has settled after a change."""

from __future__ import annotations

from collections.abc import Callable, Collection

from proa.machine.health import checks
from proa.machine.system.machine import System
from proa.wire.health import Condition, Finding, Role, State, judge, listed

_POLL = 2.0

Report = Callable[[str], None]


def condition(system: System, *, with_workload: bool = True) -> Condition:
    """Return the condition of this machine."""
    found = states(system, with_workload=with_workload)
    return {**found, **programs(system, with_workload=with_workload)}


def states(system: System, *, with_workload: bool = True) -> Condition:
    """Return the findings that need none of the owner's checks."""
    found = {**checks.engines(system), **checks.failed_units(system), **checks.network(system)}
    if not with_workload:
        return found
    from proa.machine.health import workload  # not at every boot

    try:
        return {**workload.observe(system), **found}
    except (OSError, ValueError, KeyError, TypeError) as error:  # a trial must still end
        problem = f"cannot list the containers: {error}"
        return {"containers": Finding(State.BROKEN, problem, Role.PERMANENT), **found}


def programs(system: System, *, with_workload: bool = True) -> Condition:
    """Run the owner's checks."""
    if not with_workload:
        return checks.scripts(system)
    from proa.machine.health import workload

    return {**checks.scripts(system), **workload.announced(system)}


def settle(
    system: System,
    before: Condition | None,
    seconds: float,
    report: Report,
    *,
    removing: bool = False,
    returned: bool = False,
    more: Callable[[], Condition] = dict,
    only: Collection[str] = (),
) -> Condition:
    """Wait until nothing is worse than ``before``, waiting cannot help, or ``seconds`` are over.

    With ``returned``, a change was undone, and the question is whether its problems remain. A host
    that does not answer gets less time then, so that the end of its outage is not mistaken for a
    result of the rollback. ``more`` returns additional findings. ``only`` selects some parts.
    """
    watch = Watch(before, seconds, removing=removing, returned=returned)
    started, reported, full = system.uptime, "", before is not None
    # The owner's checks run only when everything else has settled.
    checked = {part: one for part, one in (before or {}).items() if is_program(part)}
    while True:
        seen, elapsed = states(system, with_workload=full), system.uptime - started
        seen = {part: one for part, one in seen.items() if part in only or not only}
        if failed := watch.failed(seen):
            # What is still starting has had no chance, and must not count.
            return {**(before or {}), **failed}
        waiting = watch.waits_for({**seen, **checked}, elapsed)
        if not waiting:
            if only:
                return seen
            seen = {**seen, **programs(system, with_workload=full), **more()}
            if failed := watch.failed(seen):
                return {**(before or {}), **failed}
            if not (waiting := watch.waits_for(seen, elapsed)):
                return seen
        if waiting != reported:
            report(f"waiting: {waiting}")
            reported = waiting
        system.sleep(_POLL + min(elapsed / 20, 8))


def is_program(part: str) -> bool:
    """Return whether a program has to run to check this part."""
    return part.startswith(("check ", "service ", "updater"))


class Watch:
    """Decides from a series of conditions how long to wait. No disk, network or clock."""

    def __init__(
        self, before: Condition | None, seconds: float, *, removing: bool, returned: bool
    ) -> None:
        self._before, self._seconds = before, seconds
        self._removing, self._returned = removing, returned
        self._stable = min(max(seconds / 20, 5), 30)
        self._last_hope = 0.0

    def failed(self, now: Condition) -> Condition:
        """Return the new problems that make it pointless to wait for anything else."""
        if self._returned:
            return {}
        worse = judge(self._before, now, removing=self._removing).worse
        return {part: now[part] for part in worse if self._is_final(part, now)}

    def waits_for(self, now: Condition, elapsed: float) -> str:
        """Return what may still change after ``elapsed`` seconds, or ""."""
        if elapsed >= self._seconds:
            return ""
        worse = judge(self._before, now, removing=self._removing).worse
        before = self._before or {}
        watched = {
            part: one
            for part, one in now.items()
            if part in worse
            or (before[part].is_up if part in before else one.role is not Role.TEMPORARY)
        }
        # An application may fail until its database is ready, which can take minutes.
        hopeful = {State.STARTING, State.UNHEALTHY}
        if not self._returned:
            hopeful.add(State.UNREACHABLE)
        if any(part not in now or now[part].state is not State.UNREACHABLE for part in worse):
            hopeful.add(State.RUNNING)
        if any(one.state in hopeful for one in watched.values()):
            self._last_hope = elapsed
        if unsolved := {p: text for p, text in worse.items() if not self._is_final(p, now)}:
            # A process that has started in time can still prove that it keeps running.
            age = max((now[part].age or 0 for part in unsolved if part in now), default=0)
            return listed(unsolved) if elapsed - age < self._last_hope + 3 * self._stable else ""
        young = any(one.age is not None and one.age < self._stable for one in watched.values())
        late = any(
            one.age is not None and one.is_up and not (part in now and now[part].is_up)
            for part, one in before.items()
        )
        if young or (late and elapsed < self._stable):
            return f"containers and services must run for {self._stable:.0f} s"
        return ""

    def _is_final(self, part: str, now: Condition) -> bool:
        if part.startswith("check ") and not self._removing:
            return part not in (self._before or {})  # nothing says that it can ever pass
        return part in now and now[part].state is State.FAILED
