"""When a machine deploys a declaration, with the real files and without Docker."""

import json
from dataclasses import replace

import pytest

from proa.machine import apps
from proa.machine.apps import declaration, declared, declared_state, secret_files, tasks
from proa.machine.apps.declaration import Declaration
from proa.machine.apps.declared_state import DeclaredState, Status, Step, next_step
from proa.machine.apps.errors import AppError, Reporter, Unavailable
from proa.machine.apps.store import App
from proa.machine.cluster.app_trial import verdict_for
from proa.machine.system.machine import System
from proa.wire.apps import Action, Outcome, Task
from proa.wire.health import Verdict

SHOP = Declaration(name="shop", compose="services: {}")
ON_TRIAL = DeclaredState(fingerprint="new", revision=2, trial=100, fingerprint_before="old")


@pytest.mark.parametrize(
    ("status", "running", "step"),
    [
        (Status.DONE, 1, Step.NOTHING),
        (Status.DONE, 2, Step.NOTHING),
        (Status.BAD, 1, Step.NOTHING),
        (Status.INCONCLUSIVE, 1, Step.NOTHING),
        (Status.WAITING, 1, Step.APPLY),
        (Status.INTERRUPTED, 1, Step.APPLY),
        (Status.REFUSED, 1, Step.APPLY),
        (Status.WAITING, 2, Step.GIVE_UP),
        (Status.INTERRUPTED, 2, Step.GIVE_UP),
    ],
)
def test_an_unchanged_declaration_never_replaces_the_owners_revision(status, running, step):
    progress = DeclaredState(fingerprint="same", status=status, revision=1)
    assert next_step(progress, "same", running, 0) is step


@pytest.mark.parametrize(
    ("progress", "fingerprint", "undone_trial", "step"),
    [
        (DeclaredState(), "", 0, Step.NOTHING),
        (DeclaredState(), "new", 0, Step.APPLY),
        (ON_TRIAL, "old", 100, Step.UNDO),
        (ON_TRIAL, "old", 50, Step.APPLY),
        (ON_TRIAL, "other", 100, Step.APPLY),
        (replace(ON_TRIAL, fingerprint_before=""), "", 100, Step.UNDO),
        (replace(ON_TRIAL, fingerprint_before=""), "", 0, Step.STOP),
        (DeclaredState(status=Status.INTERRUPTED, revision=2), "", 0, Step.STOP),
    ],
)
def test_an_undone_entry_differs_from_a_removed_one(progress, fingerprint, undone_trial, step):
    assert next_step(progress, fingerprint, 2, undone_trial) is step


@pytest.mark.parametrize(
    ("status", "is_running", "verdict"),
    [
        (Status.DONE, True, Verdict.GOOD),
        (Status.WAITING, False, Verdict.GOOD),
        (Status.WAITING, True, Verdict.INCONCLUSIVE),
        (Status.INTERRUPTED, False, Verdict.INCONCLUSIVE),
        (Status.REFUSED, True, Verdict.BAD),
        (Status.BAD, False, Verdict.BAD),
    ],
)
def test_only_a_fault_of_the_declaration_stops_a_push(status, is_running, verdict):
    assert verdict_for(status, is_running=is_running) is verdict


class Machine:
    """Has the real files. Each deployment ends with ``result``, or raises it."""

    def __init__(self, root, monkeypatch):
        self.system = System(root)
        self.app = App(self.system, "shop")
        self.result = Outcome(name="shop")
        self.deployed = []
        self.log = []
        compose = self.system.path(tasks.compose.PROGRAM)
        compose.parent.mkdir(parents=True)
        compose.touch()
        self.system.path(apps.DECLARED).mkdir(parents=True)
        monkeypatch.setattr(tasks, "deploy", self._deploy)

    def _deploy(self, _app, _task, unpacked, _reporter):
        self.deployed.append({file.name: file.read_text() for file in unpacked.iterdir()})
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    def declare(self, wanted, document="boot"):
        self.system.path(declaration.path(document)).write_bytes(declaration.dump([wanted]))

    def run(self):
        return declared.run(self.system, Reporter(self.log.append, self.log.append))


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


def test_a_declaration_is_deployed_once_with_the_secrets_that_it_names(machine):
    machine.declare(replace(SHOP, files={"page": "hello"}, secrets=(".env",)))
    assert machine.run()
    assert declared_state.problem(machine.app).startswith("it waits for .env;")
    secret_files.keep(machine.app, {".env": b"A=1", "other": b"unused"})
    assert machine.run()
    assert machine.run()
    assert machine.deployed == [{"compose.yaml": "services: {}", "page": "hello", ".env": "A=1"}]
    assert declared_state.problem(machine.app) == ""


def test_the_output_of_a_bad_declaration_is_only_in_a_file_for_root(machine):
    machine.result = Outcome(name="shop", verdict=Verdict.BAD, reason="crash", output=("hunter2",))
    machine.declare(SHOP)
    assert machine.run()
    assert machine.run()
    assert len(machine.deployed) == 1
    file = machine.app.directory / "failure.log"
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("hunter2\n", 0o600)
    assert declared_state.problem(machine.app) == f"crash; see {file}"
    assert "hunter2" not in json.dumps(machine.log)


@pytest.mark.parametrize(
    ("error", "is_complete"),
    [(Unavailable("outage"), False), (OSError(28, "No space"), False), (AppError("no"), True)],
)
def test_only_outages_are_retried_soon(machine, error, is_complete):
    machine.result = error
    machine.declare(SHOP)
    assert machine.run() is is_complete


def test_other_documents_override_the_machines_own(machine):
    machine.declare(replace(SHOP, compose="of the group"), "file-group")
    machine.declare(SHOP)
    machine.run()
    assert machine.deployed == [{"compose.yaml": "of the group"}]


def test_no_file_of_the_machine_is_taken_for_an_uploaded_secret(machine, tmp_path):
    project = tmp_path / "upload/shop"
    project.mkdir(parents=True)
    (tmp_path / "private").write_text("of the machine")
    (project / "link").symlink_to(tmp_path / "private")
    (project / ".env").write_text("A=1")
    names = (".env", "link", "../../private", "missing")
    task = Task(action=Action.SECRETS, name="shop", compose_files=("shop/c",), named_files=names)
    assert secret_files.in_upload(machine.app, task, project.parent) == {".env": b"A=1"}
