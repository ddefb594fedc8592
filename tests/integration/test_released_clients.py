"""The `proa` command of each released commit reads today's server, and today's a later one."""

from __future__ import annotations

import dataclasses
import json
import shutil
import typing
from enum import Enum
from types import SimpleNamespace

import httpx
import pydantic_core
import pytest

from proa.client import connect, results
from proa.server import operations
from proa.server.accounts import tokens, users
from proa.server.model import Stage, Status
from proa.server.monitoring.issue import IssueKind
from proa.server.run import ServerSettings
from proa.server.store import machines as stored
from proa.server.updates import autopilot, machines, rollouts
from proa.server.web import earlier_clients
from proa.wire import omaha
from proa.wire.app_report import AppHealth, AppWarning, ReportedApp, WarningKind
from support import answers, fleet, released
from support import server as servers
from support.hosts import Host

# How the stages that are not stored come about.
DERIVED = {
    Stage.UNREACHABLE: {"stage": Stage.OFFERED, "missing": 1},
    Stage.SILENT: {"stage": Stage.COMMITTED, "missing": 1},
    Stage.ABSENT: {"stage": Stage.HEALTHY, "missing": 1, "off": 1},
}
STAGES = [stage for stage in Stage if stage]

# Each also runs with --json.
READING = (
    *("status --fleet", "machines", "machines --problems", "rollout", "rollout --all"),
    *(f"why is-{stage}" for stage in STAGES),
    *("channel list", "group list", "reboots", "cluster list", "token list", "user list"),
    *("activity", "repo list", "audit", "changes 1.0.0 1.2.0", "apps"),
)
CHANGING = (
    *("machines label is-absent a=b", "machines pin is-absent", "machines unpin is-absent"),
    *("machines approve is-absent", "rollout stop alpha", "rollout continue alpha --force"),
    *("group set shop --channel alpha", "channel set beta 1.1.0", "token create ci --scope view"),
    *("token revoke ci", "user add eve --role view", "user remove eve"),
)
LINES = (*READING, *(f"{line} --json" for line in READING), *CHANGING)
# These exit with another status than 0, because the fleet has problems.
STATUSES = {"status": 4}

# One process for all lines is much faster.
RUN = """
import contextlib, io, json, sys
from proa.cli.main import main
done = {}
for line in json.load(sys.stdin):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        with contextlib.redirect_stderr(io.StringIO()) as err:
            status = main(line.split())
    done[line] = {"status": status, "out": out.getvalue(), "err": err.getvalue()}
print(json.dumps(done))
"""


def fill(server: fleet.Server) -> None:
    """Make a fleet with every stage, status, health of an application, and warning."""
    server.point("alpha", "1.0.0")
    names = [*(f"is-{stage}" for stage in STAGES), *(f"has-{status}" for status in Status), "host"]
    for name in names:
        server.ask(fleet.app(name, machine_alias=name), server.signature(name))
    machines.approve_all(server.context)
    failed = omaha.Event(3, 0, 44, reason="no shop", error_version="1.1.0")
    server.ask(fleet.app("pending", events=(failed,)))
    warnings = tuple(AppWarning(kind, f"{kind} today") for kind in WarningKind)
    apps = [ReportedApp(name=health, health=health, warnings=warnings) for health in AppHealth]
    fleet.report_apps(server, "host", *apps, signed=server.signature("host"))
    rollout = rollouts.start_rollout(server.context, "alpha", "1.2.0")

    changes = {f"has-{status}": {"status": status} for status in Status}
    for stage in STAGES:
        place = {"rollout": rollout.id, "wave": 1, "stage": stage, "problem": "no shop"}
        changes[f"is-{stage}"] = place | DERIVED.get(stage, {})
    with server.store.write() as db:
        by_id = stored.get(db, changes)
        stored.save(db, [(old, old._replace(**changes[name])) for name, old in by_id.items()])

    fleet.reported_cluster(server.context, degraded=True)
    autopilot.report_run(server.context, "alpha", False, "no mirror")
    for scope in tokens.Scope:
        tokens.create_token(server.context, f"may-{scope}", scope)
    for role in users.Role:
        users.add_user(server.context, f"may-{role}", role)


@pytest.fixture
def served(in_memory, small_repository, new_sqlite_file, monkeypatch):
    """Run the server, and yield the variables that lead a command to it."""
    database = shutil.copy(new_sqlite_file, in_memory / "server.db")
    with fleet.opened(database, small_repository) as server:
        fill(server)
        token = tokens.create_token(server.context, "alice", tokens.Scope.ADMIN).token
    # Otherwise, the rollout would change while the commands read it.
    monkeypatch.setattr(fleet.Supervisor, "tick", lambda *_: None)
    settings = ServerSettings(small_repository, database, port=0, clock=lambda: fleet.START)
    with servers.running(settings) as url:
        variables = {"PROA_SERVER": url, "PROA_TOKEN": token, "PROA_HOME": str(in_memory / "home")}
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield variables


def run_released(commit, lines):
    """Run those of the lines whose command and flags a release has. Check their exit statuses."""
    known = released.recorded(commit, "commands", list)

    def exists(line):
        command, *words = line.split()
        flags = (f"proa {command} {word}" for word in words[:1] if word.startswith("--"))
        return known >= {f"proa {command}", *flags}

    stdin = json.dumps(list(filter(exists, lines)))
    printed = json.loads(released.python(released.sources(commit), "-c", RUN, stdin=stdin))
    done = {line: SimpleNamespace(**result) for line, result in printed.items()}
    assert failures(done) == {}
    return done


