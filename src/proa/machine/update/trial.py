"""The trial of a new version: staged, on trial, then committed or rolled back.

Theory of operation. The boot loaders' entries decide what boots, even if a kernel dies before any
program runs. The updater's state explains it: which version, and the machine's condition before and
after. The phase is never stored. It follows from these two, so it is right after a power cut at any
moment, and after a rollback to a release that knows less of the state.

1. ``stage`` writes the other slot. It has no boot entry, so no crash can start it.
2. Just before an intended reboot, ``start`` records the machine's condition and arms the slot: it
   gets an entry with three tries.
3. In the new version, ``judging`` compares the condition with the record. If nothing is worse, the
   verdict is good, and the version is committed. Otherwise, the boot has failed.
4. When no tries are left, the old version boots, and ``judging`` checks again. The verdict is
   bad if a problem is gone, and inconclusive if all of them remain.

``TRANSITIONS`` lists every change of the phase.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping

from proa.machine.boot import Loaders, slot
from proa.machine.boot.entry import TRIES, BootEntry
from proa.machine.system.machine import System, running
from proa.machine.system.progress import Report, ignore
from proa.machine.update.state import (
    MAX_ATTEMPTS,
    MAX_REASON,
    AvoidedVersion,
    Candidate,
    FailedBoot,
    InconclusiveVersion,
    Store,
    TrialOutcome,
    UpdaterState,
)
from proa.wire import findings
from proa.wire.event import Event
from proa.wire.health import Judgement, Verdict, listed
from proa.wire.record import dataclass, replace

# Omaha's event types, results and error codes. ``wire.omaha`` is slow to import at boot.
_UPDATE_COMPLETE = 3
_ERROR = 0
_SUCCESS_REBOOT = 2
_DEFERRED = 9
_BACKOFF = 40
_ROLLBACK = 44


class Phase(enum.Enum):
    """The phase of the newest version on this machine."""

    COMMITTED = "committed"  # the running version has passed its health check
    STAGED = "staged"  # the version in the other slot starts with an intended reboot
    ON_TRIAL = "on trial"  # the running version has not passed its health check yet
    PASSED = "passed"  # it has, but the power failed before this was recorded
    ABANDONED = "abandoned"  # the owner rolled back during the trial and has not rebooted yet
    ROLLED_BACK = "rolled back"  # the new version failed, and the old one is running
    RETURNED = "returned"  # the same, but the verdict depends on the health of the old one
    INTERRUPTED = "interrupted"  # the other slot was never made ready to boot

    @property
    def uncommitted(self) -> bool:
        """Return True until the running version has passed its health check."""
        return self in (Phase.ON_TRIAL, Phase.ABANDONED)


class Trigger(enum.Enum):
    """What moves a trial from one phase to the next."""

    START = "an updater or a health check starts"
    ARM = "an intended reboot begins"
    DISARM = "that reboot has not started the new version"
    HEALTHY = "the health check passes"
    HEALTHY_QUIETLY = "the health check passes after a quiet update"
    UNHEALTHY = "the health check fails or takes too long"
    SHUTDOWN = "the owner reboots before the health check has finished"
    ROLLBACK = "the owner rolls back"
    VERDICT = "a version that was rolled back gets its verdict"
    CANCEL = "the owner cancels the update, or the version must not start any more"


@dataclass(frozen=True)
class Facts:
    """The facts that a transition may record."""

    version: str
    """The running version."""
    boot_id: str
    time: float
    reason: str = ""
    """Why the health check failed, or the cause of a kernel panic."""
    quiet: bool = False
    """True if this boot began with a quiet update."""
    log: str = ""
    """The end of the failed boot's log."""
    judged: Judgement | None = None
    """The comparison of the conditions before and during the trial."""
    is_last_try: bool = False
    """True if no other try follows this failed boot."""


# --- What a transition records ------------------------------------------------------------------


def _compare(state: UpdaterState, condition: str) -> str | None:
    """Return the conditions before and during a trial for the server, if both are recorded."""
    from proa.wire import comparison  # not at every boot

    before = findings.load(state.before)
    after = findings.load(condition)
    if before is None or after is None:
        return None
    return comparison.dump(findings.as_read_by_writer_of(condition, before), after)


