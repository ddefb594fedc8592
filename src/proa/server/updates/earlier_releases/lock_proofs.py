"""Decide whether an unsigned FleetLock request comes from the enrolled machine that it names.

Release 0.2.0 signs its reports, but not its lock requests. So the server grants a request only if
the machine's signed reports support it.

If they do not, the server refuses with a *challenge*. The real machine sends a signed report
whenever its reboot waits for a new reason. If it has staged a version, that report quotes the
challenge. Its next request, ten seconds later, then succeeds. The texts below are therefore part of
the protocol.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from sqlalchemy import Connection

from proa.server.model import Health, Machine, Stage, Trust, WaitKind, stamp
from proa.server.store import reboots
from proa.server.store.reboots import LockProof
from proa.wire.omaha import AppRequest

TAKE = "confirming that this machine wants to reboot"
FREE = "confirming that this machine returns its lock"
QUEUED = "may reboot now; the limit is"
"""Part of the refusal that a machine gets, and then quotes, while it is another one's turn."""
UNUSED = timedelta(minutes=30)
"""A lock from an unsigned request ends if its machine still reports the same boot after this."""

_ANSWER_WITHIN = timedelta(seconds=30)
# Between two requests, a machine may run the owner's programs.
_CONFIRMATION_LIFETIME = timedelta(minutes=15)


def boot_of(machine: Machine) -> str:
    """Return a text that changes when a machine reboots, also quietly."""
    return f"{machine.boot_id} {machine.version}"


def wants_to_reboot(machine: Machine, proof: LockProof, now: datetime) -> bool:
    """Return whether a machine's signed reports support a request for the lock."""
    if _is_confirmed(proof, TAKE, now):
        return True
    if not machine.next_version:
        return False
    is_first = proof.boot != boot_of(machine)
    return QUEUED in machine.waits_for or (is_first and not machine.waits_for)


def has_finished(machine: Machine, proof: LockProof, now: datetime) -> bool:
    """Return whether a machine's signed reports support a request to free its lock."""
    has_rebooted = proof.boot != boot_of(machine)
    if has_rebooted and machine.awaits_verdict:
        return False
    is_unhealthy = machine.health == Health.UNHEALTHY or machine.stage is Stage.UNHEALTHY
    return (has_rebooted and not is_unhealthy) or _is_confirmed(proof, FREE, now)


def is_unused(machine: Machine, proof: LockProof, since: str) -> bool:
    """Return whether a machine has shown that it does not reboot with the lock in its name."""
    is_late = machine.last_seen >= stamp(datetime.fromisoformat(since) + UNUSED)
    return is_late and proof.boot == boot_of(machine) and not proof.signed


def confirm(db: Connection, machine: Machine, app: AppRequest, now: datetime) -> None:
    """Record it if a genuine report answers a challenge. Update checks never do."""
    if app.update_check or app.events or machine.signs_lock or machine.trust is not Trust.SIGNED:
        return
    proof = reboots.proof(db, machine.machine_id)
    if not proof.challenge or proof.challenged_at < stamp(now - _ANSWER_WITHIN):
        return
    can_quote = app.next_version and WaitKind.of(app.waits_for) is not WaitKind.CLOCK
    if proof.challenge in app.waits_for or not can_quote:
        reboots.save_proof(db, proof._replace(confirmed_at=stamp(now)))


def _is_confirmed(proof: LockProof, challenge: str, now: datetime) -> bool:
    return proof.challenge == challenge and proof.confirmed_at >= stamp(
        now - _CONFIRMATION_LIFETIME
    )
