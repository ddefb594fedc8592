"""Just before a reboot, give the staged version a boot entry, or unstage it."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
from collections.abc import Callable, Sequence

from proa.machine.boot import Loaders
from proa.machine.health import observe
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import UNCONFINED, Completed, System, running
from proa.machine.system.progress import Report
from proa.machine.update import BEFORE_REBOOT, plan, probe, progress, settings
from proa.machine.update.arguments import Arguments
from proa.machine.update.offer import Offer
from proa.machine.update.server import Postponed, Server
from proa.machine.update.state import BlockedVersion, Candidate, InconclusiveVersion, Store
from proa.machine.update.trial import Phase, Trial, Trigger
from proa.wire import findings
from proa.wire.event import Event
from proa.wire.findings import Cause, Condition, Finding, Kind, State
from proa.wire.omaha import EventResult, EventType

AskCluster = Callable[[str], str | None]
"""Returns why the group must not start a version, or "", or None if no cluster answers."""


def arm(system: System, condition: Condition, *, reachable: bool) -> None:
    """Record the condition of this machine, and give the staged version a boot entry.

    ``reachable`` is whether the update server has just answered.
    """
    store = Store(system)
    before: Condition = {**condition, **_updater(system, lambda: reachable)}
    state = store.load()
    if state.candidate and (inconclusive := state.inconclusive.get(state.candidate.version)):
        before = for_another_attempt(before, inconclusive)
    if state.candidate and _is_damaged(system, state.candidate):
        Trial(system).advance(Trigger.CANCEL)
        raise MachineError(
            Code.SLOT_FAILED, "the staged boot image is damaged; the next check replaces it"
        )
    store.reserve()
    store.update(before=findings.dump(before), after="")
    if not Trial(system).advance(Trigger.ARM):
        raise MachineError(Code.NO_ROOM, f"cannot write {store.path}")


def for_another_attempt(now: Condition, inconclusive: InconclusiveVersion) -> Condition:
    """Return the record for a version whose last attempt was inconclusive.

    What that attempt may have broken does not count as already broken. What the owner has stopped
    or removed since need not work, and neither do the ports of a program that changes them.
    """
    record = dict(now)
    for part in inconclusive.parts:
        current = now.get(part)
        if current is None or current.stopped_by_owner:
            continue
        if current.is_down or current.cause is Cause.NOT_STARTED:
            record[part] = dataclasses.replace(
                current, state=State.HEALTHY, cause=Cause.NONE, detail=""
            )
    if any(Kind.of(part).is_port for part in inconclusive.parts):
        return {part: current for part, current in record.items() if not Kind.of(part).is_port}
    return record


def arm_arguments(system: System, condition: Condition, report: Report) -> None:
    """Record the condition of this machine, and give new kernel arguments a boot entry."""
    server = Server(system, settings.read(system), running(system), probe.TIMEOUTS)
    updater = _updater(system, lambda: server.report(Store(system)) is not None)
    Arguments(system, report).arm({**condition, **updater})


def record_plain_reboot(system: System, condition: Condition) -> None:
    """Record what runs before a reboot without a trial, so that it is started again."""
    with contextlib.suppress(OSError):  # a full disk must not prevent the reboot
        system.files.replace(system.path(BEFORE_REBOOT), findings.dump(condition).encode(), 0o600)


def _updater(system: System, is_reachable: Callable[[], bool]) -> Condition:
    """Return the parts of the updater that a trial checks."""
    masked = system.run(["systemctl", "is-enabled", probe.UNIT], 60).output.startswith("masked")
    if settings.read(system).server == settings.DISABLED or masked:
        return {}
    prerequisites = probe.prerequisites(system)
    working = {part: finding for part, finding in prerequisites.items() if finding.is_up}
    down = probe.finding(State.UNREACHABLE, "the update server does not answer")
    return {**working, probe.PART: Finding(State.HEALTHY) if is_reachable() else down}


def blocked(offer: Offer | None, ask_cluster: AskCluster) -> str:
    """Return why the group must not start the offer, or "". The cluster's answer wins."""
    if offer is None:
        return ""
    reason = ask_cluster(str(offer.version))
    return offer.blocked if reason is None else reason


def review(system: System, offered: str, block: str, report: Report) -> bool:
    """Unstage a version that this machine would not stage now; return whether it did.

    ``block`` is why the group must not start the version that is ``offered``. The caller holds the
    updater's lock.
    """
    store = Store(system)
    trial = Trial(system, report)
    staged = store.load().candidate if trial.phase is Phase.STAGED else None
    reason = plan.why_unstage(staged, offered, block) if staged else ""
    if staged and not reason and _is_damaged(system, staged):
        reason = "its boot image is damaged"
    if staged and reason:
        trial.advance(Trigger.CANCEL)
        report(f"{staged.version} is no longer staged: {reason}")
        event = Event(EventType.UPDATE_COMPLETE, EventResult.CANCELLED, reason=reason)
        store.change(lambda state: state.with_events(event))
    is_still_staged = staged is not None and not reason
    store.update(blocked=BlockedVersion(offered, block) if block and not is_still_staged else None)
    return bool(reason)


def _is_damaged(system: System, staged: Candidate) -> bool:
    """Return whether a power cut has damaged the boot image: the ESP has no journal."""
    path = Loaders(system).staged(staged.slot)
    if not (staged.image_sha256 and path.exists()):
        return False
    with path.open("rb") as image:
        return hashlib.file_digest(image, "sha256").hexdigest() != staged.image_sha256


def at_reboot(system: System, ask_cluster: AskCluster, report: Report) -> None:
    """Prepare the trial that the owner's reboot begins. No service has stopped yet."""
    system = without_units(system)
    store = Store(system)
    trial = Trial(system, report)
    candidate = store.load().candidate
    if system.identity_is_held:
        return
    if candidate is None:
        arguments = Arguments(system)
        if arguments.are_due and not arguments.are_armed:
            arm_arguments(system, observe.condition(system), report)
    elif candidate.passed_in == system.boot_id:
        store.update(before=findings.dump(observe.condition(system)))
    elif trial.phase is Phase.STAGED and not (trial.is_armed and store.load().before):
        server = Server(system, settings.read(system), running(system), probe.TIMEOUTS)
        with progress.lock(system, seconds=30):
            try:
                offer = server.check(store)
                reachable = True
                offered = str(offer.version) if offer else ""
                block = blocked(offer, ask_cluster)
            except MachineError as error:
                offered = candidate.version
                reachable = isinstance(error, Postponed)
                block = ask_cluster(offered) or ""
            if review(system, offered, block, report):
                server.deliver(store)
            else:
                arm(system, observe.condition(system), reachable=reachable)
                report(f"{candidate.version} starts with this reboot")


def without_units(system: System) -> System:
    """Return a system that runs all programs directly: no unit starts during a shutdown."""

    def run(command: Sequence[str], seconds: float) -> Completed:
        in_unit = tuple(command[: len(UNCONFINED)]) == UNCONFINED
        return system.run(command[command.index("--") + 1 :] if in_unit else command, seconds)

    return dataclasses.replace(system, run=run)
