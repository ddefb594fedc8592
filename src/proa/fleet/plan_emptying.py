"""Decide what happens to each application of a machine that is emptied. All of it is pure."""

from __future__ import annotations

import graphlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from proa.wire import app_moves
from proa.wire.app_backups import Reason, Snapshot
from proa.wire.fleet_map import Copy, FleetMap


class Treatment(StrEnum):
    """What happens to an application."""

    MOVE = "move"
    DROP = "drop"  # another machine runs it already
    RESTORE = "restore"
    DEPLOY = "deploy"
    STAY = "stay"


@dataclass(frozen=True, kw_only=True)
class AppStep:
    """What happens to one application."""

    app: str
    treatment: Treatment
    to: str = ""
    """The machine that takes over."""
    backup: Snapshot | None = None
    repository: str = ""
    reason: str = ""
    """Why it stays."""
    hint: str = ""

    def staying(self, reason: str, hint: str = "") -> AppStep:
        return AppStep(app=self.app, treatment=Treatment.STAY, reason=reason, hint=hint)


@dataclass(frozen=True, kw_only=True)
class Situation:
    """What is known about a fleet."""

    source: str
    destination: str
    known: FleetMap
    running: Mapping[str, Collection[str]]
    """The applications of each machine that answers."""
    listed: Mapping[str, Collection[str]] = field(default_factory=dict)
    """The machines of each application in the fleet's directory."""
    deployable: Collection[str] = ()
    """The applications whose files and secrets this computer has."""

    @property
    def is_dead(self) -> bool:
        return self.source not in self.running

    def copy(self, app: str) -> Copy:
        """Return the source's entry. A release that writes none may have data."""
        return self.known.apps.get(app, {}).get(self.source, Copy(has_data=True))

    def elsewhere(self, app: str) -> list[str]:
        """Return the other machines that answer and run an application, the destination first."""
        names = (name for name, apps in self.running.items() if app in apps and name != self.source)
        return sorted(names, key=lambda name: name != self.destination)


def make(situation: Situation) -> list[AppStep]:
    """Return the steps. A restore still lacks its backup."""
    decide = _for_dead if situation.is_dead else _for_live
    return [decide(situation, app) for app in _in_order(situation, _concerned(situation))]


def _concerned(situation: Situation) -> set[str]:
    """Return the source's applications, including those that an earlier attempt has left."""
    source = situation.source
    apps = {app for app, machines in situation.listed.items() if source in machines}
    if not situation.is_dead:
        return apps | {*situation.running[source]}
    for app, copies in situation.known.apps.items():
        if (copy := copies.get(source)) is None:
            continue
        has_arrived = copy.moved_to in copies and bool(situation.known.copies(app))
        is_unfinished = copy.moved_at and app in situation.listed and not has_arrived
        if copy.runs or is_unfinished:
            apps.add(app)
    return apps


def _in_order(situation: Situation, apps: Collection[str]) -> list[str]:
    """Return applications after those whose ports they use, so that their checks can pass."""
    clients = {app: {name for s in situation.copy(app).shares for name in s.apps} for app in apps}
    needs = {app: {o for o in apps if o != app and app in clients[o]} for app in sorted(apps)}
    try:
        return list(graphlib.TopologicalSorter(needs).static_order())
    except graphlib.CycleError:
        return sorted(apps, key=lambda app: (not situation.copy(app).has_data, app))


def _for_live(situation: Situation, app: str) -> AppStep:
    source = situation.source
    destination = situation.destination
    step = AppStep(app=app, treatment=Treatment.MOVE, to=destination)
    elsewhere = situation.elsewhere(app)
    if app not in situation.running[source] or situation.copy(app).moved_to:
        if elsewhere:
            return replace(step, treatment=Treatment.DROP, to=elsewhere[0])
        hint = f"to start it with the data that {source} has, deploy its file there"
        return step.staying("it does not run on any machine that answers", hint)
    if destination not in elsewhere:
        return step
    if situation.copy(app).has_data:
        hint = f"name another machine with --to, or run `proa apps remove {app} --on {source}`"
        return step.staying(f"{destination} runs it too, and each has its own data", hint)
    return replace(step, treatment=Treatment.DROP)


def _for_dead(situation: Situation, app: str) -> AppStep:
    destination = situation.destination
    copy = situation.copy(app)
    elsewhere = situation.elsewhere(app)
    step = AppStep(app=app, treatment=Treatment.RESTORE, to=destination)
    if not copy.has_data and destination not in elsewhere and app in situation.deployable:
        return replace(step, treatment=Treatment.DEPLOY)
    if elsewhere:
        to = copy.moved_to if copy.moved_to in elsewhere else elsewhere[0]
        return replace(step, treatment=Treatment.DROP, to=to)
    if not copy.has_data:
        hint = f"deploy its file to {destination}, and repeat this command"
        return step.staying("this computer has not deployed it, so it may lack its secrets", hint)
    others = situation.known.others(situation.source)
    for name in (app_moves.successor(situation.known, app, situation.source), copy.moved_to):
        if name in others and name not in situation.running:
            hint = f"if that is lost too, run `proa machines remove {name}`, and repeat this"
            return step.staying(f"it has moved to {name}, which does not answer", hint)
    return step


def choose_backup(situation: Situation, app: str, backups: Sequence[Snapshot]) -> Snapshot | None:
    """Return the backup with the newest data of the source, also from before or after a move."""
    copies = situation.known.apps.get(app, {})
    moves = ((name, copy.moved_to) for name, copy in copies.items() if copy.moved_to)
    holders = {situation.source}.union(*moves)

    def machine(backup: Snapshot) -> str:
        return backup.machine.lower().partition(".")[0]

    def is_from_outdated_copy(backup: Snapshot) -> bool:
        taken_over = copies.get(machine(backup), Copy()).moved_at
        return machine(backup) != situation.source and 0 < taken_over < backup.time

    # A backup from before a restore has the data that the owner wanted to get rid of.
    usable = [b for b in backups if b.reason != Reason.RESTORE and not is_from_outdated_copy(b)]
    usable = [backup for backup in usable if machine(backup) in holders] or usable
    usable = [backup for backup in usable if backup.reason != Reason.INCONSISTENT] or usable
    return max(usable, key=lambda backup: backup.time, default=None)


def handover(situation: Situation, steps: Iterable[AppStep], now: float) -> FleetMap:
    """Return the change of the map after which the source never runs these applications again."""
    apps = {}
    for step in steps:
        copies = situation.known.apps.get(step.app, {})
        copy = situation.copy(step.app)
        if step.treatment is Treatment.STAY or copy.moved_to == step.to:
            continue
        time = copy.moved_at or int(now) * situation.is_dead
        # A dead source may have committed a move with the next epoch, and told nobody.
        epoch = max(entry.epoch for entry in (copy, *copies.values())) + 2
        entries = {situation.source: replace(copy, epoch=epoch, moved_to=step.to, moved_at=time)}
        if step.treatment is Treatment.RESTORE:
            absent = {name: entry for name, entry in copies.items() if not entry.runs}
            entries = {name: replace(e, epoch=epoch) for name, e in absent.items()} | entries
        if step.treatment is Treatment.RESTORE and copy.moved_to:
            # An earlier attempt had another destination, which must not finish its restore.
            earlier = copies.get(copy.moved_to, Copy())
            entries[copy.moved_to] = replace(earlier, epoch=epoch, moved_to=step.to)
        apps[step.app] = entries
    return FleetMap(apps=apps)
