"""Test which names the cluster's services get."""

from __future__ import annotations

import json

import pytest

from proa.machine.cluster import names, services
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.services import Service
from proa.machine.system import zone
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System


def entries(*instances: tuple[str, object]) -> dict[str, KeyValue]:
    return {f"{services.SERVICES}{key}": KeyValue(json.dumps(v), 1, 7) for key, v in instances}


def records(*instances: tuple[str, object]) -> list[str]:
    return names.zone(entries(*instances)).splitlines()[5:]


def test_a_service_has_the_addresses_of_its_instances() -> None:
    assert records(
        ("web/web-1:8080", {"address": "10.0.0.1", "port": 8080}),
        ("web/web-2:8080", {"address": "fd00::2", "port": 8080}),
    ) == [
        "_web._tcp.service SRV 0 10 8080 web-1.web.service",
        "_web._tcp.service SRV 0 10 8080 web-2.web.service",
        "web-1.web.service A 10.0.0.1",
        "web-2.web.service AAAA fd00::2",
        "web.service A 10.0.0.1",
        "web.service AAAA fd00::2",
        "web.service SRV 0 10 8080 web-1.web.service",
        "web.service SRV 0 10 8080 web-2.web.service",
    ]


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("web/web-1:80", "text"),
        ("web/web-1:80", {"address": "10.0.0.1"}),
        ("web/web-1:80", {"address": "10.0.0.1\n@ A 6.6.6.6", "port": 80}),
        ("web/web-1:80", {"address": "fe80::1%\nx", "port": 80}),
        ("web/web-1:80", {"address": "10.0.0.1", "port": 99999}),
        ("web\n@ A 6.6.6.6/web-1:80", {"address": "10.0.0.1", "port": 80}),
        ("web", {"address": "10.0.0.1", "port": 80}),
    ],
)
def test_invalid_entries_are_ignored(key: str, value: object) -> None:
    assert records((key, value)) == []


def test_containers_are_found_by_their_label() -> None:
    ports = [{"PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"}, {"PrivatePort": 443}]
    described = [
        {"Labels": {"proa.service": "web"}, "Status": "Up 2 minutes", "Ports": ports},
        {"Labels": {"proa.service": "db:5432"}, "Status": "Up 1 second (healthy)", "Ports": []},
        {"Labels": {"proa.service": "ill"}, "Status": "Up 1 second (unhealthy)", "Ports": ports},
        {"Labels": {"proa.service": "closed"}, "Status": "Up 1 second", "Ports": []},
        {"Labels": {"proa.service": "No\nname"}, "Status": "Up 1 second", "Ports": ports},
    ]
    assert set(services.containers(described)) == {Service("web", 8080), Service("db", 5432)}


def test_a_name_server_that_keeps_the_earlier_zone_is_an_error(tmp_path) -> None:
    def run(command, _seconds):
        return Completed(1, "out of memory") if "reload" in command else Completed(0, "")

    with pytest.raises(MachineError, match="out of memory"):
        zone.load(System(tmp_path, run=run))


def test_a_name_server_that_does_not_start_is_not_reloaded(tmp_path) -> None:
    actions = []

    def run(command, _seconds):
        actions.append(command[1])
        return Completed(1, "failed")

    zone.load(System(tmp_path, run=run))
    assert actions == ["start"]
