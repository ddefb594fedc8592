"""Channels, the groups that follow them, and their rollouts."""

from __future__ import annotations

import functools
import json
from dataclasses import asdict, replace
from datetime import datetime
from typing import Any

import sqlalchemy as sa
from sqlalchemy import Connection

from proa.server.model import Channel, Group, Rollout, RolloutState, Rules, stamp
from proa.server.store import tables
from proa.server.store.tables import channel, group, release, rollout

_CHANNELS = channel.select().order_by(channel.c.name)
_GROUPS = group.select().order_by(group.c.name)
_ROLLOUTS = sa.select(rollout.c.document).order_by(rollout.c.id.desc())
_IS_CURRENT = 1  # the values of the column "current"
_SERVES_CHANNEL = 2
_CURRENT = _ROLLOUTS.where(rollout.c.current == _IS_CURRENT)
_DECIDING = _ROLLOUTS.where(rollout.c.current != 0)


def channels(db: Connection) -> dict[str, Channel]:
    """Return all channels by name."""
    rows = db.execute(_CHANNELS)
    return {name: Channel(name, version, bool(downgrade)) for name, version, downgrade, _ in rows}


def groups(db: Connection) -> list[Group]:
    """Return all groups by name."""
    return [Group(name, followed) for name, followed, _ in db.execute(_GROUPS)]


def followed(db: Connection) -> dict[str, Channel]:
    """Return the channel for each value of a machine's GROUP. Groups come before channels."""
    existing = channels(db)
    return existing | {name: existing[target] for name, target, _ in db.execute(_GROUPS)}


def followers(db: Connection, name: str) -> list[str]:
    """Return the values of GROUP with which machines follow a channel."""
    return [track for track, target in followed(db).items() if target.name == name]


def save_channel(db: Connection, new: Channel, now: datetime) -> None:
    """Create or change a channel."""
    tables.save(db, channel, **asdict(new), changed_at=stamp(now))
    used = release.select().where(release.c.version == new.version)
    if new.version is not None and db.execute(used).first() is None:
        tables.save(db, release, version=new.version, first_used_at=stamp(now))


def save_group(db: Connection, new: Group, now: datetime) -> None:
    """Create or change a group. Its channel must exist."""
    tables.save(db, group, **asdict(new), changed_at=stamp(now))


def current_rollouts(db: Connection) -> dict[str, Rollout]:
    """Return the rollouts that decide what is offered, by channel, the newest first."""
    return {current.channel: current for current in map(_rollout, db.execute(_CURRENT).scalars())}


def deciding_rollouts(db: Connection) -> list[Rollout]:
    """Return the current rollouts, and those that serve their channel."""
    return list(map(_rollout, db.execute(_DECIDING).scalars()))


def queued_rollouts(db: Connection) -> dict[str, Rollout]:
    """Return the rollouts that wait for another one, by channel."""
    documents = db.execute(_ROLLOUTS.where(rollout.c.state == RolloutState.QUEUED)).scalars()
    return {queued.channel: queued for queued in map(_rollout, documents)}


def last_rollouts(db: Connection, limit: int, of_channel: str = "") -> list[Rollout]:
    """Return the rollouts of one or all channels in any state, the newest first."""
    query = _ROLLOUTS.where(rollout.c.channel == of_channel) if of_channel else _ROLLOUTS
    return list(map(_rollout, db.execute(query.limit(limit)).scalars()))


def save_rollout(db: Connection, new: Rollout) -> Rollout:
    """Add or change a rollout. If its ID is 0, it gets one."""
    if not new.id:
        last = db.execute(sa.select(sa.func.max(rollout.c.id))).scalar()
        new = replace(new, id=(last or 0) + 1)
    role = 0
    if new.current:
        role = _IS_CURRENT
    elif new.serves_channel:
        role = _SERVES_CHANNEL
    row = {"id": new.id, "channel": new.channel, "state": new.state.value, "current": role}
    tables.save(db, rollout, **row, document=json.dumps(asdict(new)))
    return new


@functools.lru_cache(maxsize=256)
def _rollout(document: str) -> Rollout:
    def with_tuples(values: dict[str, Any]) -> dict[str, Any]:
        return {
            name: tuple(value) if isinstance(value, list) else value
            for name, value in values.items()
        }

    values = json.loads(document, object_hook=with_tuples)
    return Rollout(
        **values | {"state": RolloutState(values["state"]), "rules": Rules(**values["rules"])}
    )
