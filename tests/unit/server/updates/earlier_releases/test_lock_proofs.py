"""Nobody without a login can hold or free the reboot lock of enrolled machines."""

import contextlib
import json

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa.server.updates import fleet_lock, machines, reboots
from proa.server.updates.fleet_lock import LockClient, LockRefused
from proa.wire import omaha, report
from proa.wire.report import Signed
from support.fleet import app

ID = "a" * 32


class Enrolled:
    """A machine that signs its reports. It asks for the lock like the reboot service of 0.2.0."""

    def __init__(self, server, machine_id=ID, **state):
        self.server = server
        self.id = machine_id
        self.state = state
        self.report(update_check=True)
        machines.approve_machines(server.context, [machine_id])

    def report(self, update_check=False, **changes):
        self.state |= changes
        request = app(self.id, update_check=update_check, **self.state)
        self.server.ask(request, self.server.signature(self.id))

    def ask(self, action):
        """Return how many requests it needs, or None if three are not enough."""
        for attempt in (1, 2, 3):
            signed = self.server.signature(self.id) if self.state.get("signs_lock") else None
            refusal = send(self.server, action, self.id, signed=signed)
            if not refusal:
                return attempt
            self.report(waits_for=f"http://u: {refusal}" if self.state.get("next_version") else "")
            self.server.seconds += 10
        return None

    def reboot(self, version="1.1.0", **state):
        boot = self.state.get("boot_id", "") + "next"
        self.report(
            **{"version": version, "boot_id": boot, "next_version": "", "waits_for": ""} | state
        )


def send(server, action, machine_id=ID, group="alpha", signed=None):
    """Return the refusal of a request, or ""."""
    try:
        action(server.store, LockClient(machine_id, group, signed=signed), server.context.now)
    except LockRefused as refusal:
        return str(refusal)
    return ""


def holders(server):
    return [lock.id for lock in reboots.list_reboots(server.context) if lock.approved]


@pytest.fixture
def server(update_server):
    update_server.point("alpha", "1.1.0")
    return update_server


def test_unknown_and_pending_clients_take_turns_but_keep_no_approved_machine_waiting(server):
    machine = Enrolled(server, next_version="1.1.0")
    server.ask(app("pending"))
    assert send(server, fleet_lock.start, "zincati") == ""
    assert "zincati since" in send(server, fleet_lock.start, "pending")
    assert (
        send(server, fleet_lock.finish, "zincati")
        == send(server, fleet_lock.start, "pending")
        == ""
    )
    assert machine.ask(fleet_lock.start) == 1
    assert send(server, fleet_lock.finish, "pending") == ""
    refusal = send(server, fleet_lock.start, "zincati")
    assert refusal.startswith("aaaaaaaa since") and ID not in refusal


def test_only_its_signature_counts_for_a_machine_that_signs_its_requests(server):
    machine = Enrolled(server, next_version="1.1.0", signs_lock=True)
    thief = Signed("thief", 99)
    for signed in (None, thief):
        assert "lacks the machine's signature" in send(server, fleet_lock.start, signed=signed)
    assert machine.ask(fleet_lock.start) == 1
    machine.reboot()
    for signed in (None, thief):
        assert send(server, fleet_lock.finish, signed=signed)
    assert holders(server) == [ID]
    assert machine.ask(fleet_lock.finish) == 1
    assert holders(server) == []


def test_a_signed_request_counts_once_also_if_it_was_refused(server):
    Enrolled(server, signs_lock=True)
    reboots.set_limit(server.context, "alpha", 0)
    overheard = server.signature(ID)
    assert "the limit is 0" in send(server, fleet_lock.start, signed=overheard)
    reboots.set_limit(server.context, "alpha", 1)
    assert send(server, fleet_lock.start, signed=overheard) == "this request was sent before"


def test_a_signature_covers_the_action_and_whether_it_is_forced():
    body = json.dumps({"client_params": {"id": "a", "group": "web"}}).encode()
    key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    signature = report.sign(key, 7, report.lock_request(fleet_lock.TAKE, False, body))
    headers = {"fleet-lock-protocol": "true", report.HEADER.lower(): signature}
    assert fleet_lock.parse(headers, body, fleet_lock.TAKE).signed == Signed(
        report.public_key(key), 7
    )
    for forged, action in (
        (headers, fleet_lock.FREE),
        (headers | {"proa-forced": "true"}, fleet_lock.TAKE),
    ):
        with pytest.raises(LockRefused) as refusal:
            fleet_lock.parse(forged, body, action)
        assert refusal.value.status == 403