def _commit(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """End the trial, and report its success unless a quiet update has already done so."""
    previous = candidate.previous_version
    if not candidate.passed_in:
        judged = facts.judged or Judgement(Verdict.GOOD, {}, {})
        note = judged.sentence[:MAX_REASON] if judged.already else None
        event = Event(_UPDATE_COMPLETE, _SUCCESS_REBOOT, previous_version=previous, reason=note)
        if state.baseline and state.baseline.version == facts.version:
            event = replace(event, compared=_compare(state, state.baseline.seen))
        outcome = TrialOutcome(
            time=facts.time, version=facts.version, verdict=Verdict.GOOD, sentence=judged.sentence
        )
        state = state.with_events(event).allowing(facts.version)
        state = replace(state, outcome=outcome, inconclusive={})
    return replace(state.with_candidate(None), previous_version=previous)


def _pass(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """Keep the candidate until it has booted with its own kernel."""
    passed = replace(candidate, passed_in=facts.boot_id)
    return replace(_commit(state, candidate, facts), candidate=passed)


def _cancel(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    return replace(state.with_candidate(None), download=None)


def _unchanged(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    return state


def _resume(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """Forget a rollback in an earlier boot: the power failed before it reached the loaders."""
    return replace(state, candidate=replace(candidate, left_in=""))


def _fail_boot(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """Record why this boot failed. Only its first reason counts."""
    if any(boot.boot_id == facts.boot_id for boot in candidate.boots):
        return state
    failed = FailedBoot(
        boot_id=facts.boot_id,
        reason=facts.reason[:MAX_REASON],
        # Released versions read these two names.
        last=facts.quiet,
        waited=facts.is_last_try,
    )
    boots = (*candidate.boots, failed)
    return replace(state, candidate=replace(candidate, boots=boots))


def _return_try(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    candidate = replace(candidate, given_back=candidate.given_back + 1)
    return replace(state, candidate=candidate)


def _abandon(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """Keep the candidate until the old version runs: a power cut may still resume the trial."""
    return replace(state, candidate=replace(candidate, left_in=facts.boot_id))


def _roll_back(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """End a failed trial: record the verdict, and queue an event for the server."""
    version = candidate.version
    reason = failure_reason(candidate, facts.reason, facts.judged)[:MAX_REASON]
    event = Event(
        _UPDATE_COMPLETE,
        _ERROR,
        errorcode=_ROLLBACK,
        previous_version=candidate.previous_version,
        reason=reason,
        error_version=version,
        log=facts.log or None,
        compared=_compare(state, state.after),
    )
    state = state.with_candidate(None)
    avoided = {version: AvoidedVersion(facts.time, reason)}
    if candidate.left_in:
        return replace(state.with_events(event), held={**state.held, **avoided})
    if facts.judged is None or facts.judged.verdict is not Verdict.INCONCLUSIVE:
        return replace(
            state.with_events(event),
            failed={**state.failed, **avoided},
            outcome=TrialOutcome(
                time=facts.time, version=version, verdict=Verdict.BAD, sentence=reason
            ),
            inconclusive={},
        )
    earlier = state.inconclusive.get(version)
    attempt = earlier.attempts + 1 if earlier else 1
    reason = f"{reason[: MAX_REASON - 20]} (attempt {attempt} of {max(attempt, MAX_ATTEMPTS)})"
    event = replace(event, result=_DEFERRED, errorcode=_BACKOFF, reason=reason)
    inconclusive = InconclusiveVersion(
        time=facts.time,
        reason=reason,
        attempts=attempt,
        parts=tuple(facts.judged.worse),
        missing=facts.judged.missing,
    )
    return replace(
        state.with_events(event),
        outcome=TrialOutcome(
            time=facts.time,
            version=version,
            verdict=Verdict.INCONCLUSIVE,
            sentence=reason,
            attempt=attempt,
        ),
        inconclusive={version: inconclusive},
    )


def _forget(state: UpdaterState, candidate: Candidate, facts: Facts) -> UpdaterState:
    """Forget an interrupted staging or rollback, and any hold on the running version."""
    return state.allowing(facts.version).with_candidate(None)


# --- What a transition changes in the boot loaders ----------------------------------------------


def _arm_other(loaders: Loaders, running: str) -> None:
    other = slot.other(running)
    if loaders.staged(other).exists():  # an owner's rollback has its entry already
        loaders.arm(other, loaders.staged(other), running)


def _disarm_other(loaders: Loaders, running: str) -> None:
    loaders.disarm(slot.other(running), running)


def _give_up_other(loaders: Loaders, running: str) -> None:
    loaders.fail(slot.other(running))
    loaders.commit(running)  # it may have been demoted when the other slot was staged


def _remove_other(loaders: Loaders, running: str) -> None:
    loaders.remove(slot.other(running))
    loaders.commit(running)


# --- The trial ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Transition:
    """The next phase, and the changes that lead to it."""

    to: Phase
    record: Callable[[UpdaterState, Candidate, Facts], UpdaterState]
    """Returns the new state."""
    entries: Callable[[Loaders, str], None] = lambda loaders, running: None
    """Changes the boot entries. Its second argument is the running slot."""


# A trigger that is not listed for a phase changes nothing. `stage` and `rollback` lead to STAGED,
# and once the slot is armed, a reboot leads to ON_TRIAL.
TRANSITIONS: Mapping[Phase, Mapping[Trigger, Transition]] = {
    Phase.COMMITTED: {},
    Phase.STAGED: {
        Trigger.ARM: Transition(Phase.STAGED, _unchanged, _arm_other),
        Trigger.DISARM: Transition(Phase.STAGED, _unchanged, _disarm_other),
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
        Trigger.VERDICT: Transition(Phase.COMMITTED, _roll_back, _give_up_other),
    },
    Phase.RETURNED: {
        Trigger.VERDICT: Transition(Phase.COMMITTED, _roll_back, _give_up_other),
    },
    Phase.INTERRUPTED: {
        # The running slot may have been demoted for a version that was staged before.
        Trigger.START: Transition(Phase.COMMITTED, _forget, Loaders.commit),
    },
}


def phase_of(
    candidate: Candidate | None,
    running_slot: str,
    entries: Mapping[str, BootEntry],
    boot_id: str,
    *,
    staged: bool = False,
    compared: bool = False,
) -> Phase:
    """Derive the phase from the recorded candidate and the boot loaders' entries.

    ``staged`` is whether a boot image waits for its entry, and ``compared`` whether the conditions
    before and during the trial are recorded.
    """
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
        return Phase.STAGED if staged else Phase.INTERRUPTED
    if other.left > 0:
        return Phase.STAGED
    return Phase.RETURNED if compared and not candidate.left_in else Phase.ROLLED_BACK


def failure_reason(candidate: Candidate, panic: str = "", judged: Judgement | None = None) -> str:
    """Return why a candidate was rolled back. ``panic`` is the cause of a kernel panic."""
    if candidate.left_in:
        return "rolled back by the owner during its trial"
    if judged and judged.verdict is Verdict.INCONCLUSIVE:
        return judged.sentence
    reasons = [boot.reason for boot in candidate.boots if boot.reason]
    if not reasons:
        finish = f"the health check did not finish in any of {TRIES} boots"
        return f"{finish}: {panic}" if panic else finish
    text = listed(judged.worse) if judged else "; ".join(dict.fromkeys(reasons))
    last_boot = candidate.boots[-1]
    if last_boot.last:
        text += " (after a quiet update)"
    elif len(reasons) >= TRIES:
        text += f" (in all {len(reasons)} boots)"
    elif not last_boot.waited:
        others = "the health check did not finish in the others"
        text += f" (in {len(reasons)} of {TRIES} boots; {others})"
    return judged.explain(text) if judged else text


class Trial:
    """The trial on this machine. ``report`` gets one line per event."""

    def __init__(self, system: System, report: Report = ignore) -> None:
        self._system = system
        self._report = report
        self._store = Store(system)
        self._loaders = Loaders(system)
        self.slot = slot.find(system).running
        self.version = str(running(system).version)

    @property
    def phase(self) -> Phase:
        """Return the current phase."""
        return self._phase_of(self._store.load())

    def _phase_of(self, state: UpdaterState) -> Phase:
        candidate = state.candidate
        entries = self._loaders.entries()
        staged = candidate is not None and self._loaders.staged(candidate.slot).exists()
        compared = bool(state.before and state.after)
        boot_id = self._system.boot_id
        return phase_of(candidate, self.slot, entries, boot_id, staged=staged, compared=compared)

    def advance(
        self,
        trigger: Trigger,
        reason: str = "",
        log: str = "",
        *,
        judged: Judgement | None = None,
        is_last_try: bool = False,
    ) -> bool:
        """Make the transition that the trigger leads to; return False if it cannot be recorded.

        A power cut between the two steps is harmless. If the trial ends, it is recorded last, so
        that the transition is repeated. If it goes on, it is recorded first, so that no version
        ever boots without a record of its trial.
        """
        saved = self._store.load()
        candidate = saved.candidate
        transition = TRANSITIONS[self._phase_of(saved)].get(trigger)
        if transition is None:
            return True
        system = self._system
        facts = Facts(
            version=self.version,
            boot_id=system.boot_id,
            time=system.now(),
            reason=reason,
            quiet=system.updated_quietly,
            log=log,
            judged=judged,
            is_last_try=is_last_try,
        )
        # If the state file was lost during the trial, the trial is recorded again.
        lost = Candidate(
            version=self.version, slot=self.slot, previous_version="", time=facts.time, armed=True
        )

        def change(state: UpdaterState) -> UpdaterState:
            if candidate is not None and state.candidate is None:
                return state  # another process has just ended the trial
            return transition.record(state, state.candidate or lost, facts)

        if transition.to is Phase.COMMITTED:
            transition.entries(self._loaders, self.slot)
            return self.record(change)
        if not self.record(change):
            return False
        transition.entries(self._loaders, self.slot)
        return True

    def record(self, change: Callable[[UpdaterState], UpdaterState]) -> bool:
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

    @property
    def is_armed(self) -> bool:
        """Return whether the staged version has a boot entry."""
        return not self._loaders.staged(slot.other(self.slot)).exists()

    def disarm(self) -> None:
        """Remove the boot entry of a staged update. An owner's rollback keeps its entry."""
        candidate = self._store.load().candidate
        if candidate is not None and candidate.kind == "update":
            self.advance(Trigger.DISARM)

    def settle(self) -> Phase:
        """Complete a transition that an earlier boot began; return the phase before that.

        The updater does this too: it may run before the health check, and must not install a
        version again that has just been rolled back.
        """
        phase = self.phase
        if phase is Phase.ROLLED_BACK:
            self.conclude(None)
        else:
            self.advance(Trigger.START)
        if phase is Phase.INTERRUPTED:
            self._report("preparing the other slot was interrupted and starts again")
        return phase

    def conclude(self, judged: Judgement | None) -> None:
        """End the trial of a version that was rolled back. Without a judgement, it is bad."""
        from proa.machine.update import boot_log  # rarely needed

        state = self._store.load()
        candidate = state.candidate
        if candidate is None:
            return
        record = boot_log.BootLog(log="", cause="")
        if not candidate.left_in:
            record = boot_log.read(self._system, candidate.time, state.last_lines)
        self.advance(Trigger.VERDICT, record.cause, record.log, judged=judged)
        reason = failure_reason(candidate, record.cause, judged)
        self._report(f"{candidate.version} was rolled back to {self.version}: {reason}")


def expect_reboot(system: System) -> None:
    """Start the unit that prepares a trial when the owner reboots."""
    # The unit comes after all services only for the shutdown.
    mode = "--job-mode=ignore-dependencies"
    system.run(["systemctl", "start", mode, "proa-staged.service"], 60)
