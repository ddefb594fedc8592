"""The trial of a new version: staged, on trial, then committed or rolled back.

A new version has three boots in which to pass its health check. The boot loaders count them and
then start the other slot again. ``TRANSITIONS`` describes the whole trial.

The phase is never stored. It follows from the boot loaders' entries and the candidate in the
updater's state, so it is right after a power cut at any moment.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from proa.machine.boot import TRIES, Entry, Loaders, slot
from proa.machine.health import observe
from proa.machine.system.machine import System, running
from proa.machine.update import settings
from proa.machine.update.state import (
    MAX_REASON,
    Avoided,
    Boot,
    Candidate,
    Event,
    Health,
    State,
    Store,
)
from proa.wire import health

# Omaha's event types, results and error codes. ``wire.omaha`` is slow to import at boot.
_UPDATE_COMPLETE, _ERROR, _SUCCESS_REBOOT, _ROLLBACK = 3, 0, 2, 44


class Phase(enum.Enum):
    """How far the newest version on this machine is."""

    COMMITTED = "committed"  # the running version has passed its health check
    STAGED = "staged"  # the version in the other slot starts at the next reboot
    ON_TRIAL = "on trial"  # the running version has not passed its health check yet
    PASSED = "passed"  # it has, but the power failed before this was recorded
    ABANDONED = "abandoned"  # the owner rolled back during the trial and has not rebooted yet
    ROLLED_BACK = "rolled back"  # the new version failed, and the old one runs again
    INTERRUPTED = "interrupted"  # the other slot was never made ready to boot

    @property
    def uncommitted(self) -> bool:
        """Return True until the running version has passed its health check."""
        return self in (Phase.ON_TRIAL, Phase.ABANDONED)


class Trigger(enum.Enum):
    """What moves a trial from one phase to the next."""

    START = "an updater or a health check starts"
    HEALTHY = "the health check passes"
    HEALTHY_QUIETLY = "the health check passes after a quiet update"
    UNHEALTHY = "the health check fails or takes too long"
    SHUTDOWN = "the owner reboots before the health check has finished"
    ROLLBACK = "the owner rolls back"
    CANCEL = "the owner cancels the update"


@dataclass(frozen=True)
class Moment:
    """What a transition may record: the running version, the boot, and a reason.

    ``quiet`` is True after a quiet update. ``log`` is the end of a failed boot's log.
    """

    version: str
    boot_id: str
    time: float
    reason: str = ""
    quiet: bool = False
    log: str = ""


# --- What a transition records ------------------------------------------------------------------


def _commit(state: State, tried: Candidate, now: Moment) -> State:
    previous = tried.previous_version
    if not tried.passed_in:
        event = Event(_UPDATE_COMPLETE, _SUCCESS_REBOOT, previous_version=previous)
        state = state.with_events(event).allowing(now.version)
    return dataclasses.replace(state, candidate=None, previous_version=previous)


def _pass(state: State, tried: Candidate, now: Moment) -> State:
    """Keep the candidate until it has booted with its own kernel."""
    passed = dataclasses.replace(tried, passed_in=now.boot_id)
    return dataclasses.replace(_commit(state, tried, now), candidate=passed)


def _cancel(state: State, tried: Candidate, now: Moment) -> State:
    return dataclasses.replace(state, candidate=None, download=None)


def _resume(state: State, tried: Candidate, now: Moment) -> State:
    """Forget a rollback in an earlier boot: the power failed before it reached the loaders."""
    return dataclasses.replace(state, candidate=dataclasses.replace(tried, left_in=""))


def _fail_boot(state: State, tried: Candidate, now: Moment) -> State:
    """Keep why this boot failed. Only its first reason counts."""
    if any(boot.boot_id == now.boot_id for boot in tried.boots):
        return state
    boots = (*tried.boots, Boot(now.boot_id, now.reason[:MAX_REASON], now.quiet))
    return dataclasses.replace(state, candidate=dataclasses.replace(tried, boots=boots))


def _return_try(state: State, tried: Candidate, now: Moment) -> State:
    tried = dataclasses.replace(tried, given_back=tried.given_back + 1)
    return dataclasses.replace(state, candidate=tried)


def _abandon(state: State, tried: Candidate, now: Moment) -> State:
    """Keep the candidate until the old version runs: a power cut may still resume the trial."""
    return dataclasses.replace(state, candidate=dataclasses.replace(tried, left_in=now.boot_id))


def _roll_back(state: State, tried: Candidate, now: Moment) -> State:
    """Avoid the candidate from now on, and tell the server why."""
    reason = failure_reason(tried, now.reason)
    event = Event(
        _UPDATE_COMPLETE,
        _ERROR,
        errorcode=_ROLLBACK,
        previous_version=tried.previous_version,
        reason=reason,
        error_version=tried.version,
        log=now.log or None,
    )
    state = dataclasses.replace(state.with_events(event), candidate=None)
    avoided = {tried.version: Avoided(now.time, reason[:MAX_REASON])}
    if tried.left_in:
        return dataclasses.replace(state, held={**state.held, **avoided})
    return dataclasses.replace(state, failed={**state.failed, **avoided})


def _forget(state: State, tried: Candidate, now: Moment) -> State:
    """Forget a staging or a rollback that was interrupted, which had put this version on hold."""
    return dataclasses.replace(state.allowing(now.version), candidate=None)


# --- What a transition changes in the boot loaders ----------------------------------------------


def _give_up_other(loaders: Loaders, running: str) -> None:
    loaders.fail(slot.other(running))
    loaders.commit(running)  # it may have been demoted when the other slot was staged


def _remove_other(loaders: Loaders, running: str) -> None:
    loaders.remove(slot.other(running))
    loaders.commit(running)


# --- The trial ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Transition:
    """The next phase, and what is changed on the way to it."""

    to: Phase
    record: Callable[[State, Candidate, Moment], State]
    entries: Callable[[Loaders, str], None] = lambda loaders, running: None


# A trigger that is not listed for a phase changes nothing. `stage` and `rollback` lead to STAGED,
# and from there a reboot leads to ON_TRIAL.
TRANSITIONS: Mapping[Phase, Mapping[Trigger, Transition]] = {
    Phase.COMMITTED: {},
    Phase.STAGED: {
        Trigger.CANCEL: Transition(Phase.COMMITTED, _cancel, _remove_other),
    },
    Phase.ON_TRIAL: {
        Trigger.START: Transition(Phase.ON_TRIAL, _resume),
        Trigger.HEALTHY: Transition(Phase.COMMITTED, _commit, Loaders.commit),
        Trigger.HEALTHY_QUIETLY: Transition(Phase.COMMITTED, _pass),
        Trigger.UNHEALTHY: Transition(Phase.ON_TRIAL, _fail_boot),
        Trigger.SHUTDOWN: Transition(Phase.ON_TRIAL, _return_try, Loaders.return_try),
        Trigger.ROLLBACK: Transition(Phase.ABANDONED, _abandon, Loaders.fail),
    },
    Phase.PASSED: {
        Trigger.START: Transition(Phase.COMMITTED, _commit, Loaders.commit),
    },
    Phase.ABANDONED: {},
    Phase.ROLLED_BACK: {
        Trigger.START: Transition(Phase.COMMITTED, _roll_back, _give_up_other),
    },
    Phase.INTERRUPTED: {
        # The running slot may have been demoted for a version that was staged before.
        Trigger.START: Transition(Phase.COMMITTED, _forget, Loaders.commit),
    },
}


def phase_of(
    candidate: Candidate | None, running_slot: str, entries: Mapping[str, Entry], boot_id: str
) -> Phase:
    """Work out the phase from the recorded candidate and the boot loaders' entries."""
    entry = entries.get(running_slot)
    counted = entry is not None and entry.left is not None
    if candidate is None:
        # Tries are counted, but the state file was lost: this is a trial all the same.
        return Phase.ON_TRIAL if counted else Phase.COMMITTED
    if candidate.slot == running_slot:
        if candidate.passed_in == boot_id:
            return Phase.COMMITTED
        if entry is not None and not counted:
            return Phase.PASSED
        return Phase.ABANDONED if candidate.left_in == boot_id else Phase.ON_TRIAL
    other = entries.get(candidate.slot)
    if other is None or other.left is None:
        return Phase.INTERRUPTED
    return Phase.STAGED if other.left > 0 else Phase.ROLLED_BACK


