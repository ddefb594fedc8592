"""No turn takes down the last healthy copy of an application that has several."""

import json
from dataclasses import replace

import pytest

from proa.machine.cluster import app_health
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.members import MACHINES
from proa.machine.fleet import store
from proa.machine.reboot import turns
from proa.machine.reboot.turns import Place, Situation
from proa.machine.system.machine import System
from proa.machine.update import observation
from proa.wire import health_report
from proa.wire.app_report import AppHealth, ReportedApp
from proa.wire.fleet_map import Copy, FleetMap

ME = Place("web-1", "stable")
LAST_COPY = "no other copy of shop is healthy"


def reason(machines, me=ME, started=()):
    """Return why web-1 must wait if web-2 has the other copy of the shop."""
    up = {MACHINES + name: KeyValue(json.dumps(value), 1, 1) for name, value in machines.items()}
    now = Situation({}, started, ["web-1"], machines=up, other_copies={"shop": ["web-2"]})
    blocker = turns.blocker(now, me)
    return blocker.reason if blocker else ""


@pytest.mark.parametrize(
    ("machines", "expected"),
    [
        ({"web-2": {"healthy_apps": ["shop"]}}, ""),
        ({"debian-4f2c81": {"fleet_name": "web-2", "healthy_apps": ["shop"]}}, ""),
        ({"web-2": {"format": 2}}, ""),  # release 0.3.0
        ({"web-2": {"healthy_apps": ["blog"]}}, LAST_COPY),
        ({"web-3": {"healthy_apps": ["shop"]}}, LAST_COPY),  # the map has no copy there
        ({}, LAST_COPY),
    ],
)
def test_a_reboot_needs_a_healthy_copy_on_another_machine(machines, expected):
    assert reason(machines) == expected


def test_a_copy_does_not_count_once_its_machine_has_its_turn():
    other_group = [Place("web-2", "canary", ticket="t")]
    assert reason({"web-2": {"healthy_apps": ["shop"]}}, started=other_group) == LAST_COPY


def test_the_update_of_an_application_waits_only_for_its_own_copies():
    assert reason({}, replace(ME, app="shop")) == LAST_COPY
    assert reason({}, replace(ME, app="blog")) == ""


@pytest.fixture
def system(tmp_path, monkeypatch):
    monkeypatch.setattr(System, "boot_id", "boot")
    monkeypatch.setattr(store, "own_name", lambda _: "web-1")
    apps = {
        "shop": {"web-1": Copy(), "web-2": Copy()},
        "single": {"web-1": Copy()},
        "moved": {"web-1": Copy(), "web-2": Copy(moved_to="web-1")},
        "elsewhere": {"web-2": Copy(), "web-3": Copy()},
    }
    monkeypatch.setattr(store, "read", lambda _: FleetMap(apps=apps))
    return System(tmp_path)


@pytest.mark.parametrize(
    ("health", "is_protected"),
    [(AppHealth.HEALTHY, True), (AppHealth.STARTING, True), (AppHealth.UNHEALTHY, False)],
)
def test_only_a_working_copy_of_several_is_protected(system, health, is_protected):
    apps = [ReportedApp(name=name, health=health) for name in ("shop", "single", "moved")]
    report = health_report.dump(health_report.HealthReport(apps=tuple(apps)))
    observation.save(system, observation.Observation("boot", report=report))
    assert app_health.other_copies(system) == ({"shop": {"web-2"}} if is_protected else {})
    is_announced = "shop" in app_health.description(system)["healthy_apps"]
    assert is_announced == (health is AppHealth.HEALTHY)


def test_before_the_first_observation_a_copy_is_protected_but_not_announced(system):
    assert app_health.other_copies(system) == {"shop": {"web-2"}}
    assert app_health.description(system)["healthy_apps"] == []
