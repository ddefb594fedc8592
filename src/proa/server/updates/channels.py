"""Operations on channels and groups."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from sqlalchemy import Connection

from proa.server.context import RequestContext, check_name, published
from proa.server.model import Channel, Group, RolloutState
from proa.server.store import channels, machines
from proa.server.updates import lifecycle, risks, rollouts
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable


@dataclass(frozen=True)
class ListedChannel:
    """A channel and its current rollout."""

    name: str
    version: str | None
    """The version that all its machines get."""
    allow_downgrade: bool
    withdrawn: bool
    """Whether that version was withdrawn."""
    rollout: str | None
    """The version of its current rollout, if it has one."""
    rollout_state: RolloutState | None


@dataclass(frozen=True)
class ChangedChannel(Channel):
    """A channel with its new version."""

    warnings: tuple[str, ...] = ()
    """Warnings about that version."""


@dataclass(frozen=True)
class ListedGroup:
    """A group with the number of its machines."""

    name: str
    channel: str
    machines: int


def list_channels(context: RequestContext) -> list[ListedChannel]:
    """List all channels."""
    withdrawn = context.last_catalogue().withdrawn
    result = []
    with context.store.read() as db:
        current = channels.current_rollouts(db)
        for name, channel in channels.channels(db).items():
            rollout = current.get(name)
            result.append(
                ListedChannel(
                    name=name,
                    version=channel.version,
                    allow_downgrade=channel.allow_downgrade,
                    withdrawn=channel.version in withdrawn,
                    rollout=rollout.version if rollout else None,
                    rollout_state=rollout.state if rollout else None,
                )
            )
    return result


def set_channel(
    context: RequestContext,
    channel: str,
    version: str,
    *,
    create: bool = False,
    allow_downgrade: bool = False,
    force: bool = False,
) -> ChangedChannel:
    """Offer a published version to all machines of a channel at once. This ends its rollouts.

    A missing channel is created only with `create`, as the name is probably misspelled. With
    `force`, a channel that the release was not built for is accepted.
    """
    check_name("channel", channel)
    published(context, version, f"set channel {channel}", "" if force else channel)
    with context.store.write() as db:
        if channel not in (existing := channels.channels(db)) and not create:
            hint = f"Channels: {', '.join(existing)}. Add --create to create a new one."
            raise UserError(f"there is no channel {channel}", hint=hint, kind=ErrorKind.NOT_FOUND)
        warnings = tuple(risks.of(db, context, channel, version))
        rollouts.drop_queued(db, context, channel)
        lifecycle.end(db, channel, context.actor, context.now)
        new = Channel(channel, version, allow_downgrade)
        channels.save_channel(db, new, context.now)
        context.log(db, "channel", channel, f"now points to {version}")
    return ChangedChannel(
        name=channel, version=version, allow_downgrade=allow_downgrade, warnings=warnings
    )


def list_groups(context: RequestContext) -> list[ListedGroup]:
    """List all groups."""
    with context.store.read() as db:
        sizes = _sizes(db)
        return [
            ListedGroup(group.name, group.channel, sizes[group.name])
            for group in channels.groups(db)
        ]


def set_group(context: RequestContext, group: str, channel: str) -> Group:
    """Make a group follow a channel. The group is created if it does not exist."""
    check_name("group", group)
    with context.store.write() as db:
        if channel not in (existing := channels.channels(db)):
            message = f"cannot set group {group}: there is no channel {printable(channel)}"
            raise UserError(
                message, hint=f"Channels: {', '.join(existing)}.", kind=ErrorKind.NOT_FOUND
            )
        channels.save_group(db, Group(group, channel), context.now)
        context.log(db, "group", group, f"now follows {channel}")
    return Group(group, channel)


def _sizes(db: Connection) -> Counter[str]:
    sizes = Counter[str]()
    for bucket, number in machines.buckets(db).items():
        sizes[bucket.group_name] += number
    return sizes
