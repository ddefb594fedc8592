"""The FleetLock protocol, which lets a limited number of machines of each group reboot at a time.

Fedora CoreOS uses it, too. A machine takes a lock before it reboots, and frees it when it is
healthy again. No timeout frees the lock of a machine that does not return.

The protocol has no authentication. So approved machines never wait for other clients. A request for
an enrolled machine needs its signature, or the support of its reports (``lock_proofs``).
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from sqlalchemy import Connection

from proa.server.model import Machine, Trust, stamp
from proa.server.store import channels, machines, reboots, settings
from proa.server.store.database import Store
from proa.server.store.reboots import LockProof, Reboot
from proa.server.updates import blocks, policy
from proa.server.updates.earlier_releases import lock_proofs, unsigned
from proa.wire import report
from proa.wire.report import Signed
from proa.wire.text import printable

MAX_BYTES = 4096
TAKE = "pre-reboot"
FREE = "steady-state"
MAX_IN_UNKNOWN_GROUPS = 100
"""The most locks that all groups together may hold, if the owner has not defined them."""
_HEADER = "fleet-lock-protocol"
GROUP_NAME = re.compile(r"[a-zA-Z0-9.-]{1,64}")
_UNVERIFIED = " (unverified)"
_SHOWN_ID = 8
_LOST_KEY = "if it has lost its key, run `proa machines revoke`"
LIMIT_SETTING = "reboots/"
"""The prefix of the settings with the limits of groups. The default is 1."""


class LockRefused(Exception):
    """A request was refused. ``kind`` is the protocol's word for the reason."""

    def __init__(
        self, status: int, kind: str, message: str, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.status = status
        self.kind = kind
        self.headers = headers


@dataclass(frozen=True)
class LockClient:
    """The sender of a request."""

    id: str
    """The machine ID that the request claims."""
    group: str
    forced: bool = False
    """Whether its owner has forced an update to a version that has failed."""
    signed: Signed | None = None
    """The request's verified signature, if it has one."""


def parse(headers: Mapping[str, str], body: bytes, action: str = TAKE) -> LockClient:
    """Return who sends a request, or raise :class:`LockRefused`."""
    if headers.get(_HEADER) != "true":
        raise LockRefused(400, "invalid_client_identity", f"the header {_HEADER} is not true")
    try:
        client = json.loads(body)["client_params"]
        identity = client["id"]
        group = client["group"]
    except (ValueError, KeyError, TypeError, RecursionError):
        identity = None
        group = None
    if not (isinstance(identity, str) and identity and isinstance(group, str)):
        raise LockRefused(400, "invalid_client_identity", "the request has no client ID and group")
    if not GROUP_NAME.fullmatch(group):
        raise LockRefused(400, "unknown_group", f"unknown group {printable(group)!r}")
    forced = headers.get("proa-forced") == "true"
    header = headers.get(report.HEADER.lower())
    try:
        signed = (
            report.verify(header, report.lock_request(action, forced, body)) if header else None
        )
    except report.ForgedError as error:
        raise LockRefused(403, "invalid_client_identity", str(error)) from None
    return LockClient(id=printable(identity)[:200], group=group, forced=forced, signed=signed)


def start(store: Store, client: LockClient, now: datetime) -> None:
    """Let a machine reboot, or raise :class:`LockRefused`. It may ask more than once."""
    # A refusal is raised afterwards, so that the request's number or a challenge is stored.
    with store.write() as db:
        refusal = _start(db, client, now)
    if refusal:
        raise LockRefused(409, "failed_lock", refusal)


def _start(db: Connection, client: LockClient, now: datetime) -> str:
    """Give the lock to a client, or return why not."""
    machine = machines.get(db, [client.id]).get(client.id)
    enrolled = machine if machine and machine.trust is Trust.SIGNED else None
    is_signed = enrolled is not None and _use_signature(db, enrolled, client)
    rebooting = _without_unused(db, reboots.listed(db, client.group))
    if enrolled and not is_signed and not _holds_lock(client, rebooting):
        if enrolled.missing:
            # It may have lost its key, and must still be able to finish its updates.
            return _blocking_failure(db, client) or _start_unverified(db, client, rebooting, now)
        if enrolled.signs_lock:
            return f"this request lacks the machine's signature; {_LOST_KEY}"
        if client.group != lock_group(enrolled.group_name):
            return "this machine has reported another group; its next update check corrects that"
    is_approved = machine is not None and machine.trust is not Trust.PENDING
    if refusal := _wait_reason(db, client, rebooting, is_approved=is_approved) or _blocking_failure(
        db, client
    ):
        return refusal
    if _holds_lock(client, rebooting):
        return ""
    if enrolled:
        proof = reboots.proof(db, client.id)
        if not (is_signed or lock_proofs.wants_to_reboot(enrolled, proof, now)):
            return _challenge(db, proof, lock_proofs.TAKE, now)
        boot = lock_proofs.boot_of(enrolled)
        reboots.save_proof(db, LockProof(client.id, boot=boot, signed=int(is_signed)))
    elif refusal := _lack_of_room(db, client.group):
        return refusal
    reboots.add(db, client.group, client.id, stamp(now))
    return ""


def _start_unverified(
    db: Connection, client: LockClient, rebooting: Sequence[Reboot], now: datetime
) -> str:
    """Give a separate lock to a client that cannot prove the enrolled ID that it claims."""
    client = replace(client, id=client.id + _UNVERIFIED)
    if refusal := _wait_reason(db, client, rebooting, is_approved=False):
        return refusal
    if _holds_lock(client, rebooting):
        return ""
    if refusal := _lack_of_room(db, client.group):
        return refusal
    reboots.add(db, client.group, client.id, stamp(now))
    return ""


def _use_signature(db: Connection, machine: Machine, client: LockClient) -> bool:
    """Return whether an enrolled machine has signed a request. Each number is valid once."""
    signed = client.signed
    if signed is None or signed.key != machine.public_key:
        return False
    if signed.number <= machine.number:
        last = {report.LAST_NUMBER: str(machine.number)}
        raise LockRefused(409, "failed_lock", "this request was sent before", last)
    machines.save(db, [(machine, machine._replace(number=signed.number))])
    return True


def _without_unused(db: Connection, rebooting: Sequence[Reboot]) -> list[Reboot]:
    """End the locks that somebody else seems to have taken in the name of enrolled machines."""
    holders = machines.get(db, [lock.id for lock in rebooting if lock.approved])
    kept = []
    for lock in rebooting:
        holder = holders.get(lock.id)
        if holder and lock_proofs.is_unused(holder, reboots.proof(db, lock.id), lock.since):
            reboots.remove(db, lock.group, lock.id)
        else:
            kept.append(lock)
    return kept


def _wait_reason(
    db: Connection, client: LockClient, rebooting: Sequence[Reboot], *, is_approved: bool
) -> str:
    """Return why a client must wait for other reboots, or "" if it need not."""
    others = [lock for lock in rebooting if lock.id != client.id]
    if is_approved:
        others = [lock for lock in others if lock.approved]
    limit = int(settings.get(db, LIMIT_SETTING + client.group) or 1)
    if len(others) < limit:
        return ""
    names = ", ".join(f"{_public_name(lock)} since {lock.since}" for lock in others[:3])
    return f"{names or 'no machine'} {lock_proofs.QUEUED} {limit}"


def _public_name(lock: Reboot) -> str:
    """Return the name of a lock's holder. With the whole ID, anybody could speak for it."""
    return lock.name[:_SHOWN_ID] if lock.approved and lock.name == lock.id else lock.name


def _challenge(db: Connection, proof: LockProof, challenge: str, now: datetime) -> str:
    """Return a refusal that makes the real machine send a signed report."""
    new = proof._replace(challenge=challenge, challenged_at=stamp(now), confirmed_at="")
    reboots.save_proof(db, new)
    # The time makes each refusal a new reason, so that a report that was lost is sent again.
    return f"{challenge} ({stamp(now)})"


def _lack_of_room(db: Connection, group: str) -> str:
    """Return a refusal if the group is unknown, and unknown groups hold too many locks."""
    lock_groups = {lock_group(name) for name in channels.followed(db)}
    if group in lock_groups or settings.get(db, LIMIT_SETTING + group):
        return ""
    if sum(lock.group not in lock_groups for lock in reboots.listed(db)) < MAX_IN_UNKNOWN_GROUPS:
        return ""
    return f"too many machines of unknown groups reboot; run `proa reboots limit {group} 1`"


def lock_group(name: str) -> str:
    """Return the name of a group as machines send it. The protocol allows no underscores."""
    return name.replace("_", "-")


def _blocking_failure(db: Connection, client: LockClient) -> str:
    """Return why the group must not start the version that a machine has staged, or ""."""
    machine = machines.get(db, [client.id]).get(client.id)
    if machine is None or machine.next_version in ("", machine.pin) or client.forced:
        return ""
    channel = channels.followed(db).get(machine.group_name)
    rollout = channels.current_rollouts(db).get(channel.name) if channel else None
    if rollout and rollout.version in (machine.next_version, machine.version):
        if not unsigned.cannot_unstage(machine):
            return ""  # it checks for updates before it reboots, so the rollout decides then
        held = policy.hold(machine, rollout, manual=True)
        return held.explanation if held else ""
    return blocks.reason(db, machine.group_name, machine.next_version, client.id)


def finish(store: Store, client: LockClient, now: datetime) -> None:
    """Free a machine's lock, or raise :class:`LockRefused`."""
    with store.write() as db:
        refusal = _finish(db, client, now)
    if refusal:
        raise LockRefused(409, "failed_lock", refusal)


def _finish(db: Connection, client: LockClient, now: datetime) -> str:
    """Free the lock of a client, or return why not."""
    machine = machines.get(db, [client.id]).get(client.id)
    reboots.remove(db, client.group, client.id + _UNVERIFIED)
    if machine and machine.trust is Trust.SIGNED:
        is_signed = _use_signature(db, machine, client)
        if not _holds_lock(client, reboots.listed(db, client.group)):
            return ""
        proof = reboots.proof(db, client.id)
        if not is_signed and machine.signs_lock:
            return f"this request lacks the machine's signature; {_LOST_KEY}"
        if not (is_signed or lock_proofs.has_finished(machine, proof, now)):
            return _challenge(db, proof, lock_proofs.FREE, now)
        reboots.save_proof(db, LockProof(client.id, boot=proof.boot))
    reboots.remove(db, client.group, client.id)
    return ""


def _holds_lock(client: LockClient, locks: Sequence[Reboot]) -> bool:
    return any(lock.id == client.id for lock in locks)
