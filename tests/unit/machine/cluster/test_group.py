"""Test how a new configuration reaches the machines of a group."""

from __future__ import annotations

import json
import random
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proa.machine.cluster import group, joining, rollout, worker
from proa.machine.cluster.etcd import KeyValue
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.server.cluster import authority
from proa.wire.health import Verdict


class Fleet:
    """Machines that follow one group. ``keys`` is what etcd stores, without real versions."""

    def __init__(self, size: int) -> None:
        self.names = [f"web-{number}" for number in range(size)]
        self.keys: dict[str, KeyValue] = {}
        self.revision = 0
        self.most = 0

    def put(self, key: str, value: object) -> None:
        self.revision += 1
        name = f"{group.GROUPS}web/{key}"
        created = self.keys[name].created if name in self.keys else self.revision
        self.keys[name] = KeyValue(json.dumps(value), created, self.revision)

    def push(self, number: int) -> None:
        self.put(f"versions/{number}", "a signed document")

    @property
    def state(self) -> group.Group:
        return group.parse("web", self.keys)

    def act(self, name: str, state: group.Group, fails: frozenset[str]) -> bool:
        """Let a machine take its next step; return whether it did anything."""
        if name in state.started:  # it finishes what it has started
            number = state.started[name]
            if name in fails:
                self.put(f"failed/{number}", {"machine": name, "reason": "unhealthy"})
            else:
                self.put(f"machines/{name}", {"version": number})
            del self.keys[f"{group.GROUPS}web/applying/{name}"]
            return True
        action = group.next_action(state, name)
        if action == "queue":
            self.put(f"applying/{name}", {})
        elif action == "leave":
            del self.keys[f"{group.GROUPS}web/applying/{name}"]
        elif action == "apply":
            self.put(f"applying/{name}", {"started": state.target})
            self.most = max(self.most, len(self.state.started))
        return action in ("queue", "leave", "apply")

    def run(self, fails: frozenset[str], order: random.Random) -> None:
        """Let machines act in any order until none has anything to do."""
        waiting, state = set(self.names), self.state
        while waiting:
            name = order.choice(sorted(waiting))
            waiting.remove(name)
            if self.act(name, state, fails):
                waiting, state = set(self.names), self.state


