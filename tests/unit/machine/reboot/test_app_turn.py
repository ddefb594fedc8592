"""The update of an application and a reboot never use a machine's turn at the same time."""

import pytest

from proa.machine import apps
from proa.machine.reboot import app_turn, gates, manager
from proa.machine.reboot.lock import FleetLock
from proa.machine.system import FetchError
from proa.machine.system.machine import System
from proa.machine.update.settings import Config

CONFIG = Config(reboot_strategy="fleet-lock", fleet_lock="https://locks.example")


@pytest.fixture
def system(tmp_path, monkeypatch):
    for directory in ("var/lib/proa", "usr/lib"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "usr/lib/os-release").write_text("IMAGE_VERSION=1.0.0\n")
    monkeypatch.setattr(gates, "find", lambda *_: None)
    return System(tmp_path)


@pytest.fixture
def requests(monkeypatch):
    """Return the requests that the FleetLock server gets. It grants all."""
    seen = []

    def post(_lock, action, _forced=False):
        seen.append(action)
        return ""

    monkeypatch.setattr(FleetLock, "_post", post)
    return seen


def test_a_reboot_waits_until_the_turn_is_given_back(system, requests):
    reboot = gates.Reboot("1.0.0", "1.0.0", 0, by="alice")
    assert app_turn.take(system, CONFIG, "shop", 0) == ""
    assert gates.blocker(system, CONFIG, reboot).reason == "an application is being updated"
    app_turn.release(system, CONFIG)
    assert gates.blocker(system, CONFIG, reboot) is None
    assert requests == ["pre-reboot", "steady-state"]


def test_the_turn_of_a_reboot_is_neither_used_nor_given_back(system, requests):
    system.path(manager.PERMISSION).write_text("{}")
    assert app_turn.take(system, CONFIG, "shop", 0) == "this machine reboots first"
    app_turn.release(system, CONFIG)
    assert requests == []


@pytest.mark.usefixtures("requests")
def test_a_turn_is_remembered_while_its_server_is_down_and_still_in_use(system, monkeypatch):
    app_turn.take(system, CONFIG, "shop", 0)
    monkeypatch.setattr(FleetLock, "_post", lambda *_: "the server answered 503")
    with pytest.raises(FetchError):
        app_turn.release(system, CONFIG)
    assert system.path(apps.TURN).exists()
    app_turn.release(system, Config())
    assert not system.path(apps.TURN).exists()
