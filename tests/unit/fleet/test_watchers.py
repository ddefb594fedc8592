"""What `proa deploy` gives the machines, and what they then send to a real inbox."""

import json
import shutil
import subprocess
from dataclasses import replace

import pytest

from proa.cli.main import main
from proa.fleet import access, directory
from proa.lab.services.inbox import Inbox
from proa.machine.system.machine import System
from proa.machine.upkeep import first_machine
from proa.server.run import ServerSettings
from proa.wire.errors import UserError
from proa.wire.tasks import WATCH_FILE
from support import server

SETTINGS = "/etc/proa/fleet/settings.json"


@pytest.fixture
def inbox():
    with Inbox() as inbox:
        yield inbox


@pytest.fixture
def deploy(fleet, hosts, capsys, monkeypatch):
    """Return a function that writes server.env, and deploys."""
    monkeypatch.setattr("proa.fleet.first_machine.inputs._own_source", lambda: {"version": b"0"})
    monkeypatch.setattr("proa.fleet.plan_network.steps", lambda *_: ())  # they take long

    def run(text, status=0):
        for host in directory.load().machines.values():
            if not (hosts.home / host).exists():
                hosts.add(host, fleet.id, fleet.cloud_config.read_text())
        (fleet.directory / "server.env").unlink(missing_ok=True)
        if text is not None:
            (fleet.directory / "server.env").write_text(text)
        capsys.readouterr()
        assert main(["deploy"]) == status
        return "".join(capsys.readouterr())

    return run


def watching(hosts):
    """Return the hosts that have the webhook, and those to which each leaves the message."""
    files = hosts.home.glob(f"*{WATCH_FILE}")
    return {file.parents[3].name: json.loads(file.read_text())["earlier"] for file in files}


def test_three_machines_get_the_webhook_until_it_is_removed(deploy, fleet, hosts, inbox):
    fleet.machines |= {f"web-{number}": f"192.0.2.{number + 9}" for number in (3, 4, 5)}
    fleet.save()
    deploy(f"PROA_WEBHOOK={inbox.url}")
    second, third, fourth = "192.0.2.11", "192.0.2.12", "192.0.2.13"
    assert watching(hosts) == {second: [], third: [second], fourth: [second, third]}
    assert (hosts.home / f"{second}{WATCH_FILE}").stat().st_mode & 0o777 == 0o600
    assert inbox.url not in (fleet.directory / "proa-fleet.json").read_text()
    deploy(None)  # as a second person, who lacks the file
    assert len(watching(hosts)) == 3
    deploy("")
    assert watching(hosts) == {}


def test_the_message_names_the_applications_and_survives_outages(
    deploy, fleet, hosts, inbox, small_repository, tmp_path, monkeypatch
):
    fleet.apps["shop"] = directory.FleetApp(["compose.yaml"], ["web-1"])
    fleet.save()
    deploy(f"PROA_WEBHOOK={inbox.url}")
    inbox.messages.clear()
    monkeypatch.setattr(first_machine, "_is_up", lambda *_: False)  # no machine has an address
    root = hosts.home / "192.0.2.11"
    system = System(root)
    minutes = iter(range(100))

    def look(times=1):
        for _ in range(times):
            now = 60 * next(minutes)
            first_machine.run(replace(system, monotonic=lambda now=now: now))
        return [message["state"] for message in inbox.messages]

    settings = ServerSettings(small_repository, tmp_path / "server.db", port=0)
    with server.running(settings) as url:
        applied = json.loads(system.text(SETTINGS))
        system.path(SETTINGS).write_text(json.dumps(applied | {"server_url": url}))
        assert look() == []
    inbox.is_down = True
    assert look(8) == []
    inbox.is_down = False
    assert look(2) == ["firing"]
    message = inbox.messages[0]
    assert message["text"].startswith(
        "Proa: web-1, the first machine, does not answer. It runs shop."
    )
    assert (message["kind"], message["level"]) == ("first-machine-down", "bad")
    assert message["id"] and message["at"].endswith("Z")
    shutil.rmtree(root / "run")  # a reboot
    with server.running(replace(settings, port=int(url.rpartition(":")[2]))):
        assert look(2) == ["firing", "resolved"]


def test_a_heartbeat_that_the_monitor_does_not_know_has_not_arrived(deploy, inbox):
    printed = deploy(f"PROA_HEARTBEAT={inbox.heartbeat_url}-mistyped")
    assert "has not arrived: the monitor does not know" in printed and "mistyped" not in printed
    query = "?status=up&msg=OK&ping="  # as Uptime Kuma shows it
    assert "PROA_HEARTBEAT has arrived" in deploy(f"PROA_HEARTBEAT={inbox.heartbeat_url}{query}")
    assert inbox.heartbeats[0].endswith(query)
    assert "secret" not in deploy("PROA_HEARTBEAT=monitor/secret", status=2)


def test_secrets_that_git_would_commit_get_a_warning(deploy, fleet):
    subprocess.run(["git", "init", "-q"], check=True)
    assert "git does not ignore" not in deploy("")
    subprocess.run(["git", "add", "--force", "server.env"], check=True)
    assert "git does not ignore server.env" in deploy("")


@pytest.mark.parametrize(
    ("printed", "is_dead"),
    [
        ("ssh: connect to host 192.0.2.10 port 22: Connection timed out", True),
        ("ssh: connect to host 192.0.2.10 port 22: No route to host", True),
        ("core@192.0.2.10: Permission denied (publickey).", False),
    ],
)
def test_only_a_machine_that_does_not_answer_should_be_replaced(fleet, hosts, printed, is_dead):
    hosts.add("192.0.2.10")
    hosts.reject("core@192.0.2.10", printed)
    with pytest.raises(UserError) as caught:
        access._Tunnel(fleet).open()
    assert (caught.value.message == "web-1, the first machine, does not answer") is is_dead
    assert ("--restore" in caught.value.hint) is is_dead