def failure_reason(candidate: Candidate, panic: str = "") -> str:
    """Say why a candidate was rolled back. ``panic`` is the cause of a kernel panic."""
    if candidate.left_in:
        return "rolled back by the owner during its trial"
    if candidate.boots and candidate.boots[-1].last:
        return f"{candidate.boots[-1].reason} (after a quiet update)"
    reasons = [boot.reason for boot in candidate.boots if boot.reason]
    if not reasons:
        finish = f"the health check did not finish in any of {TRIES} boots"
        return f"{finish}: {panic}" if panic else finish
    boots = f"in all {len(reasons)} boots"
    if len(reasons) < TRIES:
        boots = f"in {len(reasons)} of {TRIES} boots; the health check did not finish in the others"
    return f"{'; '.join(dict.fromkeys(reasons))} ({boots})"


Report = Callable[[str], None]


class Trial:
    """The trial on this machine. ``report`` gets one line per event."""

    def __init__(self, system: System, report: Report = lambda line: None) -> None:
        self._system, self._report = system, report
        self._store, self._loaders = Store(system), Loaders(system)
        self.slot = slot.find(system).running
        self.version = str(running(system).version)

    @property
    def phase(self) -> Phase:
        """Return the present phase."""
        return self._phase_of(self._store.load().candidate)

    def _phase_of(self, candidate: Candidate | None) -> Phase:
        entries = self._loaders.entries()
        return phase_of(candidate, self.slot, entries, self._system.boot_id)

    def advance(self, trigger: Trigger, reason: str = "", log: str = "") -> bool:
        """Make the transition that the trigger leads to; return False if it cannot be recorded.

        A power cut between the two steps is harmless. If the trial ends, it is recorded last, so
        that the transition is repeated. If it goes on, it is recorded first, so that no version
        ever boots without a record of its trial.
        """
        candidate = self._store.load().candidate
        transition = TRANSITIONS[self._phase_of(candidate)].get(trigger)
        if transition is None:
            return True
        system = self._system
        quiet = system.updated_quietly
        now = Moment(self.version, system.boot_id, system.now(), reason, quiet, log)
        # If the state file was lost during the trial, the trial is recorded again.
        lost = Candidate(self.version, self.slot, "", now.time, armed=True)

        def change(state: State) -> State:
            if candidate is not None and state.candidate is None:
                return state  # another process has just ended the trial
            return transition.record(state, state.candidate or lost, now)

        if transition.to is Phase.COMMITTED:
            transition.entries(self._loaders, self.slot)
            return self.record(change)
        if not self.record(change):
            return False
        transition.entries(self._loaders, self.slot)
        return True

    def record(self, change: Callable[[State], State]) -> bool:
        """Change the updater's state, or report why not and return False.

        A full disk must neither keep a healthy version from being committed nor an unhealthy one
        from being rolled back.
        """
        try:
            self._store.change(change)
        except OSError as error:
            self._report(f"cannot write {self._store.path}: {error.strerror}")
            return False
        return True

    def settle(self) -> Phase:
        """Finish what an earlier boot left open; return the phase that it was in.

        The updater does this too: it may run before the health check, and must not install a
        version again that has just been rolled back.
        """
        phase, candidate = self.phase, self._store.load().candidate
        reason = log = ""
        if phase is Phase.ROLLED_BACK and candidate is not None and not candidate.left_in:
            from proa.machine.update import blackbox  # rarely needed

            record = blackbox.read(self._system, candidate.time)
            reason, log = record.cause, record.log
        self.advance(Trigger.START, reason, log)
        if phase is Phase.ROLLED_BACK and candidate is not None:
            reason = failure_reason(candidate, reason)
            self._report(f"{candidate.version} was rolled back to {self.version}: {reason}")
        elif phase is Phase.INTERRUPTED:
            self._report("preparing the other slot was interrupted and starts again")
        return phase

    def fail(self, reasons: tuple[str, ...]) -> Verdict:
        """Record why this boot failed, and ask for a reboot if there is another version to run."""
        reason = "; ".join(reasons)
        self.advance(Trigger.UNHEALTHY, reason)
        if self._system.updated_quietly:
            self._loaders.fail(self.slot)
        entries = self._loaders.entries()
        if slot.other(self.slot) not in entries:
            self._report(f"{self.version} is unhealthy: {reason}; there is no other version to run")
            return Verdict(self.version, Phase.ON_TRIAL, reasons)
        tries = entries[self.slot].left if self.slot in entries else 0
        consequence = f"{tries} tries left" if tries else "rolling back"
        self._report(f"{self.version} is unhealthy: {reason}; rebooting ({consequence})")
        return Verdict(self.version, Phase.ON_TRIAL, reasons, reboot=True)


