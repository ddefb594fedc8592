"""Change and list channels, groups and machines. Safe to use while the server runs."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from proa.server import blocks, catalogue, policy
from proa.server.policy import Channel
from proa.server.store import Failure, Group, Machine, Outcome, Store
from proa.wire import version
from proa.wire.errors import UserError
from proa.wire.manifest import CHANNEL_NAME
from proa.wire.text import printable

UNKNOWN_EXIT = 7
WRONG_CHANNEL_EXIT = 12


@dataclass(frozen=True)
class MachineReport:
    """A machine with its status as text, its last failed update and its last verdict."""

    machine: Machine
    status: str
    failure: Failure | None
    outcome: Outcome | None = None


def set_channel(
    database: Path,
    repository: Path,
    name: str,
    new_version: str,
    now: datetime,
    *,
    create: bool = False,
    allow_downgrade: bool = False,
    force: bool = False,
) -> Channel:
    """Point channel ``name`` to the published version ``new_version``.

    A missing channel is created only with ``create``, as the name is probably misspelled. With
    ``force``, a channel that the release was not built for is accepted.
    """
    _check_name("channel", name)
    published = catalogue.load(repository)
    if new_version not in published.releases:
        state = (
            "was withdrawn"
            if new_version in published.withdrawn
            else f"is not published in {repository}"
        )
        versions = ", ".join(sorted(published.releases, key=version.parse))
        raise UserError(
            f"cannot set channel {name}: version {new_version} {state}",
            hint=f"Published versions: {versions}."
            if versions
            else "Publish it with `proa publish`.",
            code=UNKNOWN_EXIT,
        )
    intended = published.releases[new_version].channels
    if intended and name not in intended and not force:
        raise UserError(
            f"cannot set channel {name}: {new_version} was built for {', '.join(intended)}",
            hint="Add --force to use it anyway, or add the channel to os.channels in the recipe.",
            code=WRONG_CHANNEL_EXIT,
        )
    with contextlib.closing(Store(database)) as store:
        names = [channel.name for channel in store.channels()]
        if name not in names and not create:
            raise UserError(
                f"there is no channel {name}",
                hint=f"Channels: {', '.join(names)}. Add --create to create a new one.",
                code=UNKNOWN_EXIT,
            )
        channel = Channel(name, new_version, allow_downgrade)
        store.save_channel(channel, now)
        return channel


def list_channels(database: Path) -> list[Channel]:
    """Return all channels by name."""
    with contextlib.closing(Store(database, reading=True)) as store:
        return store.channels()


def set_group(database: Path, name: str, channel: str, now: datetime) -> Group:
    """Make group ``name`` follow ``channel``. Create the group if it does not exist."""
    _check_name("group", name)
    with contextlib.closing(Store(database)) as store:
        names = [existing.name for existing in store.channels()]
        if channel not in names:
            raise UserError(
                f"cannot set group {name}: there is no channel {channel}",
                hint=f"Channels: {', '.join(names)}.",
                code=UNKNOWN_EXIT,
            )
        group = Group(name, channel)
        store.save_group(group, now)
        return group


def list_groups(database: Path) -> list[tuple[Group, int]]:
    """Return all groups by name, each with the number of its machines."""
    with contextlib.closing(Store(database, reading=True)) as store:
        sizes = store.group_sizes()
        return [(group, sizes.get(group.name, 0)) for group in store.groups()]


def list_machines(database: Path) -> list[MachineReport]:
    """Return all machines that have contacted the server, by group, alias and id."""
    with contextlib.closing(Store(database, create=False, reading=True)) as store:
        return [
            MachineReport(
                machine,
                policy.describe(machine.progress, machine.waits_for),
                store.last_failure(machine),
                store.last_outcome(machine),
            )
            for machine in store.machines()
        ]


def last_failure(database: Path, name: str) -> tuple[Failure, str]:
    """Return the last failed update of a machine, and the end of its log."""
    with contextlib.closing(Store(database, create=False, reading=True)) as store:
        found = store.last_log(max(_named(store, name), key=lambda one: one.last_seen))
    if found is None:
        raise UserError(f"there is no log of a failed update from {name}", code=UNKNOWN_EXIT)
    return found


def remove_machines(database: Path, names: Sequence[str], now: datetime) -> list[Machine]:
    """Forget machines and their failures: all of them, or none. A name is an alias or an ID."""
    with contextlib.closing(Store(database, create=False)) as store, store.transaction():
        removed = []
        for name in dict.fromkeys(names):
            machine, *others = found = _named(store, name)
            if others:
                ids = ", ".join(f"{one.machine_id} (last seen {one.last_seen})" for one in found)
                hint = printable(f"Use one of their IDs: {ids}.")
                raise UserError(f"{len(found)} machines have the name {name}", hint=hint, code=2)
            store.remove_machine(machine)
            store.add_activity("machine", machine.machine_id, "removed", now)
            removed.append(machine)
        blocks.after_removal(store)
        return removed


def _named(store: Store, name: str) -> list[Machine]:
    found = [one for one in store.machines() if name and name in (one.alias, one.machine_id)]
    if not found:
        hint = "`proa machines` lists them."
        raise UserError(f"there is no machine {name}", hint=hint, code=UNKNOWN_EXIT)
    return found


def _check_name(what: str, name: str) -> None:
    if not CHANNEL_NAME.fullmatch(name):
        raise UserError(
            f"{name!r} is not a valid {what} name",
            hint="Use up to 64 letters, digits, dots, dashes and underscores.",
        )
