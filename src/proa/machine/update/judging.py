"""Check the health of a boot, and advance the trial: the program of ``proa-health.service``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from proa.machine.apps import health_keys
from proa.machine.boot import Loaders, slot
from proa.machine.boot.entry import TRIES
from proa.machine.health import checks, observe
from proa.machine.system.machine import System, running
from proa.machine.system.progress import Report
from proa.machine.update import BEFORE_REBOOT, KERNEL_ARGUMENTS, pace, settings
from proa.machine.update.state import Baseline, HealthCheck, Store, UpdaterState
from proa.machine.update.trial import Phase, Trial, Trigger, expect_reboot
from proa.wire import findings, health
from proa.wire.findings import Condition
from proa.wire.health import Judgement
from proa.wire.record import dataclass, replace

if TYPE_CHECKING:
    from proa.machine.update.arguments import Arguments

_UNTIL = "/run/proa/health-until"
"""The uptime at which the health check stops waiting."""
_TIMER_SECONDS = 600  # as in proa-trial-deadline.timer
_LAST_CHECKS_SECONDS = 300
_RETRY_SECONDS = 15
"""A problem that has lasted longer than this is not worth another boot."""


@dataclass(frozen=True)
class BootResult:
    """The result of the health check of a boot."""

    version: str
    phase: Phase
    reasons: tuple[str, ...] = ()
    """The problems that it found."""
    reboot: bool = False
    """True if the caller must reboot the machine."""
    committed: bool = False
    """True if this check has committed the version."""


def at_boot(system: System, report: Report) -> BootResult:
    """Check the health of this boot. If its version is on trial, commit it or end the boot."""
    seconds = settings.for_trial(system).health_timeout
    try:
        return _check(system, Trial(system, report), report, seconds)
    except OSError as error:
        return _cannot_judge(system, error, report)


def _cannot_judge(system: System, error: OSError, report: Report) -> BootResult:
    """End a boot on trial whose records cannot be read. In any other boot, raise the error."""
    version = str(running(system).version)
    reason = f"the health check cannot run: {error}"
    has_marker = "proa.trial=" in system.text("/proc/cmdline")
    if _seems_on_trial(system, version):
        phase = Phase.ON_TRIAL
        with contextlib.suppress(OSError):
            return _fail(system, Trial(system, report), (reason,), report)
    elif has_marker and Loaders(system).argument_tries() is not None:
        phase = Phase.COMMITTED
    else:
        raise error
    report(f"{reason}; rebooting")
    return BootResult(version, phase, (reason,), reboot=True)


def _seems_on_trial(system: System, version: str) -> bool:
    """Return whether this boot is a trial, even if the boot entries or the state are unreadable."""
    with contextlib.suppress(OSError):
        return Trial(system).phase is Phase.ON_TRIAL
    with contextlib.suppress(OSError):
        entry = Loaders(system).entries().get(slot.find(system).running)
        return entry is not None and entry.left is not None
    candidate = Store(system).load().candidate
    if candidate is None:
        return False
    return candidate.version == version and candidate.passed_in != system.boot_id


def _check(system: System, trial: Trial, report: Report, seconds: float) -> BootResult:
    """Judge what is on trial, or only record the health. Wait at most ``seconds`` for it."""
    phase = trial.settle()
    arguments = _arguments(system, trial, report)
    if arguments and arguments.on_trial:
        result = _judge_arguments(system, trial, arguments, report, seconds)
    elif phase is Phase.ON_TRIAL:
        report(f"{trial.version} is on trial in slot {trial.slot}")
        result = _judge_new(system, trial, report, seconds)
    elif phase is Phase.RETURNED:
        result = _judge_old(system, trial, report, seconds)
    else:
        if phase is Phase.STAGED:
            trial.disarm()  # the reboot that it was armed for has not started it
            expect_reboot(system)
        _resume_after_plain_reboot(system, report)
        condition = observe.settle(system, None, seconds, report)
        result = BootResult(trial.version, phase, save(system, trial, condition))
    state = Store(system).load()
    outcome = state.outcome
    if arguments and not result.reboot:
        arguments.settle()
        arguments.report_problems()
    has_work = (outcome and not outcome.shared) or (arguments and arguments.are_due)
    if has_work and not result.reboot:
        # It reports the verdict, and reboots for the arguments.
        system.run(["systemctl", "start", "--no-block", "proa-reboot.service"], 60)
    if result.committed or result.phase is Phase.ROLLED_BACK:
        pace.follow(system, pace.SHORTEST, once=True)  # the server may want frequent checks now
    elif state.check and not result.reboot:  # its server may count it as missing
        pace.after_boot(system)
    return result


def _resume_after_plain_reboot(system: System, report: Report) -> None:
    if before := findings.load(system.text(BEFORE_REBOOT)):
        from proa.machine.health import resume  # not at every boot

        system.path(BEFORE_REBOOT).unlink()
        resume.start_again(system, before, report)


def _judge_new(system: System, trial: Trial, report: Report, seconds: float) -> BootResult:
    """Commit the version that is on trial, or end this boot."""
    state = Store(system).load()
    started = system.uptime
    before = findings.load(state.before)
    has_passed_quietly = bool(state.candidate and state.candidate.passed_in)
    if before is None and has_passed_quietly:
        # The first boot after a quiet update, and after a crash. The version has run well, maybe
        # for weeks, so only what a boot adds can count against it.
        essential = {"network", *(f"unit {name}" for name in checks.SERVICES)}
        after = observe.settle(system, None, seconds, report, only=essential)
    else:
        after = _wait_until_settled(system, before, seconds, report)
        worse = health.worse(before, after, health.Change.RELEASE)
        if before and (names := health_keys.cut_off(system, worse, before)):
            before = health_keys.as_broken(before, names)
            after = _wait_until_settled(system, before, seconds, report)  # it may have ended early
    reasons = save(system, trial, after)
    if (phase := trial.phase) is not Phase.ON_TRIAL:  # the owner has rolled back meanwhile
        return BootResult(trial.version, phase, reasons)
    judged = health.judge(before, after)
    if judged.worse:
        _record_failure(system, trial, before, after, judged)
        waited = any(part in (before or {}) for part in judged.worse)
        is_last_try = waited and (not seconds or system.uptime - started >= _RETRY_SECONDS)
        return _fail(system, trial, tuple(judged.worse.values()), report, is_last_try=is_last_try)
    if not has_passed_quietly:
        baseline = Baseline(
            version=trial.version,
            condition=findings.dump(health.expected_after_commit(before or {}, after)),
            seen=findings.dump(after),
            apps=health_keys.last_changes(system),
        )
        trial.record(lambda state: replace(state, baseline=baseline))
    # If the disk is full, only the boot loaders can record the result.
    if system.updated_quietly and trial.advance(Trigger.HEALTHY_QUIETLY, judged=judged):
        expect_reboot(system)
    else:
        trial.advance(Trigger.HEALTHY, judged=judged)
    system.run(["systemctl", "stop", "--no-block", "proa-trial.service"], 60)
    good = f"committed: {judged.sentence}" if judged.already else "healthy and committed"
    report(f"{trial.version} is {good}")
    return BootResult(trial.version, Phase.COMMITTED, committed=True)


def _record_failure(
    system: System, trial: Trial, before: Condition | None, after: Condition, judged: Judgement
) -> None:
    """Record the condition of this failed boot, for the next tries and the verdict."""
    from proa.machine.health import output  # rarely needed

    lines = output.last_lines(system, judged.worse, before or {}, after)
    kept = None if before is None else health.without_owners_changes(before, after)

    def change(state: UpdaterState) -> UpdaterState:
        record = state.before if kept is None or kept == before else findings.dump(kept)
        return replace(state, before=record, after=findings.dump(after), last_lines=lines)

    trial.record(change)


def _judge_old(system: System, trial: Trial, report: Report, seconds: float) -> BootResult:
    """Find out whether the rollback has solved the problems of the new version."""
    state = Store(system).load()
    before = findings.load(state.before)
    after = findings.load(state.after)
    returned = _wait_until_settled(system, before, seconds, report, returned=True)
    judged: Judgement | None = None
    if after is not None:
        compared = before and findings.as_read_by_writer_of(state.after, before)
        judged = health.judge(compared, after, returned)
    trial.conclude(judged)
    return BootResult(trial.version, Phase.ROLLED_BACK, save(system, trial, returned))


def _arguments(system: System, trial: Trial, report: Report) -> Arguments | None:
    """Return the machine's kernel arguments, if it has or wants any."""
    is_wanted = system.path(KERNEL_ARGUMENTS).exists() or Store(system).load().arguments
    if not (is_wanted or Loaders(system).arguments(trial.slot)):
        return None
    from proa.machine.update.arguments import Arguments  # not at every boot

    return Arguments(system, report)


