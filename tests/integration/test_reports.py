"""Test signed reports, the health in them, and shutdowns with a real server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa.machine.commands import status
from proa.machine.disks import status as disks
from proa.machine.system import downloads
from proa.machine.system.errors import Code
from proa.machine.update import ENROL_TOKEN, REPORT_KEY, leaving
from proa.server import context
from proa.server.accounts import tokens
from proa.server.model import Stage
from proa.server.monitoring.workload import present_health
from proa.server.updates import machines, rollouts
from proa.wire import omaha
from support.machine import make_release
from support.updater import World, world_at


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with world_at(tmp_path) as world:
        world.ship(make_release("1.0.0"))
        yield world


def trust(world: World) -> str:
    assert world.proactl("update", "--scheduled") == 0
    return status.gather(world.system).trust


def enrol(world: World) -> None:
    with context.opened(world.database, world.repository) as fleet:
        new = tokens.create_token(fleet, "web", tokens.Scope.ENROL)
    world.system.path(ENROL_TOKEN).write_text(new.token)
    assert trust(world) == "signed"


def test_the_status_names_the_command_that_approves_the_machine(world: World) -> None:
    assert trust(world) == "pending"
    shown = status.gather(world.system)
    assert f"proa machines approve {shown.name}" in status.as_text(shown)
    assert shown.key == world.listed()[0].public_key
    with context.opened(world.database, world.repository) as fleet:
        machines.approve_machines(fleet, [shown.name])
    assert trust(world) == "signed"
    world.system.path(REPORT_KEY).unlink()
    assert trust(world) == "rejected"


def test_a_machine_reports_its_variant_and_its_disks(world: World, monkeypatch) -> None:
    world.system.path("/usr/share/proa/variant").write_text("amd64-cloud\n")
    monkeypatch.setattr(disks, "problem", lambda _: "the mirror has lost a disk")
    trust(world)
    (listed,) = world.listed()
    assert (listed.variant, listed.disk_problem) == ("amd64-cloud", "the mirror has lost a disk")


def test_a_machine_enrols_again_at_once_if_the_server_loses_its_key(world: World) -> None:
    enrol(world)
    with context.opened(world.database, world.repository) as fleet:
        machines.revoke_machines(fleet, [world.listed()[0].id])
    assert trust(world) == "signed"


def test_a_restored_machine_continues_above_the_servers_number(world: World) -> None:
    enrol(world)
    shutil.rmtree(world.system.run_dir)
    (world.system.state_dir / "report.number").unlink()
    world.wire.requests.clear()
    assert trust(world) == "signed"
    assert len(world.wire.requests) == 2


def test_a_rollout_learns_what_has_become_worse_after_the_commit(world: World) -> None:
    enrol(world)
    world.machine.failed_units = "backup.service loaded failed failed Backup\n"
    world.publish(make_release("1.1.0"))
    with context.opened(world.database, world.repository) as fleet:
        rollouts.start_rollout(fleet, "stable", "1.1.0")
    trust(world)
    world.machine.boot_until_stable()
    for failed, stage in (("", Stage.COMMITTED), ("web.service loaded failed\n", Stage.UNHEALTHY)):
        world.machine.failed_units += failed
        trust(world)
        assert world.listed()[0].stage is stage


@pytest.fixture
def sent(monkeypatch) -> list[omaha.AppRequest]:
    """Return a list to which the machine's requests are added."""
    requests, post = [], downloads.post

    def record(url, body, *more):
        requests.extend(omaha.load_request(body).apps)
        return post(url, body, *more)

    monkeypatch.setattr(downloads, "post", record)
    return requests


def stored(world: World):
    with context.opened(world.database, world.repository) as fleet, fleet.store.read() as db:
        return context.find_machine(db, world.system.text("/etc/machine-id"))


def test_the_full_report_is_sent_when_it_changes_or_the_server_lacks_it(world: World, sent) -> None:
    def full_reports() -> list[bool]:
        sent.clear()
        trust(world)
        return [bool(request.health_report) for request in sent]

    assert full_reports() == [True]
    assert full_reports() == [False]
    with context.opened(world.database, world.repository) as fleet:
        machines.approve_all(fleet)
    assert full_reports() == [False, True]
    world.machine.failed_units = "web.service loaded failed failed Web\n"
    assert full_reports() == [True]
    assert full_reports() == [False]
    with context.opened(world.database, world.repository) as fleet:
        present = present_health(fleet, stored(world).machine_id)
    assert (present.health, present.parts[0].problem) == ("unhealthy", "unit web.service failed")


def test_no_request_follows_the_report_of_a_shutdown(world: World, sent) -> None:
    leaving.leave(world.system)
    assert not sent  # the server does not know the machine
    enrol(world)
    world.machine.restarting = True
    leaving.leave(world.system)
    assert world.proactl("update", "--scheduled") == Code.SERVER_UNREACHABLE
    assert (sent[-1].leaving, stored(world).off) == (True, 1)

    world.machine.restarting = False  # the shutdown was cancelled
    trust(world)
    assert stored(world).off == 0


def test_a_request_says_when_the_reboot_window_opens(world: World, sent) -> None:
    url = f"{world.url}/v1/update/"
    world.machine.now += 8 * 3600 - world.machine.now % 86400  # 08:00 UTC
    for windows in ("", "07:30 UTC +1h", "12:00 UTC +1h; 10:00 UTC +1h"):
        world.configure(SERVER=url, GROUP="stable", REBOOT_WINDOWS=windows)
        trust(world)
    assert [request.window_in for request in sent] == [None, 0, 7200]


def test_the_status_says_why_the_enrolment_token_was_refused(world: World) -> None:
    with context.opened(world.database, world.repository) as fleet:
        new = tokens.create_token(fleet, "web", tokens.Scope.ENROL)
        tokens.revoke_token(fleet, "web")
    world.system.path(ENROL_TOKEN).write_text(new.token)
    assert trust(world) == "pending"
    shown = status.gather(world.system)
    assert "token web" in shown.enrolment_problem
    assert shown.enrolment_problem in status.as_text(shown)
