"""The update server lets a limited number of machines reboot, with the FleetLock protocol."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest

from proa.server.store.database import Store
from proa.server.updates import fleet_lock, reboots
from proa.server.updates.fleet_lock import LockClient, LockRefused
from proa.wire.errors import UserError

NOW = datetime(2026, 12, 22, 6, 0, tzinfo=UTC)
HEADERS = {"fleet-lock-protocol": "true"}
A, B, C = (LockClient(name, "web") for name in "abc")


@pytest.fixture
def store(update_server) -> Store:
    return update_server.store


def body(**client: object) -> bytes:
    return json.dumps({"client_params": client}).encode()


def test_one_machine_of_each_group_reboots_at_a_time(store: Store) -> None:
    fleet_lock.start(store, A, NOW)
    fleet_lock.start(store, A, NOW)  # it did not get the first answer
    fleet_lock.start(store, LockClient("a", "db"), NOW)
    with pytest.raises(LockRefused, match="a since 2026-12-22T06:00:00Z") as refusal:
        fleet_lock.start(store, B, NOW)
    assert (refusal.value.status, refusal.value.kind) == (409, "failed_lock")
    fleet_lock.finish(store, B, NOW)  # as every machine does after each boot
    with pytest.raises(LockRefused):
        fleet_lock.start(store, B, NOW)
    fleet_lock.finish(store, A, NOW)
    fleet_lock.start(store, B, NOW)


def test_the_operator_sets_the_limit_and_unlocks(store: Store, update_server) -> None:
    fleet = update_server.context
    reboots.set_limit(fleet, "web", 2)
    fleet_lock.start(store, A, NOW)
    fleet_lock.start(store, B, NOW)
    with pytest.raises(LockRefused, match="the limit is 2"):
        fleet_lock.start(store, C, NOW)
    assert [one.id for one in reboots.unlock(fleet, "a")] == ["a"]
    fleet_lock.start(store, C, NOW)
    reboots.set_limit(fleet, "web", 0)
    with pytest.raises(LockRefused, match="the limit is 0"):
        fleet_lock.start(store, LockClient("d", "web"), NOW)
    with pytest.raises(UserError, match="x is not rebooting"):
        reboots.unlock(fleet, "x")


def test_a_request_names_the_machine_and_its_group() -> None:
    assert fleet_lock.parse(HEADERS, body(id="a", group="web", more=1)) == A


@pytest.mark.parametrize(
    ("headers", "content", "kind"),
    [
        ({}, body(id="a", group="web"), "invalid_client_identity"),
        (HEADERS, body(id="", group="web"), "invalid_client_identity"),
        (HEADERS, body(id=1, group="web"), "invalid_client_identity"),
        (HEADERS, b"", "invalid_client_identity"),
        (HEADERS, b"[" * 4000, "invalid_client_identity"),
        (HEADERS, b"[]", "invalid_client_identity"),
        (HEADERS, body(id="a", group="bad group"), "unknown_group"),
    ],
)
def test_an_invalid_request_is_refused(headers: dict[str, str], content: bytes, kind: str) -> None:
    with pytest.raises(LockRefused) as refusal:
        fleet_lock.parse(headers, content)
    assert (refusal.value.status, refusal.value.kind) == (400, kind)


def test_a_group_with_an_underscore_gets_its_limit_by_its_name(store: Store, update_server) -> None:
    assert reboots.set_limit(update_server.context, "web_eu", 0) == reboots.RebootLimit("web_eu", 0)
    with pytest.raises(LockRefused, match="the limit is 0"):
        fleet_lock.start(store, LockClient("a", "web-eu"), NOW)
