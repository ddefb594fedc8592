"""`proa machines empty` for a dead machine. tests/machine/test_fleet_rescue.py has real ones."""

import contextlib
import json
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from types import SimpleNamespace

import pytest

from proa import paths
from proa.cli.common import progress
from proa.cli.main import main
from proa.cli.watching import machine_empty, machines
from proa.deploy import reachability
from proa.deploy.vault import Vault
from proa.fleet import directory, emptying, session
from proa.fleet.directory import FleetApp, FleetServer
from proa.ssh.errors import Unreachable
from proa.wire import fleet_map, tasks
from proa.wire.app_backups import PASSWORD, Snapshot
from proa.wire.apps import Action, Outcome
from proa.wire.errors import UserError
from proa.wire.fleet_map import Copy, FleetMap

REPOSITORY = "rest:http://backups.example.org"
EMPTY = ["machines", "empty", "web-1"]


@dataclass(eq=False)
class Survivor:
    """web-2, which answers its tasks from these fields."""

    fleet_id: str
    known: FleetMap
    name: str = "web-2"
    host: str = "192.0.2.11"
    why_silent: str = "ssh: connect to host 192.0.2.10 port 22: No route to host"
    reaches_it: bool = False
    running: set[str] = field(default_factory=set)
    restores: list[str] = field(default_factory=list)
    is_interrupted: bool = False
    has_other_data: bool = False
    while_waiting: Callable[[], None] = lambda: None
    """What another command does before this one gets its reservation."""
    is_reserved: bool = False

    @contextlib.contextmanager
    def reserved(self, *_):
        self.while_waiting()
        self.is_reserved = True
        yield
        self.is_reserved = False

    def state(self):
        apps = dict.fromkeys(self.running, tasks.AppState(revision=1))
        network = tasks.NetworkState(fleet_map=self.known)
        return tasks.State(fleet_id=self.fleet_id, apps=apps, network=network)

    def run(self, task):
        if isinstance(task, tasks.CheckPeers):
            return "" if self.reaches_it else "web-1"
        self.known = fleet_map.merge(self.known, task.fleet_map)
        return json.dumps(asdict(self.known))

    def perform(self, task, *_):
        backups = (
            Snapshot(id="1a", time=time.time() - 7200, machine="web-1", revision=1, reason=""),
        )
        if task.action is Action.RESTORE and self.has_other_data and not task.confirmed:
            return Outcome(name=task.name, verdict=None, snapshots=backups, question="/srv/data")
        if task.action is Action.RESTORE:
            assert self.known.apps[task.name]["web-1"].moved_to == "web-2"
            assert self.is_reserved
            self.restores.append(task.snapshot)
            self.running.add(task.name)
            copy = Copy(has_data=True, domains=("shop.example.org",))
            self.known = fleet_map.merge(self.known, FleetMap(apps={task.name: {"web-2": copy}}))
            if self.is_interrupted:
                raise KeyboardInterrupt
        return Outcome(
            name=task.name,
            previous=int(task.name in self.running),
            snapshots=backups,
            repository=task.repository,
            keys=task.keys,
        )


@pytest.fixture
def survivor(fleet, monkeypatch):
    """The first machine is dead. It had shop, which has backups."""
    fleet.apps["shop"] = FleetApp(files=["compose.yaml"], machines=["web-1"])
    fleet.save()
    Vault(paths.data_dir(), "shop").keep(REPOSITORY, {PASSWORD: "secret"})
    machine = Survivor(fleet.id, FleetMap(apps={"shop": {"web-1": Copy(has_data=True)}}))

    def log_in(_session, name):
        if name == "web-1":
            raise Unreachable(machine.why_silent)
        return machine

    monkeypatch.setattr(session.Session, "_log_in", log_in)
    monkeypatch.setattr(reachability, "resolve", lambda host: {host} & {machine.host})
    return machine


def test_it_says_how_old_the_data_is_and_which_records_to_change(survivor, capsys):
    assert main([*EMPTY, "--yes"]) == 0
    output = capsys.readouterr().out
    assert "The data of shop is 2 hours old" in output
    assert "shop.example.org. A 192.0.2.11" in output
    assert directory.load().apps["shop"].machines == ["web-2"]
    assert main(EMPTY) == 0
    assert survivor.restores == ["1a"]


