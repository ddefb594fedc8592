"""Observe the machine's health, and regressions since the commit, for the update server."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

from proa.machine.apps import health_keys
from proa.machine.containers.engines import DOCKER
from proa.machine.fleet import LINKS
from proa.machine.health import addresses, observe
from proa.machine.system import docker, file_locks, lingering, memory
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import observation
from proa.machine.update.observation import Observation
from proa.machine.update.state import UpdaterState
from proa.wire import findings, health, health_report
from proa.wire.app_report import AppHealth, ReportedApp
from proa.wire.findings import Cause, Condition, Finding, Kind, Role, State
from proa.wire.health import Change
from proa.wire.health_report import HealthReport, ReportedPart

_SECOND_LOOK_SECONDS = 10
_TURN_SECONDS = 90
_DOCKER_SECONDS = 20
_OF_DOCKER = re.compile(r"container \S+")
_NEXT_PROXY = "container proa-proxy-next"
_OBSERVATION = "observation"
_PRIVATE_NETWORK = "private network"
START_SECONDS = 300
"""How long the boot, a service of the system, or the workload may take to start."""
_CLOCK_DRIFT = 60


def observe_and_save(system: System, state: UpdaterState) -> Observation:
    """Observe the machine, and save the result. What is unknown keeps its last problem."""
    if _is_on_trial(system, state):
        return replace(observation.load(system), health=health_report.UNKNOWN, problems={})
    baseline = _baseline(system, state)
    recorded = state.baseline.apps if state.baseline else {}
    with contextlib.ExitStack() as stack:
        # A slow look must not replace a later one. But one that is stuck must not end all checks.
        with contextlib.suppress(OSError):
            path = system.run_dir / "observation.lock"
            stack.enter_context(file_locks.acquire(path, timeout=_TURN_SECONDS))
        last = observation.load(system)
        latest: Observation
        try:
            latest = system.apart(lambda: _observe(system, baseline, last, recorded))
        except (MachineError, OSError) as error:
            failure = f"cannot check the machine's health: {error}"
            latest = _without_a_look(last, failure, system.uptime)
            if baseline is not None:  # for a rollout, no sentence would mean that it is healthy
                latest = replace(latest, worse=failure)
        sent = observation.load(system)  # an update check may have ended meanwhile
        latest = replace(latest, delivered=sent.delivered, delivered_disks=sent.delivered_disks)
        observation.save(system, latest)
    return latest


def _without_a_look(last: Observation, failure: str, uptime: float) -> Observation:
    """Keep the last problems. A ``failure`` to look becomes another one when it lasts."""
    since = last.down_since.get(_OBSERVATION, uptime)
    problems = dict(last.problems)
    if uptime - since >= START_SECONDS:
        problems[_OBSERVATION] = _steady(failure, problems.get(_OBSERVATION, ""))
    has_outage = any(app.health is AppHealth.UNHEALTHY for app in _reported_apps(last))
    return replace(
        last,
        health=health_report.UNHEALTHY if problems else health_report.UNKNOWN,
        problems=problems,
        down_since={**last.down_since, _OBSERVATION: since},
        worse="",
        report=last.report if last.problems or has_outage else "",
    )


def _reported_apps(last: Observation) -> tuple[ReportedApp, ...]:
    report = health_report.load(last.report)
    return report.apps if report else ()


def sample_ports(system: System) -> None:
    """Record which ports come and go, so that no update is blamed for them."""
    from proa.machine.health import sockets

    system.run(lingering.unconfined([sockets.PROGRAM, "--quiet"]), 120)


def _is_on_trial(system: System, state: UpdaterState) -> bool:
    """Return whether the verdict on a version or on kernel arguments is still to come."""
    candidate = state.candidate
    if candidate and candidate.version == str(running(system).version):
        return candidate.passed_in != system.boot_id
    if candidate and state.after:
        return True  # it has rolled back
    tried = state.arguments
    return tried is not None and not tried.failure and system.boot_id not in tried.armed_in


def _baseline(system: System, state: UpdaterState) -> Condition | None:
    """Return the condition in which the running version was committed, if there is one."""
    if state.baseline is None or state.baseline.version != str(running(system).version):
        return None
    return findings.load(state.baseline.condition)


@dataclass(frozen=True)
class _Look:
    """What one look at the machine has shown."""

    seen: Condition
    apps: tuple[ReportedApp, ...]
    busy: frozenset[str]
    """The applications that Proa has changed or frozen meanwhile."""

    @property
    def steady(self) -> Condition:
        """The findings that no change of an application explains."""
        steady = health_keys.without(self.seen, self.busy).items()
        return {part: now for part, now in steady if not (self.busy and part == _NEXT_PROXY)}

    def hides(self, part: str) -> bool:
        """Return whether nothing is known about a part."""
        if part in map(health_keys.guard, self.busy) or part in self.seen:
            return part not in self.steady
        unit = self.seen.get("unit docker.service")
        is_docker_known = unit is not None and unit.is_up and DOCKER.name not in self.seen
        return bool(_OF_DOCKER.fullmatch(part)) and not is_docker_known


def _observe(
    system: System, baseline: Condition | None, last: Observation, recorded: Mapping[str, int]
) -> Observation:
    """Observe the machine. ``recorded`` has the changes of applications that ``baseline`` knows."""
    changes = health_keys.last_changes(system)
    if baseline is not None:
        # The release is not to blame for what the owner has deployed since.
        changed = [name for name in changes if changes[name] != recorded.get(name)]
        baseline = health_keys.without(baseline, changed)
    look = first = _look(system, changes, frozenset())
    down = _down(baseline, look.steady)
    down_since = {part: last.down_since.get(part, system.uptime) for part in down}
    if down - last.down_since.keys() or _has_new_outage(system, look):
        # One slow answer of a check must not raise an alarm, or stop a rollout.
        system.sleep(_SECOND_LOOK_SECONDS)
        look = _look(system, changes, first.busy)
        down_since = {part: down_since[part] for part in down & _down(baseline, look.steady)}
    now = look.steady
    if baseline is not None:  # for example, while a rollout reboots the database's machine
        cut_off = health_keys.cut_off(system, worse(baseline, now), baseline)
        baseline = health_keys.as_broken(baseline, cut_off)
    kept = {part: text for part, text in last.problems.items() if look.hides(part)}
    assessment = assess(now, baseline, down_since, last, system.uptime)
    if kept:
        assessment = replace(
            assessment,
            health=health_report.UNHEALTHY,
            problems=dict(sorted({**kept, **assessment.problems}.items())),
            down_since={**{part: last.down_since.get(part, 0) for part in kept}, **down_since},
        )
    # No verdict has this problem, because its cause is usually not on this machine.
    if links := _broken_links(system):
        problems = {**assessment.problems, _PRIVATE_NETWORK: links[0].problem}
        assessment = replace(assessment, health=health_report.UNHEALTHY, problems=problems)
    report = HealthReport(
        parts=(*links, *_kept_parts(last, kept), *reported_parts(now, assessment.problems)),
        kernel=system.text("/proc/sys/kernel/osrelease"),
        booted=_booted(system, last),
        addresses=addresses.own(system),
        apps=_applications(system, first, look, last) if changes else (),
        memory=memory.problem(system),
    )
    checks = {part: finding for part, finding in now.items() if Kind.of(part).needs_program}
    return replace(
        assessment,
        time=system.now(),
        # A deployment or a backup may slow down everything else, and that is not the release.
        worse=last.worse if look.busy else assessment.worse,
        failed_checks={**_only_checks(kept), **health.problems(checks)},
        report=health_report.dump(report),
    )


def _broken_links(system: System) -> list[ReportedPart]:
    if not system.path(LINKS).exists():
        return []
    from proa.machine.fleet import links

    problem = links.problem(system)
    return [ReportedPart(_PRIVATE_NETWORK, State.UNREACHABLE, problem)] if problem else []


def _kept_parts(last: Observation, kept: Mapping[str, str]) -> list[ReportedPart]:
    """Return the hidden parts whose problems are kept, so that the server knows their owner."""
    report = health_report.load(last.report) if kept else None
    return [part for part in report.parts if part.problem in kept.values()] if report else []


def _only_checks(problems: Mapping[str, str]) -> dict[str, str]:
    return {part: text for part, text in problems.items() if Kind.of(part).needs_program}


def _look(system: System, changes: Mapping[str, int], busy: frozenset[str]) -> _Look:
    """Look at the machine. ``changes`` and ``busy`` are from earlier in this observation."""
    if changes and _is_docker_silent(system):
        silent = Finding(State.BROKEN, "Docker does not answer")
        states = {**observe.states(system, with_workload=False), DOCKER.name: silent}
    else:
        states = dict(observe.states(system))
    # A request would count as a visitor's, after which a deployment cannot roll back the data.
    busy |= health_keys.busy(system)
    seen = {**states, **observe.programs(system, skip=set(map(health_keys.guard, busy)))}
    apps: tuple[ReportedApp, ...] = ()
    if changes:
        from proa.machine.apps import summary  # most machines have no applications

        apps = summary.gather(system, seen, [part for part in seen if seen[part].is_down])
    busy |= health_keys.busy(system)
    busy |= {name for name, _ in health_keys.last_changes(system).items() - changes.items()}
    return _Look(seen, apps, busy)


def _is_docker_silent(system: System) -> bool:
    """Ask Docker a simple question first, because the others wait for minutes."""
    if not (docker.has_process(system) and docker.is_active(system)):
        return False
    try:
        docker.inspect(system, "containers/json", limit=1, seconds=_DOCKER_SECONDS)
    except docker.NoAnswer:
        return True
    return False


def _has_new_outage(system: System, look: _Look) -> bool:
    if not look.apps:
        return False
    from proa.machine.apps import outages

    return outages.has_news(system, [app for app in look.apps if app.name not in look.busy])


def _applications(
    system: System, first: _Look, second: _Look, last: Observation
) -> tuple[ReportedApp, ...]:
    from proa.machine.apps import outages

    is_early = system.uptime < START_SECONDS
    return outages.follow(
        system, first.apps, second.apps, _reported_apps(last), busy=second.busy, is_early=is_early
    )


def _booted(system: System, last: Observation) -> int:
    """Return when the kernel started. The result changes only if the clock is set."""
    booted = max(int(system.now() - system.kernel_uptime), 0)
    last_report = health_report.load(last.report)
    return (
        last_report.booted
        if last_report and abs(last_report.booted - booted) < _CLOCK_DRIFT
        else booted
    )


# --- Decisions ----------------------------------------------------------------------------------


def assess(
    now: Condition,
    baseline: Condition | None,
    down_since: Mapping[str, float],
    last: Observation,
    uptime: float,
) -> Observation:
    """Return the health of a machine. ``down_since`` has the parts that were seen down twice."""
    lasting = {part: text for part, text in _problems(now).items() if part in down_since}
    is_early = uptime < START_SECONDS and not last.was_healthy
    problems = {
        part: _steady(text, last.problems.get(part, ""))
        for part, text in sorted(lasting.items())
        if not _may_be_starting(part, now[part], uptime - down_since[part], is_early=is_early)
    }
    if problems:
        verdict = health_report.UNHEALTHY
    else:
        verdict = health_report.UNKNOWN if lasting else health_report.HEALTHY
    is_starting = any(finding.state is State.STARTING for finding in now.values())
    worse_parts = {part: text for part, text in worse(baseline, now).items() if part in down_since}
    return replace(
        last,
        health=verdict,
        problems=problems,
        worse=health.listed(worse_parts),
        down_since=down_since,
        was_healthy=last.was_healthy or not (lasting or is_starting),
    )


def worse(baseline: Condition | None, now: Condition) -> Mapping[str, str]:
    """Return what is worse than in the ``baseline``, without what is still starting."""
    if baseline is None:
        return {}
    regressions = health.worse(baseline, now, Change.TIME).items()
    return health.sentences({part: finding for part, finding in regressions if finding.is_down})


def _problems(now: Condition) -> dict[str, str]:
    """Return the problems that `proactl status` shows, without what the owner has stopped."""
    problems = health.problems(now).items()
    return {part: text for part, text in problems if not health.is_caused_by_owner(part, now, now)}


def _down(baseline: Condition | None, now: Condition) -> set[str]:
    return {*_problems(now), *worse(baseline, now)}


def _may_be_starting(part: str, finding: Finding, seconds_down: float, *, is_early: bool) -> bool:
    """Return whether a problem may only be a part of a start. ``is_early``: soon after the boot."""
    is_activating = finding.state is State.UNHEALTHY and finding.cause is Cause.INACTIVE
    if is_activating or Kind.of(part) is Kind.BOOT:
        return seconds_down < START_SECONDS
    # An application may crash until its database is ready.
    return is_early and finding.state is not State.FAILED and not finding.defined_after_boot


def _steady(sentence: str, earlier: str) -> str:
    """Keep a sentence if only its numbers differ: a check may print the time."""
    return earlier if re.split(r"\d+", sentence) == re.split(r"\d+", earlier) else sentence


def reported_parts(now: Condition, problems: Mapping[str, str]) -> tuple[ReportedPart, ...]:
    """Return the workload: first what has a problem, then containers, then the rest."""
    parts = [
        ReportedPart(
            name=finding.label or part,
            state=State.STOPPED if finding.stopped_by_owner else finding.state,
            problem=problems.get(part, ""),
            app=health_keys.app_of(part, finding) if part in problems else "",
        )
        for part, finding in now.items()
        if part in problems or _is_workload(part, finding)
    ]

    def rank(part: ReportedPart) -> tuple[bool, bool, str]:
        return not part.problem, Kind.of(part.name) is not Kind.CONTAINER, part.name

    return tuple(sorted(parts, key=rank))


def _is_workload(part: str, finding: Finding) -> bool:
    """Return False for what comes and goes, such as jobs, and for ports."""
    if Kind.of(part).is_port:
        return False
    if finding.role is not Role.TEMPORARY:
        return True
    if Kind.of(part) is Kind.CONTAINER:
        return finding.is_up
    return Kind.of(finding.label) is Kind.CONTAINER  # the unit of a declared container