def _judge_arguments(
    system: System, trial: Trial, arguments: Arguments, report: Report, seconds: float
) -> BootResult:
    """Commit the kernel arguments that are on trial, or end this boot."""
    report("new kernel arguments are on trial")
    before = findings.load(arguments.tried.before if arguments.tried else "")
    after = _wait_until_settled(
        system, before, seconds, report, more=lambda: arguments.network(before or {})
    )
    reasons = save(system, trial, after)
    worse = health.judge(before, after).worse
    if arguments.on_trial:  # or else the owner has rolled back meanwhile
        if worse:
            arguments.fail(health.listed(worse))
            return BootResult(trial.version, trial.phase, tuple(worse.values()), reboot=True)
        arguments.commit()
    if trial.phase is Phase.STAGED:
        expect_reboot(system)
    return BootResult(trial.version, trial.phase, reasons)


def _wait_until_settled(
    system: System,
    before: Condition | None,
    seconds: float,
    report: Report,
    *,
    returned: bool = False,
    more: Callable[[], Condition] = dict,
) -> Condition:
    """Start the workload again, wait until it has settled, and return the condition."""
    from proa.machine.health import resume, workload  # not at every boot
    from proa.machine.update.probe import Probe

    start_period = resume.start_again(system, before or {}, report)
    if seconds:
        seconds = max(seconds, start_period, workload.longest_start(system, before or {}))
    system.run_dir.mkdir(parents=True, exist_ok=True)
    system.path(_UNTIL).write_text(str(system.uptime + seconds))
    probe = Probe(system, before or {})
    return observe.settle(
        system,
        before,
        seconds,
        report,
        returned=returned,
        more=lambda: {**probe(), **more()},
        overrides=lambda: health_keys.departed(system, before or {}),
    )


