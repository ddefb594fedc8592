"""Operations on reboot locks and limits. ``fleet_lock`` answers the machines."""

from __future__ import annotations

from dataclasses import dataclass

from proa.server.context import RequestContext
from proa.server.store import channels, reboots, settings
from proa.server.store.reboots import Reboot
from proa.server.updates import blocks
from proa.server.updates.fleet_lock import GROUP_NAME, LIMIT_SETTING, lock_group
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable


@dataclass(frozen=True)
class RebootLimit:
    """How many machines of a group may reboot at a time."""

    group: str
    limit: int


@dataclass(frozen=True)
class Resumed:
    """The group that earlier failures no longer block."""

    resumed: str


def list_reboots(context: RequestContext) -> list[Reboot]:
    """List the machines that hold a reboot lock, the oldest lock first."""
    with context.store.read() as db:
        return reboots.listed(db)


def set_limit(context: RequestContext, group: str, limit: int) -> RebootLimit:
    """Set how many machines of a group may reboot at a time."""
    if not GROUP_NAME.fullmatch(lock_group(group)):
        hint = "Use up to 64 letters, digits, dots, dashes and underscores."
        raise UserError(f"{group!r} is not a valid group name", hint=hint, kind=ErrorKind.USAGE)
    if limit < 0:
        raise UserError("the limit cannot be negative", kind=ErrorKind.USAGE)
    with context.store.write() as db:
        settings.save(db, LIMIT_SETTING + lock_group(group), limit)
        context.log(db, "group", group, f"{limit} machines may reboot at a time")
    return RebootLimit(group, limit)


def unlock(context: RequestContext, machine: str) -> list[Reboot]:
    """Continue without a machine that does not return from its reboot."""
    with context.store.write() as db:
        locks = [lock for lock in reboots.listed(db) if machine in (lock.id, lock.name)]
        for lock in locks:
            reboots.remove(db, lock.group, lock.id)
            context.log(db, "machine", lock.id, "no longer keeps others from rebooting")
    if not locks:
        hint = "`proa reboots` lists them. After a failed update, run `proa reboots resume GROUP`."
        raise UserError(
            f"{printable(machine)} is not rebooting", hint=hint, kind=ErrorKind.NOT_FOUND
        )
    return locks


def resume(context: RequestContext, group: str) -> Resumed:
    """Let a group start versions that have failed in it."""
    with context.store.write() as db:
        if group not in channels.followed(db):
            message = f"there is no group {printable(group)}"
            hint = "`proa group list` lists them."
            raise UserError(message, hint=hint, kind=ErrorKind.NOT_FOUND)
        blocks.resume(db, group)
        context.log(db, "group", group, "may start failed versions again")
    return Resumed(group)
