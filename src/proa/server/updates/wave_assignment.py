"""Assign machines to waves while a transaction answers update checks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from sqlalchemy import Connection

from proa.server.model import Bucket, Channel, Machine, Rollout, Stage, Trust
from proa.server.store import channels, machines
from proa.server.updates import admission, policy, progress, waves
from proa.server.updates.evidence import Evidence
from proa.wire.omaha import AppRequest

_BUCKET_FIELDS = slice(len(Bucket._fields))


class UpdateSource(NamedTuple):
    """Where the machines of a group get their versions from."""

    channel: Channel | None = None
    current: Rollout | None = None
    """The channel's current rollout."""
    earlier: Rollout | None = None
    """The rollout that has given the channel its version, if it is not the current one."""


class WaveAssigner:
    """Gives and takes the places in all rollouts, within one transaction.

    It keeps the evidence of each rollout current, including changes that are not stored yet. So the
    requests of one batch cannot overfill a wave.
    """

    def __init__(self, db: Connection, now: int) -> None:
        self._db = db
        self._now = now
        self._sources = update_sources(db)
        self._unstored = Counter[Bucket]()
        self._evidence: dict[int, Evidence] = {}

    @property
    def groups(self) -> Collection[str]:
        """The values of GROUP that lead to a channel."""
        return self._sources.keys()

    def source(self, machine: Machine) -> UpdateSource:
        return self._sources.get(machine.group_name) or UpdateSource()

    def evidence(self, rollout: Rollout) -> Evidence:
        """Return the evidence of a rollout. Most transactions need none."""
        if rollout.id not in self._evidence:
            groups = [
                name
                for name, source in self._sources.items()
                if rollout in (source.current, source.earlier)
            ]
            buckets = Counter(machines.buckets(self._db, groups))
            for bucket, number in self._unstored.items():
                if bucket.group_name in groups:
                    buckets[bucket] += number
            self._evidence[rollout.id] = Evidence.of(buckets, rollout)
        return self._evidence[rollout.id]

    def count(self, before: Machine | None, after: Machine) -> Machine:
        """Update the evidence for a change of a machine, and return ``after``."""
        if before is after:
            return after
        if before is None or before[_BUCKET_FIELDS] != after[_BUCKET_FIELDS]:
            if before is not None:
                self._add(before, -1)
            self._add(after, 1)
        return after

    def mark_stored(self) -> None:
        """Note that the database has all changes so far."""
        self._unstored.clear()

    def after_report(self, before: Machine | None, machine: Machine, app: AppRequest) -> Machine:
        """Return a machine with the stage that follows from its report."""
        _, current, earlier = self.source(machine)
        rollouts = [rollout for rollout in (current, earlier) if rollout]
        if machine.trust is Trust.PENDING:
            rollouts = []
        if machine.rollout and all(machine.rollout != rollout.id for rollout in rollouts):
            machine = admission.outside(machine)
        if before and before.off and machine.stage is Stage.COMMITTED:
            machine = machine._replace(stage_since=self._now)  # the time while off proves nothing
        for rollout in rollouts:
            if rollout.current or machine.rollout == rollout.id:
                machine = progress.in_rollout(machine, app, rollout, self._now)
        if before and before.missing:
            machine = self.after_absence(machine)
        return self.count(before, machine)

    def after_absence(self, machine: Machine) -> Machine:
        """Return a machine that was missing. It loses its place, which another may have by now."""
        _, current, earlier = self.source(machine)
        for rollout in (current, earlier):
            if rollout and admission.can_lose_place(machine, rollout):
                machine = admission.without_place(machine)
        return machine

    def after_check(self, machine: Machine, window_in: int | None) -> Machine:
        """Return a machine after its update check has given, kept or taken its place."""
        _, current, earlier = self.source(machine)
        if machine.awaits_verdict:
            return machine
        if earlier and admission.is_proving(machine, earlier, self._now):
            return machine  # in the next rollout, it would not count against the earlier limit
        if current:
            machine = self._admit(machine, current, window_in)
            if waves.has_place(machine, current) or policy.has_result(machine, current):
                return machine
        return self._admit(machine, earlier, window_in) if earlier else machine

    def _admit(self, machine: Machine, rollout: Rollout, window_in: int | None) -> Machine:
        if admission.can_lose_place(machine, rollout):
            if not admission.keeps_place(machine, self.evidence(rollout)):
                return self.count(machine, admission.without_place(machine))
            return machine
        if not admission.wants_place(machine, rollout):
            return machine
        if admission.gets_place(machine, self.evidence(rollout), window_in):
            return self.count(machine, admission.with_place(machine, rollout, self._now))
        return machine

    def _add(self, machine: Machine, number: int) -> None:
        bucket = machine.bucket
        self._unstored[bucket] += number
        _, current, earlier = self.source(machine)
        for rollout in (current, earlier):
            if rollout and rollout.id in self._evidence:
                self._evidence[rollout.id].add(bucket, number)


def update_sources(db: Connection) -> dict[str, UpdateSource]:
    """Return the update source for each value of a machine's GROUP."""
    deciding = channels.deciding_rollouts(db)
    current = {rollout.channel: rollout for rollout in deciding if rollout.current}
    earlier = {
        (rollout.channel, rollout.version): rollout for rollout in deciding if not rollout.current
    }
    return {
        group: UpdateSource(
            channel,
            current.get(channel.name),
            earlier.get((channel.name, channel.version or "")),
        )
        for group, channel in channels.followed(db).items()
    }
