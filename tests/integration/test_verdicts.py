"""Verdicts, with a real server and repository, and a machine made of files."""

import asyncio
import json
from dataclasses import astuple, replace
from unittest.mock import ANY

import pytest

from proa.cli.main import main as proa
from proa.factory.signing import keys
from proa.machine.reboot.service import Service
from proa.machine.system.errors import Code
from proa.machine.system.machine import running
from proa.machine.update import judging, settings
from proa.machine.update.server import Server
from proa.machine.update.state import Event, Store
from proa.server import context
from proa.server.monitoring import workload
from proa.wire import manifest
from support.machine import make_release
from support.updater import world_at

BACKUP = "backup.service loaded failed failed Backup\n"


@pytest.fixture
def world(tmp_path, monkeypatch):
    """A machine on which 1.1.0 is staged."""
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with world_at(tmp_path) as world:
        world.publish(make_release("1.0.0"))
        world.ship(make_release("1.1.0"))
        assert world.proactl("update") == 0
        yield world


def state(world):
    return Store(world.system).load()


def shown(world, capsys):
    """Return the output of `proactl status` and `proa machines`, without an update check."""
    assert ("systemctl", "start", "--no-block", "proa-reboot.service") in world.machine.commands
    asyncio.run(Service(world.system).step())
    capsys.readouterr()
    world.proactl("status")
    status = capsys.readouterr().out
    proa(["machines", "--db", str(world.database)])
    return status, capsys.readouterr().out


def compared(world):
    """Return the verdict and the most important part that the server has."""
    with context.opened(world.database, world.repository) as fleet:
        result = workload.workload(fleet, world.system.text("/etc/machine-id"))
    return result.verdict, *astuple(result.parts[0])


def test_what_was_already_broken_is_named_and_the_version_is_committed(world, capsys):
    world.machine.failed_units = BACKUP
    world.machine.boot_until_stable()
    sentence = "1.1.0 is good: nothing is worse than before; already broken: unit backup.service"
    assert all(sentence in text for text in shown(world, capsys))
    assert compared(world) == ("good", "unit backup.service", "failed", "failed", ANY, False)


def test_the_status_shows_a_problem_for_as_long_as_it_lasts(world, capsys):
    world.machine.boot_until_stable()
    world.machine.failed_units = BACKUP
    assert "Health    unit backup.service failed" in shown(world, capsys)[0]
    world.machine.failed_units = ""
    assert "Health    healthy" in shown(world, capsys)[0]


@pytest.mark.parametrize("damage", ["no server", "wrong server", "other keys"])
def test_a_version_that_cannot_update_is_rolled_back(world, capsys, damage):
    path, content = {
        "no server": ("etc/proa/update.conf", b""),
        "wrong server": ("etc/proa/update.conf", f"SERVER={world.url}/wrong".encode()),
        "other keys": (
            "usr/share/proa/root.json",
            keys.init(world.path / "other", world.now).read_bytes(),
        ),
    }[damage]
    file, trusted = world.machine.root / path, world.system.state_dir / "tuf/root.json"
    original = file.read_bytes()
    while world.machine.boot().version == "1.1.0":
        file.write_bytes(content)
        assert world.machine.check_health().reboot
    file.write_bytes(original)
    world.machine.check_health()
    assert "1.1.0" in state(world).failed
    assert trusted.read_bytes() == world.anchor.read_bytes()
    assert all("the machine cannot update" in text for text in shown(world, capsys))
    assert compared(world) == ("bad", "updater", "healthy", ANY, ANY, True)


def test_an_update_server_that_goes_down_is_not_the_versions_fault(world):
    world.machine.shut_down()
    world.wire.missing = "/v1/update/"
    world.machine.boot_until_stable()
    assert (state(world).outcome.verdict, state(world).failed) == ("inconclusive", {})
    world.wire.missing = "never"
    world.proactl("health")
    assert world.proactl("update", "--scheduled") == 0
    world.machine.boot_until_stable()
    assert world.machine.running.version == "1.1.0"


