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

from sqlalchemy import Connection

from proa.server.fleet import blocks, policy
from proa.server.fleet.context import UNKNOWN_EXIT, USAGE_EXIT, Fleet
from proa.server.model import stamp
from proa.server.store import channels, machines, reboots, settings
from proa.server.store.database import Store
from proa.server.store.reboots import Reboot
from proa.wire.errors import UserError
from proa.wire.text import printable

MAX_BYTES = 4096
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
class Limit:
    """How many machines of a group may reboot at a time."""

    group: str
    limit: int


@dataclass(frozen=True)
class Resumed:
    """The group that earlier failures no longer block."""

    resumed: str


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
    with store.write() as db:
        rebooting = reboots.listed(db, client.group)
        others = [one for one in rebooting if one.id != client.id]
        limit = int(settings.get(db, _LIMIT + client.group) or 1)
        if len(others) >= limit:
            names = ", ".join(f"{one.name} since {one.since}" for one in others[:3])
            message = f"{names or 'no machine'} may reboot now; the limit is {limit}"
            raise Refused(409, "failed_lock", message)
        if reason := _failure(db, client):
            raise Refused(409, "failed_lock", reason)
        if others == rebooting:
            reboots.add(db, client.group, client.id, stamp(now))


def _failure(db: Connection, client: Client) -> str:
    """Return why the group must not start the version that a machine has staged, or ""."""
    own = machines.get(db, [client.id]).get(client.id)
    if own is None or own.next_version in ("", own.pin) or client.forced:
        return ""
    channel = channels.followed(db).get(own.group_name)
    rollout = channels.current_rollouts(db).get(channel.name) if channel else None
    if rollout and rollout.version in (own.next_version, own.version):
        # A machine that signs checks for updates before it reboots, and unstages the version.
        return "" if own.public_key else policy.hold(own, rollout, manual=True)
    return blocks.reason(db, own.group_name, own.next_version, client.id)


def finish(store: Store, client: Client, now: datetime) -> None:
    """Let other machines reboot, because this one is healthy again."""
    with store.write() as db:
        reboots.remove(db, client.group, client.id)


def list_reboots(fleet: Fleet) -> list[Reboot]:
    """List the machines that reboot with the server's permission, the first one first."""
    with fleet.store.read() as db:
        return reboots.listed(db)


def set_limit(fleet: Fleet, group: str, limit: int) -> Limit:
    """Set how many machines of a group may reboot at a time."""
    if not _GROUP.fullmatch(group):
        hint = "Use up to 64 letters, digits, dots and dashes."
        raise UserError(f"{group!r} is not a valid group name", hint=hint, code=USAGE_EXIT)
    if limit < 0:
        raise UserError("the limit cannot be negative", code=USAGE_EXIT)
    with fleet.store.write() as db:
        settings.save(db, _LIMIT + group, limit)
        fleet.log(db, "group", group, f"{limit} machines may reboot at a time")
    return Limit(group, limit)


def unlock(fleet: Fleet, machine: str) -> list[Reboot]:
    """Continue without a machine that does not return from its reboot."""
    with fleet.store.write() as db:
        found = [one for one in reboots.listed(db) if machine in (one.id, one.name)]
        for one in found:
            reboots.remove(db, one.group, one.id)
            fleet.log(db, "machine", one.id, "no longer keeps others from rebooting")
    if not found:
        hint = "`proa reboots` lists them. After a failed update, run `proa reboots resume GROUP`."
        raise UserError(f"{printable(machine)} is not rebooting", hint=hint, code=UNKNOWN_EXIT)
    return found


def resume(fleet: Fleet, group: str) -> Resumed:
    """Let a group start versions that have failed in it."""
    with fleet.store.write() as db:
        if group not in channels.followed(db):
            message, hint = f"there is no group {printable(group)}", "`proa group list` lists them."
            raise UserError(message, hint=hint, code=UNKNOWN_EXIT)
        blocks.resume(db, group)
        fleet.log(db, "group", group, "may start failed versions again")
    return Resumed(group)
