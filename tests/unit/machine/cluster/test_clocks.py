"""Wrong clocks and a server that has lost its records do not confuse a machine."""

import asyncio
import json
import time
from dataclasses import replace

import pytest

from proa.machine.cluster import group_reboot, joining
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.tasks import certificate
from proa.machine.system.machine import System
from proa.wire.join import Answer

HOUR = 3600
ANSWER = Answer("default", "web-1", "10.0.0.1", 3, 0, "old", "ca", {"web-2": "10.0.0.2"})


class Keys(dict):
    async def get(self, key):
        return KeyValue(self[key], 1, 1) if key in self else None

    async def put(self, key, value):
        self[key] = value

    async def entries(self, prefix):
        return {}, 1


@pytest.fixture
def system(tmp_path, monkeypatch):
    for directory in ("var/lib/proa/cluster", "run/proa"):
        (tmp_path / directory).mkdir(parents=True)
    monkeypatch.setattr(joining, "sign", lambda _, document: json.dumps(document))
    monkeypatch.setattr(joining, "verify", lambda _, signed: json.loads(signed))
    return System(root=tmp_path)


def ahead(system, hours):
    return replace(system, now=lambda: time.time() + hours * HOUR)


def request(system, keys):
    asyncio.run(group_reboot.request(system, keys, "web", "core"))
    return keys[group_reboot.key("web")]


def test_each_request_to_reboot_counts_once_with_any_clock(system):
    keys = Keys()
    assert not group_reboot.accept(system, "web", "")
    requests = [request(ahead(system, hours), keys) for hours in (-20, 20, 0, 0)]
    assert [group_reboot.accept(system, "web", one) for one in requests] == ["core"] * 4
    assert not any(group_reboot.accept(system, "web", one) for one in requests)


def test_a_machine_that_was_off_does_not_reboot_again(system):
    signed = request(ahead(system, 20), Keys())
    assert not any(group_reboot.accept(system, "web", signed) for _ in range(2))


@pytest.mark.parametrize(("hours", "due"), [(0, False), (23, False), (25, True), (-200, True)])
def test_a_certificate_is_renewed_after_a_day_or_a_correction_of_the_clock(system, hours, due):
    joining.save_certificates(system, ANSWER)
    assert certificate.is_due(ahead(system, hours)) == due


@pytest.mark.parametrize("members", [{}, {"web-9": "10.0.0.9"}])
def test_a_renewal_changes_neither_the_name_nor_the_members(system, monkeypatch, members):
    joining.save(system, ANSWER)
    forgetful = replace(ANSWER, name="web-1-abc", certificate="new", members=members)
    monkeypatch.setattr(joining, "ask", lambda *_: forgetful)
    joining.renew(system, joining.Settings("", ""), "", ())
    assert joining.joined(system) == replace(ANSWER, certificate="new")


def test_a_saved_answer_without_members_still_leads_to_etcd(system):
    joining.save(system, replace(ANSWER, members={}))
    assert joining.joined(system).members == {"web-1": "10.0.0.1"}