def test_an_update_server_that_was_down_before_does_not_count(world):
    world.wire.missing = "/v1/update/"
    world.machine.boot_until_stable()
    assert world.machine.running.version == "1.1.0"


def test_an_inconclusive_version_gets_three_attempts_and_its_damage_keeps_counting(world, capsys):
    world.machine.shut_down()
    world.machine.failed_units = BACKUP
    for attempt, code in ((1, 0), (2, 0), (3, Code.FAILED_BEFORE)):
        world.machine.boot_until_stable()
        sentence = "1.1.0 is inconclusive: unit backup.service failed, also after the rollback"
        sentence += f" (attempt {attempt} of 3)"
        assert all(sentence in text for text in shown(world, capsys))
        assert compared(world) == ("inconclusive", "unit backup.service", ANY, "failed", ANY, True)
        assert world.proactl("update", "--scheduled") == code
        assert (state(world).candidate, state(world).failed) == (None, {})
        world.machine.now += 4 * 3600
        assert world.proactl("update", "--scheduled") == code
    assert world.proactl("update", "--force") == 0
    world.machine.boot_until_stable()
    assert world.machine.running.version == "1.1.0"


def test_a_damaged_boot_image_does_not_start_and_is_replaced(world):
    (world.system.esp / "proa/staged-b.efi").write_bytes(b"")
    assert world.machine.boot().version == "1.0.0"
    assert world.proactl("update") == 0
    assert world.machine.boot().version == "1.1.0"


def fail_elsewhere(world):
    other = replace(world.system, root=world.path / "other")
    other.path("/etc").mkdir(parents=True)
    other.path("/etc/machine-id").write_text("web-2")
    Store(other).update(events=(Event(3, 0, 44, "1.0.0", "no shop", "1.1.0"),))
    Server(other, settings.read(world.system), running(world.system)).deliver(Store(other))


def withdraw(world):
    places = ("--repo", str(world.repository), "--keys", str(world.path / "keys"))
    assert proa(["repo", "withdraw", "1.1.0", *places]) == 0


@pytest.mark.parametrize("event", [fail_elsewhere, withdraw, lambda world: world.offer("1.0.0")])
@pytest.mark.parametrize("checked", [False, True])
def test_a_version_that_must_not_start_is_unstaged(world, event, checked):
    event(world)
    world.proactl("update", "--check")
    assert state(world).candidate is not None
    if checked:
        assert world.proactl("update") == 0
        assert state(world).candidate is None
    assert world.machine.boot().version == "1.0.0"
    assert state(world).candidate is None


@pytest.mark.parametrize("command", ["reboots resume stable", "machines remove web-2", ""])
def test_the_owner_can_end_or_override_a_block(world, command):
    fail_elsewhere(world)
    world.proactl("update")
    world.wire.requests.clear()
    if command:
        assert proa([*command.split(), "--db", str(world.database)]) == 0
    world.proactl("update", *(() if command else ("--force",)))
    assert world.machine.boot().version == "1.1.0"
    assert not any(path.endswith(manifest.USR) for _, path, _ in world.wire.requests)


def test_the_deadline_follows_the_owners_timeout(world):
    world.configure(HEALTH_TIMEOUT="1800")
    world.machine.boot()
    timer = world.machine.up
    assert judging.at_deadline(world.system, print).reboot
    assert world.machine.up - timer == 1200


def test_publishing_warns_of_a_release_that_has_lost_its_server(world, capsys):
    for version, server in (("1.2.0", "0123"), ("1.3.0", "disabled")):
        file = make_release(version).write(world.path / version) / manifest.MANIFEST
        file.write_text(
            json.dumps(json.loads(file.read_text()) | {"inputs": {"update server": server}})
        )
        places = ("--repo", str(world.repository), "--keys", str(world.path / "keys"))
        assert proa(["publish", str(file.parent), *places, "--no-payloads"]) == 0
        assert ("sets os.server" in capsys.readouterr().err) == (server == "disabled")