@settings(max_examples=20)
@given(st.integers(1, 25), st.randoms(use_true_random=True))
def test_a_good_version_reaches_all_machines_slowly(size: int, order: random.Random) -> None:
    fleet = Fleet(size)
    for number in (1, 2):
        fleet.push(number)
        fleet.run(frozenset(), order)
        assert fleet.state.applied == dict.fromkeys(fleet.names, number)
    assert fleet.most <= max(1, size // 10)


@settings(max_examples=20)
@given(st.integers(1, 25), st.randoms(use_true_random=True))
def test_a_bad_version_reaches_one_machine(size: int, order: random.Random) -> None:
    fleet = Fleet(size)
    fleet.push(1)
    fleet.run(frozenset(), order)
    fleet.push(2)
    fleet.run(frozenset(fleet.names), order)
    assert set(fleet.state.failed) == {2}
    assert fleet.state.applied == dict.fromkeys(fleet.names, 1)
    fleet.push(3)  # the next one may be better
    fleet.run(frozenset(), order)
    assert fleet.state.applied == dict.fromkeys(fleet.names, 3)


def test_a_new_machine_gets_the_newest_good_version() -> None:
    fleet = Fleet(2)
    for number in (1, 2):
        fleet.push(number)
    fleet.put("machines/web-0", {"version": 1})
    fleet.put("failed/2", {"machine": "web-0", "reason": "unhealthy"})
    for _ in range(3):
        fleet.act("web-1", fleet.state, frozenset())
    assert fleet.state.applied == {"web-0": 1, "web-1": 1}


def test_a_machine_that_was_interrupted_keeps_its_turn_until_it_recovers() -> None:
    fleet = Fleet(2)
    fleet.push(1)
    for _ in range(2):
        fleet.act("web-0", fleet.state, frozenset())
    assert group.next_action(fleet.state, "web-0") == "recover"
    fleet.act("web-1", fleet.state, frozenset())
    assert group.next_action(fleet.state, "web-1") == "wait"


def test_a_version_that_nobody_has_tried_is_no_fallback() -> None:
    fleet = Fleet(2)
    for number in (1, 2, 3):
        fleet.push(number)
    fleet.put("passed/1", {})
    fleet.put("failed/3", {"machine": "web-0", "reason": "unhealthy"})
    assert fleet.state.target == 1


def status(fleet, *down):
    up = {name: KeyValue('{"group": "web"}', 1, 1) for name in fleet.names if name not in down}
    return "\n".join(rollout.describe(fleet.state, rollout.progress(fleet.state, up)))


def test_an_inconclusive_version_is_tried_a_limited_number_of_times() -> None:
    fleet = Fleet(2)
    fleet.push(1)
    for count, action in ((1, "queue"), (group.MAX_TRIES, "nothing")):
        fleet.put("retries/1/web-0", {"count": count, "reason": "the registry is down"})
        assert group.next_action(fleet.state, "web-0") == action
        assert group.next_action(fleet.state, "web-1") == "queue"
    assert "proactl group retry web" in status(fleet)


def test_the_others_wait_after_two_inconclusive_machines_in_a_row() -> None:
    fleet = Fleet(3)
    fleet.push(1)
    for name in ("web-0", "web-1"):
        fleet.put(f"retries/1/{name}", {"count": 1, "reason": group.LOST})
    actions = [group.next_action(fleet.state, name) for name in fleet.names]
    assert actions == ["queue", "queue", "nothing"]
    assert "proactl group retry web" in status(fleet)
    fleet.put("passed/1", {})
    assert group.next_action(fleet.state, "web-2") == "queue"


def test_the_status_names_a_split_and_does_not_count_lost_machines() -> None:
    fleet = Fleet(3)
    for name, number in zip(fleet.names, (1, 2, 1), strict=True):
        fleet.push(number)
        fleet.put(f"machines/{name}", {"version": number})
    assert "split" not in status(fleet)
    fleet.put("failed/2", {"machine": "web-0", "reason": "unhealthy"})
    for text in (
        "applied on 1 of 2 machines",
        "split: version 2 on web-1; version 1 on web-0\n",
        "proactl cluster remove web-2",
        "proactl group rollback web 1",
    ):
        assert text in status(fleet, "web-2")


def test_what_other_users_write_is_ignored() -> None:
    fleet = Fleet(1)
    fleet.push(1)
    for value in ("text", None, {"version": "x"}, [1]):
        for kind in ("machines", "versions", "failed"):
            fleet.put(f"{kind}/web-9", value)
        assert group.next_action(fleet.state, "web-0") == "queue"


def test_an_old_version_is_not_applied_again(tmp_path: Path) -> None:
    """Every local user could delete the versions after it."""
    system = System(root=tmp_path)
    (tmp_path / "var/lib/proa/cluster").mkdir(parents=True)
    old, new = (group.Version("web", number, "", "", "", 100 * number) for number in (4, 5))
    assert not group.is_outdated(system, old)
    group.remember(system, new)
    assert group.is_outdated(system, old)
    after_a_restore = replace(old, time=600)
    assert not group.is_outdated(system, after_a_restore)


def test_an_outcome_counts_once_and_only_for_its_version(tmp_path: Path) -> None:
    system = System(root=tmp_path)
    system.path("/run/proa").mkdir(parents=True)
    version = group.Version("web", 2, "#cloud-config\n", "core@web-1", "", 1)
    outcome = group.Outcome(Verdict.BAD, "shop.service failed")
    for name, number, expected in (("web", 2, outcome), ("web", 3, None), ("db", 2, None)):
        worker.save_outcome(system, version, outcome)
        assert worker.take_outcome(system, name, number) == expected
        assert worker.take_outcome(system, "web", 2) is None


def test_only_machines_of_the_cluster_can_sign_a_version(tmp_path: Path) -> None:
    now = datetime.now(UTC)
    system = System(root=tmp_path)
    directory = tmp_path / "var/lib/proa/cluster"
    directory.mkdir(parents=True)
    ours, other = (authority.create(name, now) for name in ("web", "other"))
    (directory / "ca.pem").write_text(ours.certificate)
    version = group.Version("web", 1, "#cloud-config\n", "core@web-1", "", 1)
    key = joining.openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    (directory / "key.pem").write_bytes(key)
    public = joining.openssl("pkey", "-pubout", stdin=key).decode()
    for signer, trusted in ((ours, True), (other, False)):
        certificate = authority.issue(signer, public, "web-1", "10.0.0.1", now)
        (directory / "cert.pem").write_text(certificate)
        signed = group.signed(system, version)
        if trusted:
            assert group.opened(system, "web", 1, signed) == version
        else:
            with pytest.raises(MachineError, match="not signed by a machine of this cluster"):
                group.opened(system, "web", 1, signed)
