"""Operations that change machines. Each changes all the machines that it names, or none."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from sqlalchemy import Connection

from proa.server.fleet import inventory
from proa.server.fleet.context import STATE_EXIT, USAGE_EXIT, Fleet, find_machine, published
from proa.server.fleet.inventory import ListedMachine
from proa.server.fleet.words import count
from proa.server.model import Machine, Trust
from proa.server.store import machines as stored
from proa.wire import omaha
from proa.wire.errors import UserError
from proa.wire.text import printable

_LABEL = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,62}")
_MAX_VALUE = 200
_MAX_NAMES = 1000


@dataclass(frozen=True)
class Removed:
    """A machine that the server has forgotten."""

    id: str
    alias: str


@dataclass(frozen=True)
class Approved:
    """How many machines, or new keys of approved machines, are trusted now."""

    approved: int


def remove_machines(fleet: Fleet, machines: Sequence[str]) -> list[Removed]:
    """Forget machines and their failures. Each is named by its alias or its ID."""
    with fleet.store.write() as db:
        found = _find(db, machines)
        for one in found:
            stored.remove(db, one)
            fleet.log(db, "machine", one.machine_id, f"{one.name} was removed")
    return [Removed(one.machine_id, one.alias) for one in found]


def approve_machines(fleet: Fleet, machines: Sequence[str]) -> list[ListedMachine]:
    """Let the reports of machines count. One that signs its reports must then always do so."""
    with fleet.store.write() as db:
        found = _find(db, machines)
        new = [m._replace(trust=Trust.SIGNED if m.public_key else Trust.UNSIGNED) for m in found]
        return _save(db, fleet, found, new, "approved")


def approve_all(fleet: Fleet, group: str = "") -> Approved:
    """Approve all machines that the server knows, or those of one group."""
    with fleet.store.write() as db:
        number = stored.approve(db, [group] if group else None)
        fleet.log(db, "group", group or "all", f"{count(number)} approved")
    return Approved(number)


def revoke_machines(fleet: Fleet, machines: Sequence[str]) -> list[ListedMachine]:
    """Forget the keys and approvals of machines. They can then enrol again."""
    with fleet.store.write() as db:
        found = _find(db, machines)
        untrusted = {"public_key": "", "rejected_at": ""}
        new = [one._replace(trust=Trust.PENDING, number=0, **untrusted) for one in found]  # type: ignore[arg-type]
        return _save(db, fleet, found, new, "no longer trusted")


def pin_machines(fleet: Fleet, machines: Sequence[str], version: str = "") -> list[ListedMachine]:
    """Keep machines at a version, by default the one that they run. Rollouts leave them out."""
    if version:
        published(fleet, version, "pin the machines")
    with fleet.store.write() as db:
        found = _find(db, machines)
        for one in found:
            if not version and one.waits_for == omaha.ON_TRIAL:
                message = printable(f"{one.name} is trying {one.version}, and may roll back")
                raise UserError(message, hint="Wait, or add --version.", code=STATE_EXIT)
        new = [one._replace(pin=version or one.version) for one in found]
        return _save(db, fleet, found, new, f"pinned to {version or 'its version'}")


def unpin_machines(fleet: Fleet, machines: Sequence[str]) -> list[ListedMachine]:
    """Let machines follow their channels again."""
    with fleet.store.write() as db:
        found = _find(db, machines)
        return _save(db, fleet, found, [one._replace(pin="") for one in found], "unpinned")


def label_machine(fleet: Fleet, machine: str, labels: dict[str, str | None]) -> ListedMachine:
    """Set labels of a machine. Those without a value are removed."""
    for name, value in labels.items():
        if not _LABEL.fullmatch(name):
            hint = "Use up to 63 letters, digits, dots, slashes, dashes and underscores."
            raise UserError(f"{name!r} is not a valid label", hint=hint, code=USAGE_EXIT)
        if value and (len(value) > _MAX_VALUE or not value.isprintable()):
            message = f"the value of {name} must be one line of at most {_MAX_VALUE} characters"
            raise UserError(message, code=USAGE_EXIT)
    with fleet.store.write() as db:
        found = find_machine(db, machine)
        for name, value in labels.items():
            stored.save_label(db, found.machine_id, name, value)
        changes = (f"{n}-" if value is None else f"{n}={value}" for n, value in labels.items())
        return _save(db, fleet, [found], [found], f"labelled {' '.join(changes)}")[0]


def _find(db: Connection, names: Sequence[str]) -> list[Machine]:
    if len(names) > _MAX_NAMES:
        raise UserError(f"name at most {count(_MAX_NAMES)} at once", code=USAGE_EXIT)
    return list(dict.fromkeys(find_machine(db, name) for name in names))


def _save(
    db: Connection, fleet: Fleet, before: Sequence[Machine], after: Sequence[Machine], text: str
) -> list[ListedMachine]:
    stored.save(db, zip(before, after, strict=True))
    for one in after:
        fleet.log(db, "machine", one.machine_id, text)
    return inventory.describe(db, fleet, after)
