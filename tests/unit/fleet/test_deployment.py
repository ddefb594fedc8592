"""`proa deploy` with the real tasks, on machines that are directories."""

import json
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from proa.cli.main import main
from proa.fleet import directory
from proa.lab.services.inbox import Inbox
from proa.ssh import earlier_releases, transfer
from proa.ssh.machines import Machine, connected
from proa.wire import tasks
from proa.wire.apps import Action, Outcome
from proa.wire.errors import ErrorKind, UserError
from proa.wire.health import Verdict
from proa.wire.tasks import Directory
from support import system_calls

FIRST = "192.0.2.10"
SECOND = "192.0.2.11"
DENIED = "root@192.0.2.10: Permission denied (publickey).\r\n"
NO_ROUTE = "ssh: connect to host 192.0.2.10 port 22: No route to host\r\n"


@pytest.fixture
def deploy(fleet, hosts, capsys, monkeypatch, request):
    """Return the command, for two machines that have just been installed."""
    monkeypatch.setattr("proa.fleet.first_machine.inputs._own_source", lambda: {"version": b"0"})
    if "network" not in request.fixturenames:  # its tasks take most of the time
        monkeypatch.setattr("proa.fleet.plan_network.steps", lambda *_: ())
    for host in fleet.machines.values():
        hosts.add(host, fleet.id, fleet.cloud_config.read_text())

    def run(*options, status=0):
        capsys.readouterr()
        actual = main(["deploy", *options])
        printed = "".join(capsys.readouterr())
        assert actual == status, printed
        return printed

    return run


def add_line(name, line="# changed"):
    with directory.load().directory.joinpath(name).open("a") as file:
        print(line, file=file)


@pytest.fixture
def network():
    """Let the command also connect the machines."""


@pytest.mark.usefixtures("network")
def test_a_dry_run_prints_what_the_next_run_sends(deploy, hosts):
    add_line("cloud-config.yaml")
    planned = [line.split() for line in deploy("--dry-run").splitlines() if "would get" in line]
    assert not (hosts.home / SECOND / "etc/proa").exists()
    sent = [line.split()[1:] for line in deploy().splitlines() if line.startswith("✓")]
    assert [[name, *what] for name, _, _, *what in planned] == [[n, *what] for n, _, *what in sent]
    assert "MACHINE_ALIAS=web-2" in (hosts.home / SECOND / "etc/proa/fleet/update.conf").read_text()
    assert (hosts.home / f"{FIRST}{Directory.RECIPE}/recipe.toml").exists()
    assert "Nothing has changed." in deploy()


def test_a_new_webhook_gets_test_messages_until_one_arrives(deploy):
    with Inbox() as inbox:
        add_line("server.env", f"PROA_WEBHOOK={inbox.url}/secret")
        assert "would get a test message" in deploy("--dry-run")
        inbox.is_down = True
        printed = deploy()
        assert "has not arrived: it has answered with status 502" in printed
        assert "secret" not in printed
        inbox.is_down = False
        assert "PROA_WEBHOOK has arrived" in deploy()
        assert "test message" not in deploy()
        add_line("server.env", f"PROA_WEBHOOK={inbox.url}/other")
        assert "PROA_WEBHOOK has arrived" in deploy()
    assert [message["kind"] for message in inbox.messages] == ["test", "test"]


def test_a_dry_run_names_mistyped_variables(deploy):
    add_line("server.env", "PROA_WEBHOK=\nWEBHOOK=\nPROA_TRACKER=\nhttps_proxy=\nTZ=UTC")
    assert [line for line in deploy("--dry-run").splitlines() if "ignores" in line] == [
        f"warning: Proa ignores {name} in server.env; did you mean PROA_WEBHOOK?"
        for name in ("PROA_WEBHOK", "WEBHOOK")
    ]


@pytest.fixture
def shop(fleet):
    """An application on the first machine."""
    (fleet.directory / "compose.yaml").write_text("name: shop\nservices: {web: {image: web}}")
    settings = {"domain": ["shop.example.org"]}
    fleet.apps["shop"] = directory.FleetApp(["compose.yaml"], ["web-1"], settings=settings)
    fleet.save()


