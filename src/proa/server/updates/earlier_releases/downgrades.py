"""Handle enrolled machines that downgrade to a release that cannot sign its reports.

Such a machine counts as approved but unsigned. The server remembers its key in ``enrolled_key``,
and only that key can make it signed again.
"""

from __future__ import annotations

from datetime import datetime

from sqlalchemy import Connection

from proa.server.model import Machine, Trust
from proa.server.repository.catalogue import Catalogue
from proa.server.store import activity
from proa.server.updates import waves
from proa.wire.report import Signed


def was_announced(machine: Machine, version: str, catalogue: Catalogue) -> bool:
    """Return whether a machine has said in a signed report that it downgrades to such a version."""
    goes_back = version == machine.next_version and waves.is_older(version, machine.version)
    release = catalogue.releases.get(version)
    return goes_back and release is not None and release.cannot_sign


def is_downgraded(machine: Machine, signed: Signed | None) -> bool:
    """Return whether an authentic request is from an enrolled machine that was downgraded."""
    if machine.trust is Trust.SIGNED:
        return signed is None
    return bool(machine.enrolled_key)


def after_request(
    db: Connection, machine: Machine, signed: Signed | None, now: datetime
) -> Machine:
    """Return a downgraded machine with the trust that follows from its request."""
    if machine.trust is Trust.SIGNED:
        _log(db, machine, "has gone back to a release that does not sign its reports", now)
        machine = machine._replace(trust=Trust.UNSIGNED, enrolled_key=machine.public_key)
    if signed is None or signed.key != machine.enrolled_key:
        return machine._replace(public_key="")
    machine = machine._replace(number=signed.number)
    if machine.is_on_trial:  # it may roll back again
        return machine._replace(public_key="")
    _log(db, machine, "signs its reports again", now)
    return machine._replace(trust=Trust.SIGNED, public_key=signed.key, enrolled_key="")


def _log(db: Connection, machine: Machine, text: str, now: datetime) -> None:
    activity.add_reports(db, [(machine.machine_id, text)], now)
