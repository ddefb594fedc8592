"""Weeks in the life of a fleet, with a release in each, and an owner who comes when it halts.

After every step, what the server does and says is compared with the truth.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections import Counter
from dataclasses import dataclass, field

from proa.lab.services.simulated_machine import Phase
from proa.server.model import RolloutState
from proa.server.monitoring import status
from proa.server.store import machines as stored_machines
from proa.server.updates import channels, machines, rollouts
from proa.wire.errors import UserError
from support.world import CHANNEL, DAY, FIRST_VERSION, HOUR, MINUTE, WEEK, Flaw, Habits, Host, World

INTERVAL = 45 * MINUTE
"""The longest time between checks that the server can ask for. It makes a year affordable."""
_QUIET_STEP = 50 * MINUTE
_BUSY_STEP = 4 * MINUTE
_NOTICE = 2 * INTERVAL + 2 * _QUIET_STEP
"""By this time, the server must know what has happened to a machine."""
_HALTED = (RolloutState.STOPPED, RolloutState.PAUSED)


@dataclass(frozen=True)
class Season:
    """A fleet for some weeks. ``databases`` of its machines are in the group db."""

    machines: int
    habits: Habits = Habits()  # noqa: RUF009 - it is frozen
    has_windows: bool = False
    databases: int = 0


@dataclass(frozen=True)
class Week:
    """A release, the hour at which it starts, and something else that happens."""

    flaw: Flaw = Flaw.NONE
    hour: int = 9
    incident: str = ""


INCIDENTS = ("", "network outage", "server outage", "machine restored", "server restored")


@dataclass
class Record:
    """What has happened so far."""

    steps: int = 0
    calm_steps: int = 0
    """The steps after which the status was "Nothing is wrong"."""
    outcomes: Counter[tuple[Flaw, RolloutState]] = field(default_factory=Counter)
    false_alarms: list[str] = field(default_factory=list)
    """Why good releases have needed the owner."""


class Life:
    """Runs a world week by week."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.record = Record()
        self._release = 0
        self._deaf_until = 0.0
        """Until then, the server cannot know the truth, because of an outage or a restore."""
        channels.set_group(world.context, "db", CHANNEL)

    def begin(self, season: Season) -> None:
        """Replace all machines by those of a season."""
        world = self.world
        self._remove(world.hosts)
        world.add(season.databases, group="db")
        others = season.machines - season.databases
        if season.has_windows:
            for day in range(7):
                world.add(len(range(day, others, 7)), Habits(window_day=day))
        else:
            # One machine is always on, so that a rollout can start at night.
            world.add(int(season.habits.sleeps))
            world.add(others - season.habits.sleeps, season.habits)

    def live(self, week: Week, length: float = WEEK) -> None:
        world = self.world
        end = world.seconds + length
        self._run((week.hour * HOUR - world.seconds) % DAY)
        self._release += 1
        version = f"1.{self._release}.0"
        backup = self._back_up()
        world.ship(version, week.flaw)
        self._run(HOUR)
        self._happen(week.incident, backup)
        halted_since = None
        while world.seconds < end:
            self._step()
            if world.state not in _HALTED:
                halted_since = None
            elif halted_since is None:
                halted_since = world.seconds
            elif world.seconds - halted_since > 16 * HOUR:
                self._come_and_look()
                halted_since = None
        if world.state in _HALTED:
            self._come_and_look()
        if world.state is not None:  # a restore may have undone the only rollout
            rollout = world.rollout
            self.record.outcomes[world.flaws[rollout.version], rollout.state] += 1
        with world.store.write() as db:
            counted = stored_machines.buckets(db)
            stored_machines.recount(db)
            assert counted == stored_machines.buckets(db)

    # --- The owner ---

    def _come_and_look(self) -> None:
        world = self.world
        rollout = world.rollout
        if world.flaws[rollout.version] is Flaw.NONE:
            self.record.false_alarms.append(rollout.summary)
            rollouts.continue_rollout(world.context, CHANNEL)
            return
        rollouts.take_back(world.context, CHANNEL)
        self._reinstall()

    def _reinstall(self) -> None:
        """Replace the machines that a bad release has reached."""
        world = self.world
        harmed = [
            host
            for host in world.hosts
            if host.died_at is not None or world.flaws[host.version] is not Flaw.NONE
        ]
        self._remove(harmed)
        for (habits, group), number in Counter(
            (h.habits, h.behaviour.group) for h in harmed
        ).items():
            world.add(number, habits, group=group)

    def _remove(self, hosts: list[Host]) -> None:
        ids = [host.machine_id for host in hosts]
        self.world.terminate(list(hosts))
        for part in stored_machines.chunks(ids):
            with self.world.store.read() as db:
                known = list(stored_machines.get(db, part))  # it forgets dead machines
            if known:
                machines.remove_machines(self.world.context, known)

    # --- Incidents ---

    def _back_up(self) -> sqlite3.Connection:
        backup = sqlite3.connect(":memory:")
        with contextlib.closing(sqlite3.connect(self.world.store.path)) as database:
            database.backup(backup)
        return backup

    def _happen(self, incident: str, backup: sqlite3.Connection) -> None:
        world = self.world
        if incident == "network outage":
            world.is_connected = False
            self._deaf_until = world.seconds + 3 * HOUR + _NOTICE
            self._run(3 * HOUR)
            world.is_connected = True
        elif incident == "server outage":
            world.stop_server(DAY)
            self._deaf_until = world.seconds + _NOTICE
        elif incident == "machine restored":
            updated = [host for host in world.hosts if host.is_running and host.phase is Phase.IDLE]
            for host in sorted(updated, key=lambda host: host.age)[:1]:
                host.restore(FIRST_VERSION)
        elif incident == "server restored":
            self._restore(backup)
        backup.close()

    def _restore(self, backup: sqlite3.Connection) -> None:
        """Return to the database from before this week's rollout, and start that again."""
        world = self.world
        version = f"1.{self._release}.0"
        with contextlib.closing(sqlite3.connect(world.store.path)) as database:
            backup.backup(database)
        world.restart()
        rollouts.after_restore(world.context)
        self._deaf_until = world.seconds + _NOTICE
        self._run(2 * _QUIET_STEP)
        machines.approve_all(world.context)
        with contextlib.suppress(UserError):  # no machine may need it any more
            rollouts.start_rollout(world.context, CHANNEL, version, now=True)

    # --- Time, and the truth ---

    def _run(self, seconds: float) -> None:
        end = self.world.seconds + seconds
        while self.world.seconds < end:
            self._step()

    def _step(self) -> None:
        world = self.world
        is_busy = world.state is RolloutState.RUNNING and any(map(_is_updating, world.hosts))
        world.step(_BUSY_STEP if is_busy else _QUIET_STEP)
        self.record.steps += 1
        self._check_limit()
        self._check_status()

    def _check_limit(self) -> None:
        """Machines that have failed without a word count as healthy until the server can know."""
        world = self.world
        for version in {host.target for host in world.hosts if host.target}:
            trying = world.trying(version)
            healthy = world.healthy(version, lately=_NOTICE + INTERVAL)
            assert trying <= max(1, 10 * healthy) or world.seconds < self._deaf_until, (
                f"day {world.seconds / DAY:.2f}: {trying} machines try {version}, "
                f"and {healthy} are healthy: {world.rollout}"
            )

    def _check_status(self) -> None:
        world = self.world
        if status.fleet_status(world.context).sentence != "Nothing is wrong.":
            return
        self.record.calm_steps += 1
        if world.seconds >= self._deaf_until:
            wrong = self._what_is_wrong()
            assert not wrong, f"day {world.seconds / DAY:.2f}: nothing is wrong, but {wrong}"

    def _what_is_wrong(self) -> str:
        world = self.world
        known = world.seconds - _NOTICE
        if world.state in _HALTED:
            return f"the rollout is {world.state}"
        if world.signed_until <= world.context.now:
            return "a signature has expired"
        for host in world.hosts:
            if host.died_at is not None and host.died_at < known:
                if world.seconds < host.died_at + _remembered_for(host.died_at - host.added_at):
                    return f"{host.name} is dead"
                continue
            if host.phase is Phase.ON_TRIAL:
                continue  # it runs the next version, and its health is unknown until the verdict
            is_long_broken = host.is_broken and host.committed_at + 25 * MINUTE < known
            if host.is_running and is_long_broken and host.on_since < known:
                return f"the workload of {host.name} is down"
        return ""


def _remembered_for(life: float) -> float:
    """Return how long the server must remember a dead machine, by docs/reference/rollouts.md.

    The server counts from the machine's last report, which may be some time before its death.
    """
    days = 3 if life < DAY + _NOTICE else 30
    return days * DAY - _NOTICE


def _is_updating(host: Host) -> bool:
    is_held_by_window = host.phase is Phase.STAGED and bool(host.window_in())
    is_installing = host.phase not in (Phase.IDLE, Phase.SILENT) and not is_held_by_window
    return host.is_running and (is_installing or host.age < 20 * MINUTE)
