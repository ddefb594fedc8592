"""Let a limited number of machines of each group reboot at a time, with the FleetLock protocol.

Fedora CoreOS uses it, too. A machine asks before it reboots, and reports when it is healthy again.
Until then, it counts as rebooting, also if it never returns.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from proa.server import blocks
from proa.server.store import OUR_APP, Store, stamp
from proa.wire.errors import UserError
from proa.wire.text import printable

MAX_BYTES = 4096
UNKNOWN_EXIT = 7
_HEADER = "fleet-lock-protocol"
_GROUP = re.compile(r"[a-zA-Z0-9.-]{1,64}")
_LIMIT = "reboots/"
"""The prefix of the settings with the limits of groups. The default is 1."""


class Refused(Exception):
    """A request was refused. ``kind`` is the protocol's word for the reason."""

    def __init__(self, status: int, kind: str, message: str) -> None:
        super().__init__(message)
        self.status, self.kind = status, kind


@dataclass(frozen=True)
class Client:
    """The machine that sends a request. Its owner may have ``forced`` a version that has failed."""

    id: str
    group: str
    forced: bool = False


@dataclass(frozen=True)
class Reboot:
    """A machine that reboots. ``name`` is its alias, or its ID if it has none."""

    group: str
    id: str
    name: str
    since: str


def parse(headers: Mapping[str, str], body: bytes) -> Client:
    """Return who sends a request, or raise :class:`Refused`."""
    if headers.get(_HEADER) != "true":
        raise Refused(400, "invalid_client_identity", f"the header {_HEADER} is not true")
    try:
        client = json.loads(body)["client_params"]
        identity, group = client["id"], client["group"]
    except (ValueError, KeyError, TypeError, RecursionError):
        identity = group = None
    if not (isinstance(identity, str) and identity and isinstance(group, str)):
        raise Refused(400, "invalid_client_identity", "the request has no client ID and group")
    if not _GROUP.fullmatch(group):
        raise Refused(400, "unknown_group", f"unknown group {printable(group)!r}")
    return Client(printable(identity)[:200], group, headers.get("proa-forced") == "true")


def start(store: Store, client: Client, now: datetime) -> None:
    """Let a machine reboot, or raise :class:`Refused`. It may ask more than once."""
    with store.transaction():
        others = [one for one in listed(store, client.group) if one.id != client.id]
        if len(others) >= limit(store, client.group):
            names = ", ".join(f"{one.name} since {one.since}" for one in others[:3])
            message = (
                f"{names or 'no machine'} may reboot now; the limit is {limit(store, client.group)}"
            )
            raise Refused(409, "failed_lock", message)
        if reason := _failure(store, client):
            raise Refused(409, "failed_lock", reason)
        store.run(
            "INSERT INTO reboot VALUES (?, ?, ?) ON CONFLICT DO NOTHING",
            *(client.group, client.id, stamp(now)),
        )


def _failure(store: Store, client: Client) -> str:
    """Return why the group must not start the version that a machine has staged, or ""."""
    own = store.machine(OUR_APP, client.id)
    if own is None or not own.next_version or client.forced:
        return ""
    return blocks.reason(store, own.group_name, own.next_version, client.id)


def finish(store: Store, client: Client, now: datetime) -> None:
    """Let other machines reboot, because this one is healthy again."""
    store.run("DELETE FROM reboot WHERE group_name = ? AND machine_id = ?", client.group, client.id)


def limit(store: Store, group: str) -> int:
    """Return how many machines of a group may reboot at a time."""
    return int(store.setting(_LIMIT + group) or 1)


def set_limit(store: Store, group: str, number: int) -> None:
    """Set how many machines of a group may reboot at a time."""
    if not _GROUP.fullmatch(group):
        hint = "Use up to 64 letters, digits, dots and dashes."
        raise UserError(f"{group!r} is not a valid group name", hint=hint, code=2)
    store.save_setting(_LIMIT + group, str(number))


def listed(store: Store, group: str = "") -> list[Reboot]:
    """Return the machines that reboot, the first one first."""
    rows = store.rows(
        "SELECT r.group_name, r.machine_id, coalesce(max(m.alias), '') AS alias, r.since "
        "FROM reboot r LEFT JOIN machine m ON m.machine_id = r.machine_id "
        "WHERE ?1 IN ('', r.group_name) GROUP BY r.group_name, r.machine_id ORDER BY r.since",
        group,
    )
    return [Reboot(name, one, alias or one, since) for name, one, alias, since in rows]


def unlock(store: Store, machine: str) -> list[Reboot]:
    """Continue without a machine, which is named by its ID or alias. Returns its entries."""
    found = [one for one in listed(store) if machine in (one.id, one.name)]
    if not found:
        hint = "`proa reboots` lists them. After a failed update, run `proa reboots resume GROUP`."
        raise UserError(f"{machine} is not rebooting", hint=hint, code=UNKNOWN_EXIT)
    for one in found:
        store.run("DELETE FROM reboot WHERE group_name = ? AND machine_id = ?", one.group, one.id)
    return found