@pytest.mark.parametrize(
    ("options", "facts", "status"),
    [
        (["--dry-run"], {}, 0),
        ([], {}, 5),
        (["--yes"], {"reaches_it": True}, 14),
        (["--yes"], {"why_silent": "Permission denied (publickey)"}, 14),
        (["--yes", "--to", "web-1"], {}, 2),
    ],
)
def test_nothing_changes_without_consent_or_with_a_sign_of_life(survivor, options, facts, status):
    vars(survivor).update(facts)
    before = survivor.known
    assert main([*EMPTY, *options]) == status
    assert (survivor.known, survivor.restores) == (before, [])


def test_a_repeated_command_does_not_restore_over_new_writes(survivor):
    survivor.is_interrupted = True
    assert main([*EMPTY, "--yes"]) != 0
    assert directory.load().apps["shop"].machines == ["web-1"]
    assert main([*EMPTY, "--yes"]) == 0
    assert survivor.restores == ["1a"]
    assert directory.load().apps["shop"].machines == ["web-2"]


def test_an_application_without_backups_stays_and_may_start_again(survivor, capsys):
    survivor.known = fleet_map.merge(
        survivor.known, FleetMap(apps={"notes": {"web-1": Copy(has_data=True)}})
    )
    assert main([*EMPTY, "--yes", "--json"]) == 1
    apps = json.loads(capsys.readouterr().out)["apps"]
    assert [(app["name"], app["action"]) for app in apps] == [
        ("notes", "stay"),
        ("shop", "restore"),
    ]
    assert survivor.known.apps["notes"]["web-1"].runs


def test_it_does_not_replace_the_data_of_another_application(survivor, capsys):
    survivor.has_other_data = True
    assert main([*EMPTY, "--yes"]) == 1
    assert "web-2 has other data in its place" in capsys.readouterr().out
    assert not survivor.restores


def test_it_restores_nothing_that_another_owner_has_taken_over_meanwhile(survivor, monkeypatch):
    taken = FleetMap(apps={"shop": {"web-1": Copy(epoch=2, moved_to="web-3", moved_at=1)}})

    def confirm(*_):
        survivor.known = fleet_map.merge(survivor.known, taken)

    monkeypatch.setattr(machine_empty._Owner, "confirm", confirm)
    assert main(EMPTY) == 1
    assert (survivor.known, survivor.restores) == (taken, [])


def test_it_waits_for_a_restore_on_another_machine_and_then_starts_no_second_one(
    survivor, fleet, monkeypatch, capsys
):
    handed_over = Copy(epoch=2, moved_to="web-3", moved_at=1, has_data=True)
    survivor.known = before = FleetMap(apps={"shop": {"web-1": handed_over}})
    third = Survivor(fleet.id, before, name="web-3")
    third.while_waiting = lambda: third.running.add("shop")
    fleet.machines["web-3"] = "192.0.2.12"
    fleet.save()
    log_in = session.Session._log_in
    monkeypatch.setattr(
        session.Session, "_log_in", lambda s, name: third if name == "web-3" else log_in(s, name)
    )
    assert main([*EMPTY, "--to", "web-2", "--yes"]) == 1
    assert "another command has given shop to web-3" in capsys.readouterr().err
    assert (survivor.known, survivor.restores) == (before, [])


def test_it_accepts_a_restore_that_finishes_on_its_own_destination_meanwhile(survivor):
    survivor.while_waiting = lambda: survivor.running.add("shop")
    survivor.output = lambda _: json.dumps([{"name": "shop", "health": "healthy"}])
    assert main([*EMPTY, "--yes"]) == 0
    assert not survivor.restores


def test_an_outdated_directory_does_not_let_the_only_copy_be_removed(survivor, fleet):
    survivor.reaches_it = True
    fleet.server = FleetServer("web-2", "192.0.2.11", "certificate", 1)
    fleet.apps["shop"].machines = ["web-2"]
    with pytest.raises(UserError, match="web-1 is up, and no other machine runs shop"):
        emptying.check_before_removal(fleet, ["web-1"], progress.TERMINAL)


@pytest.mark.parametrize(("word", "name"), [("1", "web-1"), ("2", ""), ("web-1", "")])
def test_an_id_stands_for_a_name_in_a_removal_unless_a_namesake_stays(word, name):
    aliases = {"1": "web-1", "2": "web-2", "3": "web-2"}
    page = SimpleNamespace(machines=[SimpleNamespace(id=i, alias=a) for i, a in aliases.items()])
    assert machines._only_alias(SimpleNamespace(call=lambda *_, **__: page), word) == name