@pytest.mark.parametrize(
    "state", [{}, {"next_version": "1.1.0", "waits_for": "the reboot window"}], ids=str
)
def test_an_unsigned_request_gets_no_lock_for_a_machine_that_does_not_want_one(server, state):
    machine = Enrolled(server, **state)
    for _ in range(3):
        assert send(server, fleet_lock.start)
        machine.report(update_check=not state)
    assert holders(server) == []
    assert machine.ask(fleet_lock.start) == 2


def test_an_unsigned_request_cannot_take_the_lock_of_another_group(server):
    Enrolled(server, next_version="1.1.0")
    assert "another group" in send(server, fleet_lock.start, group="stable")


@pytest.mark.parametrize("before", [False, True], ids=["0.2.0", "signing"])
@pytest.mark.parametrize("after", [False, True], ids=["to 0.2.0", "to signing"])
@pytest.mark.parametrize("rolls_back", [False, True], ids=["commit", "rollback"])
def test_the_lock_is_kept_through_a_trial_and_returned_after_it(server, before, after, rolls_back):
    machine = Enrolled(server, next_version="1.1.0", signs_lock=before)
    other = Enrolled(server, "other", next_version="1.1.0")
    assert machine.ask(fleet_lock.start) == 1
    assert send(server, fleet_lock.finish)
    machine.reboot(waits_for=omaha.ON_TRIAL, signs_lock=after)
    assert send(server, fleet_lock.finish)
    if rolls_back:
        machine.reboot("1.0.0", next_version="1.1.0", waits_for=omaha.RETURNED, signs_lock=before)
        assert send(server, fleet_lock.finish)
    assert other.ask(fleet_lock.start) is None
    machine.report(next_version="", waits_for="")
    assert machine.ask(fleet_lock.finish) == 1
    assert other.ask(fleet_lock.start) == 1


@pytest.mark.parametrize("staged", ["", "1.1.0"])
def test_a_machine_returns_its_lock_without_a_reboot_and_can_take_it_again(server, staged):
    machine = Enrolled(server, next_version=staged, waits_for="a user" if staged else "")
    assert machine.ask(fleet_lock.start) == 2
    for _ in range(2):
        assert send(server, fleet_lock.finish)
        machine.report(update_check=not staged)
    assert machine.ask(fleet_lock.finish) == 2
    assert holders(server) == []
    assert machine.ask(fleet_lock.start) == 2


def test_a_lock_that_its_machine_does_not_use_ends_and_cannot_be_taken_again(server):
    idle = Enrolled(server, next_version="1.1.0")
    other = Enrolled(server, "other", next_version="1.1.0")
    assert send(server, fleet_lock.start) == ""
    server.seconds += 1800
    assert other.ask(fleet_lock.start) is None, "without a report, it may be rebooting"
    idle.report(update_check=True)
    assert send(server, fleet_lock.start)
    assert other.ask(fleet_lock.start) == 1


def test_a_machine_that_has_lost_its_key_reboots_like_an_unknown_client(server):
    Enrolled(server, signs_lock=True)
    server.run(3600, step=60)
    new_key = Signed("new key", 1)
    assert send(server, fleet_lock.start, signed=new_key) == send(server, fleet_lock.start) == ""
    assert holders(server) == []
    assert send(server, fleet_lock.start, "zincati")
    assert send(server, fleet_lock.finish, signed=new_key) == ""
    assert reboots.list_reboots(server.context) == []


def test_a_machine_returns_a_lock_that_it_took_before_it_enrolled(server):
    assert send(server, fleet_lock.start) == ""
    assert Enrolled(server).ask(fleet_lock.finish) == 1
    assert reboots.list_reboots(server.context) == []


def test_invented_groups_have_few_locks_and_take_none_from_named_ones(server, monkeypatch):
    monkeypatch.setattr(fleet_lock, "MAX_IN_UNKNOWN_GROUPS", 3)
    for number in range(10):
        with contextlib.suppress(LockRefused):
            fleet_lock.start(server.store, LockClient("x", f"group-{number}"), server.context.now)
    assert len(reboots.list_reboots(server.context)) == 3
    assert "proa reboots limit workers 1" in send(server, fleet_lock.start, "z", "workers")
    reboots.set_limit(server.context, "workers", 1)
    assert (
        send(server, fleet_lock.start, "z", "workers") == send(server, fleet_lock.start, "z") == ""
    )