@dataclass(frozen=True)
class Verdict:
    """The result of a health check: ``reasons`` say what is wrong.

    With ``reboot``, the caller must reboot the machine.
    """

    version: str
    phase: Phase
    reasons: tuple[str, ...] = ()
    reboot: bool = False


def at_boot(system: System, report: Report) -> Verdict:
    """Check the health of this boot. If its version is on trial, commit it or end the boot."""
    trial, config = Trial(system, report), settings.read(system)
    version, phase = trial.version, trial.settle()
    if phase is Phase.ON_TRIAL:
        report(f"{version} is on trial in slot {trial.slot}")
    limit = max(config.health_timeout - 60 - system.uptime, 30)
    reasons = tuple(health.problems(observe.settle(system, None, limit, report)).values())
    checked = Health(system.now(), system.boot_id, version, reasons)
    trial.record(lambda state: dataclasses.replace(state, health=checked))
    if phase is not Phase.ON_TRIAL:
        return Verdict(version, phase, reasons)
    if reasons:
        return trial.fail(reasons)
    # If the disk is full, only the boot loaders can record the result.
    if not (system.updated_quietly and trial.advance(Trigger.HEALTHY_QUIETLY)):
        trial.advance(Trigger.HEALTHY)
    system.run(["systemctl", "stop", "--no-block", "proa-trial.service"], 60)
    report(f"{version} is healthy and committed")
    return Verdict(version, Phase.COMMITTED)


def at_deadline(system: System, report: Report) -> Verdict:
    """End a boot that is still on trial when its time is up."""
    trial = Trial(system, report)
    if (phase := trial.phase) is not Phase.ON_TRIAL:
        return Verdict(trial.version, phase)
    return trial.fail((f"the health check did not finish within {system.uptime / 60:.0f} min",))


def at_shutdown(system: System, report: Report) -> Verdict:
    """Return the try of this boot if the owner reboots before the health check has finished."""
    candidate = Store(system).load().candidate
    if candidate is None:  # without looking at /boot: it cannot be mounted during a shutdown
        return Verdict(str(running(system).version), Phase.COMMITTED)
    trial = Trial(system, report)
    if (phase := trial.phase) is Phase.ON_TRIAL:
        failed = any(boot.boot_id == system.boot_id for boot in candidate.boots)
        # Limited, because a version may reboot by itself before each health check.
        if not failed and candidate.given_back < TRIES and trial.advance(Trigger.SHUTDOWN):
            report(f"{trial.version} is still on trial; this boot does not count as a try")
    return Verdict(trial.version, phase)