def failures(done):
    return {
        line: (result.status, result.err)
        for line, result in done.items()
        if result.status != STATUSES.get(line.split()[0], 0)
    }


@pytest.mark.parametrize("commit", released.SINCE_0_2_0)
def test_a_released_command_reads_and_changes_the_fleet(served, commit):
    with connect() as server:
        assert {machine.stage for machine in server.machines()} >= set(STAGES)
        (rollout,) = server.rollouts()
    assert (rollout.waves[0].healthy, rollout.waves[0].stages[Stage.ABSENT]) == (2, 1)

    done = run_released(commit, LINES)
    listed = {machine["alias"]: machine for machine in json.loads(done["machines --json"].out)}
    wave = json.loads(done["rollout --json"].out)[0]["waves"][0]
    assert (wave["healthy"], listed["is-absent"]["missing"]) == (2, True)
    assert sum(wave["stages"].values()) == wave["machines"]
    if commit in released.STRICT_CLIENTS:
        assert (listed["is-absent"]["stage"], wave["stages"]["healthy"]) == ("healthy", 2)


@pytest.mark.parametrize("commit", released.STRICT_CLIENTS[-1:])
def test_a_released_command_shows_problems_of_kinds_that_came_later(served, commit, monkeypatch):
    with connect() as server:
        texts = [issue.text for issue in server.status().issues]
    for enumeration in earlier_clients.KNOWN:
        monkeypatch.setitem(earlier_clients.KNOWN, enumeration, frozenset({"certificate"}))
    done = run_released(commit, ["status --fleet --json", "status --fleet", "machines", "apps"])
    issues = json.loads(done["status --fleet --json"].out)["issues"]
    assert [(issue["kind"], issue["text"]) for issue in issues] == [(None, text) for text in texts]
    assert "certificate today" in done["apps"].out
    assert "backup-failed" not in done["apps"].out


def enumerations(annotation, result):
    """Add the enumerations in a type to ``result``, by their values."""
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        result[tuple(annotation)] = annotation
    is_record = dataclasses.is_dataclass(annotation)
    fields = typing.get_type_hints(annotation).values() if is_record else ()
    for part in (*typing.get_args(annotation), *fields):
        enumerations(part, result)
    return result


@pytest.fixture(scope="module")
def sent():
    """Return the schemas of each place, with the values that are sent to earlier clients."""
    classes = {}
    for operation in operations.ROUTES:
        enumerations(typing.get_type_hints(operation)["return"], classes)
    places = answers.places()
    for schemas in places.values():
        for schema in schemas:
            if "enum" in schema:
                members = list(classes[tuple(schema["enum"])])
                schema["enum"] = earlier_clients.translate(members)
    return places


@pytest.mark.parametrize("commit", released.STRICT_CLIENTS)
def test_no_answer_can_have_a_value_that_a_released_command_rejects(sent, commit):
    accepted = json.loads(released.python(released.sources(commit), answers.__file__))
    rejected = {}
    for place, old_schemas in accepted.items():
        assert place in sent, f"{place} is gone"
        for schema in sent[place]:
            old = next((old for old in old_schemas if old["type"] == schema["type"]), None)
            assert old, f"{place} can now be {schema['type']}"
            if "enum" in old:
                for value in set(schema.get("enum", ["any text"])) - set(old["enum"]):
                    rejected[f"{schema['title']}: {value}"] = place
    assert not rejected, "add these to SUBSTITUTES in server/web/earlier_clients.py"


def test_the_header_asks_for_all_values(served, monkeypatch):
    monkeypatch.setitem(earlier_clients.KNOWN, IssueKind, frozenset())

    def kinds(headers):
        url = f"{served['PROA_SERVER']}{operations.PREFIX}/status"
        headers["Authorization"] = f"Bearer {served['PROA_TOKEN']}"
        status = httpx.get(url, headers=headers, trust_env=False).json()
        return {issue["kind"] for issue in status["issues"]}

    assert kinds({}) == {None}
    assert "app-backup-failed" in kinds({"Proa-All-Values": "true"})


def from_later_server(value):
    """Return a result in which each value of an enumeration is unknown."""
    if isinstance(value, Enum):
        return f"later-{value.value}"
    if dataclasses.is_dataclass(value):
        return from_later_server(vars(value))
    if isinstance(value, dict):
        return dict(from_later_server(list(value.items())))
    return list(map(from_later_server, value)) if isinstance(value, list | tuple) else value


def test_this_command_accepts_the_values_of_a_later_server(served, in_memory, monkeypatch):
    read = results.read

    def read_later(operation, content):
        return read(operation, pydantic_core.to_json(from_later_server(read(operation, content))))

    monkeypatch.setattr(results, "read", read_later)
    host = Host(in_memory / "home", served)
    done = {line: host.run(line) for line in LINES}
    assert failures(done) == {}
    assert json.loads(done["why is-absent --json"].out)["machine"]["stage"] == "later-absent"
    assert "later-waiting" in done["rollout"].out
