"""Test what a machine reports about its cluster."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from proa.machine.cluster import group, services, summary
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.members import Health, MachineHealth
from proa.machine.cluster.tasks import reporting
from proa.machine.reboot import turns
from proa.wire import cluster_state
from proa.wire.cluster_state import GroupState, Instance, Machine, Reboot, Report, Service


def entries(prefix: str, values: dict[str, object]) -> dict[str, KeyValue]:
    return {prefix + key: KeyValue(json.dumps(value), 1, 1) for key, value in values.items()}


def test_the_agent_reports_as_often_as_the_server_expects() -> None:
    assert reporting._INTERVAL_SECONDS == cluster_state.INTERVAL_SECONDS


def test_invalid_keys_are_no_services() -> None:
    keys = {
        "shop/web-1:80": {"address": "10.0.0.1", "port": 80},
        "shop/web-2:80": {"address": "fd00::2", "port": 80},
        "shop/web-3:80": {"address": "<b>", "port": 80},
        "shop/web-4:80": {"address": "10.0.0.4"},
        "no name/web-1:80": {"address": "10.0.0.1", "port": 80},
        "other": "text",
    }
    instances = [Instance("web-1", "10.0.0.1:80"), Instance("web-2", "[fd00::2]:80")]
    assert summary.of_services(entries(services.SERVICES, keys)) == [Service("shop", 2, instances)]


def test_groups_are_described_without_their_configuration() -> None:
    keys = {
        "db/versions/1": "password: secret",
        "db/machines/db-1": {"version": 1},
        "db/machines/db-2": {"version": 1},
        "web/versions/2": "password: secret",
        "web/failed/2": {"machine": "web-1", "reason": "invalid value 'secret'"},
        "unconfigured/reboot": "signed",
    }
    up = entries("", {"db-1": {"group": "db"}, "web-1": {"group": "web"}})
    assert summary.of_groups(entries(group.GROUPS, keys), up) == [
        GroupState(
            name="web",
            version=2,
            summary="Stopped after it failed on web-1; applied on 0 of 1 machine.",
            ok=False,
            reason="invalid value (hidden)",
        ),
        GroupState("db", 1, "Applied on 1 of 1 machine; 1 more is down.", True),
    ]
    rebooting = summary.of_groups(entries(group.GROUPS, keys), up, {"db-2"})
    assert rebooting[1].summary == "Applied on 1 of 1 machine."


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        ("container web doesn't start", "container web doesn't start"),
        ("""line 3: "it's secret" is no port""", "line 3: (hidden) is no port"),
        ("invalid value 'cut off secr", "invalid value (hidden)"),
        ("""'a' or "secret" fails""", "(hidden)"),
    ],
)
def test_a_reason_lacks_what_it_quotes(reason: str, shown: str) -> None:
    keys = {"web/versions/1": "", "web/failed/1": {"machine": "web-1", "reason": reason}}
    assert summary.of_groups(entries(group.GROUPS, keys), {})[0].reason == shown


def test_started_reboots_are_reported_unless_their_keys_are_invalid() -> None:
    keys = {"b": {"since": 20}, "a": {"since": 10}, "c": {"since": "x"}, "d e": {"since": 5}}
    reboots = summary.of_reboots(entries(turns.STARTED, keys))
    assert reboots == [Reboot("a", 10), Reboot("b", 20)]


def test_the_report_of_a_large_cluster_fits_and_keeps_the_members_and_the_problems() -> None:
    names = [f"{number:063}" for number in range(300)]
    states = [MachineHealth(name, "client") for name in names]
    states += [MachineHealth("y", "client", "does not answer"), MachineHealth("z", "leader")]
    place = {"address": ":".join(["fd00"] * 8), "port": 65535}
    announced = {f"{one}/{machine}:1": place for one in names[:60] for machine in names[:30]}
    failed = {"machine": "x" * 500, "reason": "\\" * 500}
    groups = {f"{name}/{kind}/1": failed for name in names for kind in ("versions", "failed")}
    health = summary.of_health(Health(states, True, ["NOSPACE on z"] * 20))
    whole = replace(
        health,
        services=summary.of_services(entries(services.SERVICES, announced)),
        groups=summary.of_groups(entries(group.GROUPS, groups), {}),
    )
    body = cluster_state.dump(Report("key", 1, whole)).encode()
    assert len(body) < cluster_state.MAX_BYTES
    received = cluster_state.load(body).summary
    assert received.machines[:2] == (Machine("z", "leader", True), Machine("y", "client", False))
    assert (received.omitted, received.services[0].healthy) == (202, 30)