@pytest.mark.usefixtures("shop")
def test_settings_without_a_file_get_the_whole_command(deploy):
    command = "proa deploy compose.yaml --name shop --backup"
    assert f"{command} /srv/restic\n" in deploy("--backup", "/srv/restic", status=2)
    assert f"{command} REPOSITORY\n" in deploy("--backup", "rest:https://a:b@host/", status=2)


@pytest.mark.usefixtures("shop")
def test_an_application_takes_its_settings_to_another_machine(deploy, hosts, monkeypatch):
    plans = []

    def perform(machine, task, *_):
        if task.action is Action.PLAN:
            plans.append(task)
        elif machine.name == "web-1":
            known = {"remembered": {"backup": "/srv/restic"}, "keys": {"a": "password"}}
            return Outcome(name="shop", revision=3, previous=3, **known)
        return Outcome(name="shop", verdict=Verdict.GOOD)

    monkeypatch.setattr(Machine, "perform", perform)
    deploy("compose.yaml", "web-2", "--dry-run")
    assert plans[-1].options == {"domain": ["shop.example.org"]}
    assert (plans[-1].remembered, plans[-1].keys) == ({"backup": "/srv/restic"}, {"a": "password"})
    hosts.reject(f"core@{FIRST}", NO_ROUTE)
    assert "add --backup" in deploy("compose.yaml", "web-2", "--dry-run")


def test_a_server_that_does_not_start_with_new_variables_is_no_success(deploy, fleet, monkeypatch):
    def wait_for_server(_):
        raise UserError("its update server does not answer", kind=ErrorKind.UNREACHABLE)

    deploy()
    monkeypatch.setattr("proa.fleet.access.wait_for_server", wait_for_server)
    (fleet.directory / "server.env").write_text("PROA_SERVE_OPTIONS=--unknown\n")
    deploy("--dry-run")
    assert "its update server does not answer" in deploy(status=16)


def test_a_file_that_was_changed_on_a_machine_is_noticed(deploy, hosts):
    deploy()
    (hosts.home / SECOND / "etc/proa/firewall/fleet").write_text("23\n")
    assert "web-2  has the update settings" in deploy()


def test_an_outdated_checkout_changes_nothing_unless_it_is_allowed_to(deploy, fleet, monkeypatch):
    deploy()
    behind = shutil.copytree(fleet.directory, fleet.directory.with_name("behind"))
    add_line("recipe.toml")
    assert "web-1  has the recipe" in deploy()
    monkeypatch.chdir(behind)
    assert "this directory lacks" in deploy(status=14)
    assert "web-1  has the recipe" in deploy("--allow", "outdated")
    monkeypatch.chdir(fleet.directory)
    assert "this directory lacks" in deploy(status=14)


def test_a_changed_setting_is_named_and_older_checkouts_cannot_undo_it(deploy, fleet):
    deploy()
    file = fleet.directory / "proa-fleet.json"
    before = file.read_text()
    file.write_text(
        json.dumps(json.loads(before.replace(': "certificate"', ': "new"')) | {"later": 1})
    )
    assert "web-2  has the update settings: certificate" in deploy()
    assert json.loads(file.read_text())["later"] == 1
    file.write_text(before)
    deploy(status=14)


def test_a_directory_that_has_only_lost_its_count_can_catch_up(deploy, fleet):
    deploy()
    fleet.save()
    deploy(status=14)
    deploy("--allow", "outdated")
    assert "Nothing has changed." in deploy()


def test_of_two_commands_at_once_one_undoes_its_change_and_stays_behind(deploy, hosts):
    deploy()
    before = directory.load().deployed
    add_line("cloud-config.yaml")
    count = hosts.home / FIRST / "etc/proa/fleet/deployed"
    (hosts.home / SECOND / "meanwhile").write_text(f"echo {before + 1} > {count}")
    assert "another command has just changed the fleet" in deploy(status=14)
    assert (hosts.home / SECOND / "commands").read_text().endswith("proactl config revert\n")
    assert directory.load().deployed == before


