"""A simulated machine sends what a real one sends, in the same order."""

from __future__ import annotations

import math
from dataclasses import replace

from proa.lab.services.simulated_machine import Behaviour, Fate, Machine, Phase
from proa.wire import omaha
from proa.wire.omaha import AppRequest, AppResponse, UpdateCheck


def exchange(machine: Machine, offer: str = "", poll: int | None = None, **more) -> AppRequest:
    request = machine.request()
    check = UpdateCheck("ok" if offer else "noupdate", version=offer, poll_interval=poll)
    answer = AppResponse(request.app_id, update_check=check if request.update_check else None)
    machine.receive(replace(answer, **more), machine.due)
    return request


def install(machine: Machine, offer: str) -> list[AppRequest]:
    return [exchange(machine, offer) for _ in range(6)]


def events(request: AppRequest) -> list[tuple[int, int]]:
    return [(event.type, event.result) for event in request.events]


def test_a_good_version_is_downloaded_staged_tried_and_committed():
    sent = install(Machine(Behaviour(), 1), "1.1.0")
    assert [(r.version, r.update_check, r.next_version, r.waits_for, events(r)) for r in sent] == [
        ("1.0.0", True, "", "", []),
        ("1.0.0", False, "", "", [(13, 1)]),
        ("1.0.0", False, "1.1.0", "", [(14, 1), (3, 1)]),
        ("1.0.0", True, "1.1.0", "", []),
        ("1.1.0", True, "", omaha.ON_TRIAL, []),
        ("1.1.0", False, "", "", [(3, 2)]),
    ]
    assert sent[0].boot_id != sent[-1].boot_id


def test_a_version_that_was_rolled_back_is_not_tried_again():
    machine = Machine(Behaviour(failure_rate=1, failing="1.1.0"), 1)
    verdict = install(machine, "1.1.0")[-1]
    (event,) = verdict.events
    assert (verdict.version, event.errorcode, event.error_version) == ("1.0.0", 44, "1.1.0")
    assert event.reason
    assert event.log
    assert all(request.update_check for request in install(machine, "1.1.0"))
    assert install(machine, "1.2.0")[-1].version == "1.2.0"


def test_a_staged_version_is_cancelled_when_the_offer_ends():
    machine = Machine(Behaviour(), 1)
    for offer in ("1.1.0", "1.1.0", "1.1.0", ""):
        exchange(machine, offer)
    assert events(exchange(machine)) == [(3, 4)]
    assert (machine.phase, machine.version) == (Phase.IDLE, "1.0.0")


def test_a_silenced_machine_sends_nothing_after_its_reboot():
    machine = Machine(Behaviour(silence_rate=1), 1)
    for _ in range(4):
        exchange(machine, "1.1.0")
    assert machine.due == math.inf


def test_a_late_failure_is_reported_with_every_check():
    machine = Machine(Behaviour(late_failure_rate=1), 1)
    install(machine, "1.1.0")
    for _ in range(2):
        request = exchange(machine)
        assert request.worse == request.health_problem == "container shop keeps restarting"


def test_legacy_machines_neither_go_back_nor_change_their_interval():
    new, old = (Machine(Behaviour(version="1.1.0", legacy=legacy), 1) for legacy in (False, True))
    for machine in (new, old):
        exchange(machine, poll=90)
    assert 90 <= new.due <= 100
    assert 2700 <= old.due <= 3000
    assert [install(machine, "1.0.0")[-1].version for machine in (new, old)] == ["1.0.0", "1.1.0"]


def test_a_request_without_an_answer_is_sent_again():
    machine = Machine(Behaviour(), 1)
    exchange(machine, "1.1.0")
    first = machine.request()
    machine.miss(5)
    assert machine.due > 5
    assert machine.request() == first


def test_the_seed_decides_which_machines_fail():
    def failing(seed: int) -> set[str]:
        fleet = (Machine(Behaviour(failure_rate=0.1, seed=seed), n) for n in range(2000))
        return {machine.machine_id for machine in fleet if machine.fate("1.1.0") is Fate.FAILS}

    assert failing(1) == failing(1) != failing(2)
    assert 160 < len(failing(1)) < 240