def seconds_left(system: System) -> float | None:
    """Return how long the health check of a trial still waits, or None if it has not begun."""
    until = system.text(_UNTIL)
    return float(until) - system.uptime if until else None


def save(system: System, trial: Trial, condition: Condition) -> tuple[str, ...]:
    """Save the problems of this machine for `proactl status`, and return them."""
    problems = health.problems(condition)
    reasons = tuple(problems.values())
    checked = HealthCheck(
        time=system.now(),
        boot_id=system.boot_id,
        version=trial.version,
        reasons=reasons,
        parts=tuple(problems),
    )
    trial.record(lambda state: replace(state, health=checked))
    return reasons


def _fail(
    system: System,
    trial: Trial,
    reasons: tuple[str, ...],
    report: Report,
    *,
    is_last_try: bool = False,
) -> BootResult:
    """Record why this boot failed, and ask for a reboot if there is another version to run."""
    reason = "; ".join(reasons)
    loaders = Loaders(system)
    with contextlib.suppress(OSError):  # the boot loaders count the try without a record, too
        trial.advance(Trigger.UNHEALTHY, reason, is_last_try=is_last_try)
    if is_last_try or system.updated_quietly:
        loaders.fail(trial.slot)
    entries = loaders.entries()
    if slot.other(trial.slot) not in entries:
        report(f"{trial.version} is unhealthy: {reason}; there is no other version to run")
        return BootResult(trial.version, Phase.ON_TRIAL, reasons)
    tries = entries[trial.slot].left if trial.slot in entries else 0
    consequence = f"{tries} tries left" if tries else "rolling back"
    report(f"{trial.version} is unhealthy: {reason}; rebooting ({consequence})")
    return BootResult(trial.version, Phase.ON_TRIAL, reasons, reboot=True)


def at_deadline(system: System, report: Report) -> BootResult:
    """End a trial whose health check does not begin, or does not finish."""
    try:
        return _wait_for_verdict(system, Trial(system, report), report)
    except OSError as error:
        return _cannot_judge(system, error, report)


def _wait_for_verdict(system: System, trial: Trial, report: Report) -> BootResult:
    timeout = max(settings.for_trial(system).health_timeout, _TIMER_SECONDS)
    deadline = system.uptime - _TIMER_SECONDS + timeout
    arguments = _arguments(system, trial, report)
    while True:
        phase = trial.phase
        awaits_verdict = phase in (Phase.ON_TRIAL, Phase.RETURNED)
        if not (awaits_verdict or (arguments and arguments.on_trial)):
            return BootResult(trial.version, phase)
        left = seconds_left(system)
        remaining = deadline - system.uptime if left is None else left + _LAST_CHECKS_SECONDS
        if remaining <= 0:
            break
        system.sleep(10)
    if phase is Phase.RETURNED or (left is None and _is_boot_delayed(system)):
        return _check(system, trial, report, 0)
    reason = f"the health check did not finish within {timeout / 60:.0f} min"
    if arguments and arguments.on_trial:
        arguments.fail(reason)
        return BootResult(trial.version, phase, (reason,), reboot=True)
    return _fail(system, trial, (reason,), report)


def _is_boot_delayed(system: System) -> bool:
    """Return whether the boot is unfinished, and there is an earlier condition to compare with."""
    state = Store(system).load()
    is_recorded = state.before or (state.arguments and not state.arguments.failure)
    return bool(is_recorded) and "boot" in observe.states(system)


def at_shutdown(system: System, report: Report) -> BootResult:
    """Return the try of this boot if the owner reboots before the health check has finished."""
    candidate = Store(system).load().candidate
    if candidate is None:  # without looking at /boot: it cannot be mounted during a shutdown
        return BootResult(str(running(system).version), Phase.COMMITTED)
    trial = Trial(system, report)
    if (phase := trial.phase) is Phase.ON_TRIAL:
        failed = any(boot.boot_id == system.boot_id for boot in candidate.boots)
        # Limited, because a version may reboot by itself before each health check.
        if not failed and candidate.given_back < TRIES and trial.advance(Trigger.SHUTDOWN):
            report(f"{trial.version} is still on trial; this boot does not count as a try")
    return BootResult(trial.version, phase)
