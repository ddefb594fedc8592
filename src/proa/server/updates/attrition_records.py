"""Keep the record of each channel's attrition in the database."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import astuple, replace

from sqlalchemy import Connection

from proa.server.model import Bucket, Machine, Trust
from proa.server.store import settings
from proa.server.updates import attrition
from proa.server.updates.attrition import Attrition, Sample
from proa.server.updates.wave_assignment import UpdateSource

_PREFIX = "attrition/"


def load(db: Connection, channel: str) -> Attrition:
    """Return a channel's record of attrition."""
    stored = settings.get(db, _PREFIX + channel)
    if not stored:
        return Attrition()
    *samples, shutdowns = json.loads(stored)
    earlier, control, trying = (Sample(*sample) for sample in samples)
    return Attrition(earlier=earlier, control=control, trying=trying, shutdowns=shutdowns)


def save(db: Connection, channel: str, record: Attrition) -> None:
    settings.save(db, _PREFIX + channel, json.dumps(astuple(record)))


def observe(
    db: Connection,
    sources: Mapping[str, UpdateSource],
    buckets: Mapping[Bucket, int],
    vanished: Iterable[Machine],
    seconds: int,
) -> None:
    """Add ``seconds`` of running time for each machine, and count the ``vanished`` ones."""
    observed = [(machine.bucket, Sample(vanished=1)) for machine in vanished]
    for bucket, number in buckets.items():
        if seconds and not bucket.missing:
            observed.append((bucket, Sample(seconds=number * seconds)))
    changes = defaultdict[str, Attrition](Attrition)
    for bucket, sample in observed:
        source = sources.get(bucket.group_name) or UpdateSource()
        channel = source.channel
        rollout = source.current
        if channel is None or bucket.trust is Trust.PENDING:
            continue
        new = changes[channel.name]
        if attrition.is_trying(bucket, rollout):
            changes[channel.name] = replace(new, trying=new.trying + sample)
        elif attrition.is_control(bucket, rollout):
            changes[channel.name] = replace(new, control=new.control + sample)
    for name, new in changes.items():
        old = load(db, name)
        control = old.control + new.control
        save(db, name, replace(old, control=control, trying=old.trying + new.trying))


def observe_shutdown(db: Connection, source: UpdateSource, machine: Machine) -> None:
    """Record that a machine has said that it shuts down."""
    if source.channel is None or machine.trust is Trust.PENDING:
        return
    if not attrition.is_trying(machine, source.current):
        name = source.channel.name
        save(db, name, attrition.with_shutdown(load(db, name)))


def observe_returns(db: Connection, returned: Iterable[tuple[UpdateSource, Machine]]) -> None:
    """Take back the losses of machines that report again. Pass them as they were while missing."""
    records: dict[str, Attrition] = {}
    for source, machine in returned:
        if source.channel is None or machine.trust is Trust.PENDING:
            continue
        name = source.channel.name
        record = records.get(name) or load(db, name)
        was_trying = attrition.is_trying(machine, source.current)
        if machine.off and not was_trying:
            records[name] = attrition.without_shutdown(record)
        elif not machine.off and (was_trying or attrition.is_control(machine, source.current)):
            records[name] = attrition.without_loss(record, was_trying=was_trying)
    for name, record in records.items():
        save(db, name, record)
