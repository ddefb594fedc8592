"""Test signed reports, and the health after a commit, with a real server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa.machine.commands import status
from proa.machine.disks import status as disks
from proa.machine.update import ENROL_TOKEN, REPORT_KEY
from proa.server.fleet import context, machines, rollouts, tokens
from proa.server.model import Stage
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
