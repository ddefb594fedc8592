"""Observe the machine for an update check: its health, and regressions since the commit."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import replace

from proa.machine import apps
from proa.machine.apps import health_keys
from proa.machine.health import addresses, observe
from proa.machine.system import lingering
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import observation
from proa.machine.update.observation import Observation
from proa.machine.update.state import UpdaterState
from proa.wire import findings, health, health_report
from proa.wire.app_report import ReportedApp
from proa.wire.findings import Cause, Condition, Finding, Kind, Role, State
from proa.wire.health import Change
from proa.wire.health_report import HealthReport, ReportedPart

_SECOND_LOOK_SECONDS = 10
START_SECONDS = 300
"""How long the boot, a service of the system, or the workload may take to start."""
_CLOCK_DRIFT = 60


def observe_and_save(system: System, state: UpdaterState) -> Observation:
    """Observe the machine, and save the result. If that fails, its health is unknown."""
    last = observation.load(system)
    unknown = replace(last, health=health_report.UNKNOWN, problems={})
    if _is_on_trial(system, state) or system.path(apps.BUSY).exists():
        return unknown
    baseline = _baseline(system, state)
    recorded = state.baseline.apps if state.baseline else {}
    latest: Observation | None
    try:
        latest = system.apart(lambda: _observe_if_steady(system, baseline, last, recorded))
    except (MachineError, OSError) as error:
        # For a rollout, no sentence would mean that the machine is healthy.
        sentence = "" if baseline is None else f"cannot check the machine's health: {error}"
        latest = replace(unknown, worse=sentence, report="")
    if latest is None:
        return unknown
    observation.save(system, latest)
    return latest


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


def _observe_if_steady(
    system: System, baseline: Condition | None, last: Observation, recorded: Mapping[str, int]
) -> Observation | None:
    """Observe the machine. Return None if an application has changed meanwhile.

    ``recorded`` has the changes of applications that the ``baseline`` knows.
    """
    changes = health_keys.last_changes(system)
    if baseline is not None:
        # The release is not to blame for what the owner has deployed since.
        changed = [name for name in changes if changes[name] != recorded.get(name)]
        baseline = health_keys.without(baseline, changed)
    latest = _observe(system, baseline, last, has_apps=bool(changes))
    is_steady = not system.path(apps.BUSY).exists() and health_keys.last_changes(system) == changes
    return latest if is_steady else None


def _observe(
    system: System, baseline: Condition | None, last: Observation, *, has_apps: bool
) -> Observation:
    now = _condition(system)
    down_since = {part: last.down_since.get(part, system.uptime) for part in _down(baseline, now)}
    if down_since.keys() - last.down_since.keys():
        # One slow answer of a check must not raise an alarm, or stop a rollout.
        system.sleep(_SECOND_LOOK_SECONDS)
        now = _condition(system)
        down_since = {part: down_since[part] for part in _down(baseline, now) if part in down_since}
    assessment = assess(now, baseline, down_since, last, system.uptime)
    report = HealthReport(
        parts=reported_parts(now, assessment.problems),
        kernel=system.text("/proc/sys/kernel/osrelease"),
        booted=_booted(system, last),
        addresses=addresses.own(system),
        apps=_applications(system, now, assessment.problems) if has_apps else (),
    )
    checks = {part: finding for part, finding in now.items() if Kind.of(part).needs_program}
    return replace(
        assessment,
        time=system.now(),
        failed_checks=health.problems(checks),
        report=health_report.dump(report),
    )


def _condition(system: System) -> Condition:
    return {**observe.states(system), **observe.programs(system)}


def _applications(
    system: System, now: Condition, problems: Collection[str]
) -> tuple[ReportedApp, ...]:
    from proa.machine.apps import summary  # most machines have no applications

    return summary.gather(system, now, problems)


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
