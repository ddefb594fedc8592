"""Decide whether a request is from the machine that it names, and enrol machines."""

from __future__ import annotations

import hmac
from dataclasses import replace
from datetime import datetime

from sqlalchemy import Connection

from proa.server.accounts.tokens import Scope, enrolment_refusal
from proa.server.cluster import authority
from proa.server.model import Machine, Trust
from proa.server.repository.catalogue import Catalogue
from proa.server.store import activity, clusters, tokens
from proa.server.store.tokens import Token
from proa.server.updates.earlier_releases import downgrades
from proa.wire import report
from proa.wire.report import Signed


class Replayed(Exception):
    """A request is not newer than the last one from its machine, whose number is ``last``."""

    def __init__(self, last: int) -> None:
        super().__init__("this request was sent before, or is older than the last one")
        self.last = last


def is_authentic(
    machine: Machine, signed: Signed | None, version: str, catalogue: Catalogue
) -> bool:
    """Return whether a request may change a machine's record, or raise :class:`Replayed`.

    ``version`` is the running version according to the request.
    """
    if signed and signed.key in (machine.public_key, machine.enrolled_key):
        if signed.number <= machine.number:
            raise Replayed(machine.number)
        return True
    if machine.trust is not Trust.SIGNED:
        return True
    return signed is None and downgrades.was_announced(machine, version, catalogue)


def enrol(db: Connection, machine: Machine, signed: Signed | None, now: datetime) -> Machine:
    """Record the key of a genuine request, and enrol the machine if it proves that it may.

    The proof is an enrolment token, or the key with which the machine has joined a cluster.
    """
    if signed and machine.trust is Trust.SIGNED:
        return machine._replace(number=signed.number, enrolment_problem="")
    if downgrades.is_downgraded(machine, signed):
        return downgrades.after_request(db, machine, signed, now)
    # A machine on trial is not enrolled yet: it might roll back to a release that cannot sign.
    if signed is None or machine.is_on_trial:
        return machine._replace(public_key="", number=0) if machine.public_key else machine
    machine = machine._replace(public_key=signed.key, number=signed.number)
    how = _by_cluster(db, machine, signed)
    if not how:
        token = _proven_token(db, machine, signed)
        if token is None:
            return machine
        if refusal := enrolment_refusal(token, now):
            return _refused(db, machine, refusal, now)
        if token.uses_left is not None:
            tokens.save(db, replace(token, uses_left=token.uses_left - 1))
        how = f"with token {token.name}"
    machine = machine._replace(enrolment_problem="")
    _log(db, machine, f"enrolled {how}", now)
    return machine._replace(revoked=0, trust=Trust.SIGNED)


def approved(machine: Machine) -> Machine:
    """Return a machine after the owner has approved it. If it has a key, it must sign."""
    if not machine.public_key:
        return machine._replace(trust=Trust.UNSIGNED, revoked=0)
    return machine._replace(trust=Trust.SIGNED, revoked=0, enrolled_key="")


def revoked(machine: Machine) -> Machine:
    """Return a machine without its key and its approval."""
    return machine._replace(
        trust=Trust.PENDING, revoked=1, public_key="", enrolled_key="", number=0, rejected_at=""
    )


def _log(db: Connection, machine: Machine, text: str, now: datetime) -> None:
    activity.add_reports(db, [(machine.machine_id, text)], now)


def _by_cluster(db: Connection, machine: Machine, signed: Signed) -> str:
    """Return how a machine has proved that it belongs to a cluster, as a phrase, or ""."""
    if not signed.cluster:
        return ""
    claim = report.claim(machine.machine_id, signed.key)
    for cluster, key in clusters.keys_of(db, machine.machine_id):
        if authority.is_signed(key, signed.cluster, claim):
            return f"as a part of cluster {cluster}"
    return ""


def _proven_token(db: Connection, machine: Machine, signed: Signed) -> Token | None:
    """Return the enrolment token whose secret a machine has proved to know, valid or not."""
    token = tokens.get(db, signed.token.partition(".")[0]) if signed.token else None
    if token is None or token.scope != Scope.ENROL:
        return None
    proof = report.token_proof(f"{token.id}.{token.secret}", machine.machine_id, signed.key)
    return token if hmac.compare_digest(proof, signed.token) else None


def _refused(db: Connection, machine: Machine, refusal: str, now: datetime) -> Machine:
    if refusal != machine.enrolment_problem:
        _log(db, machine, f"cannot enrol: {refusal}", now)
    return machine._replace(enrolment_problem=refusal)