def test_the_others_get_their_changes_while_the_first_machine_is_gone(deploy, hosts):
    hosts.reject(f"core@{FIRST}", NO_ROUTE)
    add_line("cloud-config.yaml")
    printed = deploy(status=ErrorKind.UNREACHABLE.exit_status)
    assert "web-2  has cloud-config.yaml" in printed and "web-1  was skipped" in printed


def test_a_document_that_rejects_the_next_login_is_undone(deploy, hosts):
    add_line("cloud-config.yaml")
    root = hosts.home / SECOND
    (root / "meanwhile").write_text(f"echo '{DENIED}' > {root}/core@{SECOND}")
    assert "web-1" not in deploy(status=4).partition("it would lock you out")[2]
    assert (root / "commands").read_text().endswith("proactl config revert\n")


def test_a_machine_rejects_a_task_for_something_that_it_no_longer_has(deploy, fleet, tmp_path):
    deploy()
    archive = transfer.pack({"a": b""}, "new", tmp_path / "tar")
    with connected([fleet.address("web-1")]) as (machine,):
        before = machine.state()
        for task in (
            tasks.Configure(before.settings, replaces=None),
            tasks.CountChange(9, replaces=before.deployed - 1),
            tasks.TryCloudConfig(replaces="another"),
            tasks.ReplaceDirectory(Directory.RECIPE, replaces="another"),
        ):
            with pytest.raises(UserError, match="has just changed") as raised:
                machine.run(task, archive)
            assert raised.value.kind is ErrorKind.WRONG_STATE
        assert machine.state() == before


def test_half_an_archive_changes_nothing(deploy, hosts, monkeypatch):
    deploy()
    recipe = hosts.home / f"{FIRST}{Directory.RECIPE}"
    mark = (recipe / tasks.MARK).read_text()
    line = tasks.dump(tasks.ReplaceDirectory(Directory.RECIPE, mark), 10_000)
    monkeypatch.setenv("PROA_ROOT", str(hosts.home / FIRST))
    answer = subprocess.check_output(["task", "1"], input=line + b"only this")
    assert "incomplete" in json.loads(answer)["error"]
    assert sorted(path.name for path in recipe.parent.iterdir()) == ["fleet", "source"]
    assert (recipe / tasks.MARK).read_text() == mark


def test_a_second_command_waits_for_a_reservation_and_says_for_whom(deploy, fleet):
    waits = []
    is_waiting = threading.Event()

    def report(text):
        waits.append(text)
        is_waiting.set()

    def second_command():
        with other.reserved(tasks.ReserveApp("shop", "bob@desk"), report):
            waits.append("got it")

    with connected([fleet.address("web-1")] * 2) as (one, other):
        thread = threading.Thread(target=second_command)
        with one.reserved(tasks.ReserveApp("shop", "ann@laptop"), print):
            thread.start()
            assert is_waiting.wait(60) and "got it" not in waits
        thread.join(60)
    assert "ann@laptop" in waits[0] and waits[-1] == "got it"


def test_the_program_for_earlier_releases_needs_only_python(hosts, tmp_path):
    (tmp_path / "task.zip").write_bytes(earlier_releases.task_program())
    start = Path(system_calls.__file__).read_text()  # -S leaves out sitecustomize
    start += "import runpy, sys; runpy.run_path(sys.argv.pop(1), run_name='__main__')"
    command = [sys.executable, "-IS", "-c", start, tmp_path / "task.zip", str(tasks.VERSION)]
    environment = {"PROA_ROOT": hosts.add(FIRST, "0123"), "PATH": str(tmp_path)}
    answer = subprocess.check_output(command, input=tasks.dump(tasks.GetState()), env=environment)
    assert tasks.decode(tasks.State, json.loads(answer)["result"]).fleet_id == "0123"
    newer = subprocess.run([*command[:-1], str(tasks.VERSION + 1)], check=False)
    assert newer.returncode == tasks.TOO_OLD
