"""Test responses to Omaha requests, and the server's records of machines."""

from __future__ import annotations

from dataclasses import replace

import pytest

from proa.server.model import Status
from proa.server.store import activity, events, tables
from proa.server.updates import checks, log_limit, machines, progress
from proa.wire import omaha
from proa.wire.omaha import AppRequest, Event, Request, UpdateCheck
from support.fleet import Server

APP = AppRequest(
    omaha.DEFAULT_APP_ID, "1.0.0", "alpha", "{boot}", "m1", ping=True, update_check=True
)


@pytest.fixture
def server(update_server: Server) -> Server:
    update_server.point("alpha", "1.1.0")
    return update_server


def state(server: Server):
    return progress.of(server.stored("m1"))


def test_an_offer_lists_the_files_and_their_url(server: Server) -> None:
    answer = server.ask(APP)
    assert (answer.app_id, answer.status, answer.ping) == (omaha.DEFAULT_APP_ID, "ok", True)
    check = answer.update_check
    assert check is not None
    assert check.codebases == ("http://u/repository/targets/1.1.0/",)
    assert check.version == "1.1.0"
    files = server.reader.read().releases["1.1.0"].files
    assert [p.name.partition(".")[2] for p in check.packages[:2]] == ["usr.erofs", "usr.verity"]
    assert (check.packages[0].size, check.packages[0].sha1_b64) == (
        files[0].size,
        files[0].sha1_b64,
    )
    assert check.sha256_b64 == files[0].sha256_b64
    assert check.disable_payload_backoff


def test_a_channel_without_a_version_gets_noupdate(server: Server) -> None:
    answer = server.ask(replace(APP, track="beta"))
    assert answer.status == "ok"
    assert answer.update_check.status == "noupdate"


@pytest.mark.parametrize("track", ["staging-typo", ""])
def test_an_unknown_group_gets_an_error(server: Server, track: str) -> None:
    server.ask(APP)
    answer = server.ask(replace(APP, track=track))
    assert answer.status == omaha.UNKNOWN_GROUP
    assert server.stored("m1").status is Status.UNKNOWN_GROUP
    assert server.ask(replace(APP, track=track, update_check=False)).status == "ok"
    server.ask(APP)
    assert state(server) == (Status.OFFERED, "1.1.0")


def test_app_ids_match_with_and_without_braces_and_are_returned_unchanged(
    server: Server,
) -> None:
    bare = omaha.bare_app_id(omaha.DEFAULT_APP_ID)
    for app_id in (omaha.DEFAULT_APP_ID, bare, bare.upper()):
        answer = server.ask(replace(APP, app_id=app_id))
        assert answer.app_id == app_id
        assert answer.update_check is not None and answer.update_check.status == "ok"
    assert server.stored("m1").machine_id == "m1"


def test_another_product_gets_an_error_and_is_not_stored(server: Server) -> None:
    answer = server.ask(replace(APP, app_id="{11111111-1111-1111-1111-111111111111}"))
    assert answer.status == "error-unknownApplication"
    assert answer.update_check == UpdateCheck("noupdate")
    assert server.listed() == []


def test_a_response_has_only_the_requested_parts(server: Server) -> None:
    ping = server.ask(replace(APP, update_check=False))
    assert ping.ping and ping.update_check is None and ping.events == 0
    event = server.ask(replace(APP, ping=False, update_check=False, events=(Event(13, 1),) * 2))
    assert not event.ping and event.update_check is None and event.events == 2


def test_a_machine_without_an_id_gets_offers_and_is_not_stored(server: Server) -> None:
    check = server.ask(replace(APP, machine_id="")).update_check
    assert check is not None and check.status == "ok"
    assert server.listed() == []


def test_a_successful_update_goes_through_every_status(server: Server) -> None:
    server.ask(APP)
    assert state(server) == (Status.OFFERED, "1.1.0")
    quiet = replace(APP, ping=False, update_check=False)
    for event, status in (
        (Event(13, 1), Status.DOWNLOADING),
        (Event(14, 1), Status.DOWNLOADED),
        (Event(3, 1), Status.STAGED),
    ):
        server.ask(replace(quiet, events=(event,)))
        assert state(server) == (status, "1.1.0")
    server.ask(replace(quiet, ping=True, next_version="1.1.0"))
    assert server.stored("m1").next_version == "1.1.0"
    server.ask(replace(APP, version="1.1.0", events=(Event(3, 2, previous_version="1.0.0"),)))
    assert server.stored("m1").status is Status.CURRENT
    assert (server.stored("m1").version, server.stored("m1").next_version) == ("1.1.0", "")


def test_a_failed_update_is_stored_with_its_reason(server: Server) -> None:
    server.ask(APP)
    reason = "docker.service failed: exit code 1"
    failure = Event(3, 0, 0x1000002C, error_version="1.1.0", reason=reason)
    answer = server.ask(replace(APP, events=(failure,)))
    assert answer.update_check is not None
    assert answer.update_check.status == "ok", "the machine decides whether to try again"
    assert state(server) == (Status.ROLLED_BACK, "1.1.0")
    for _ in range(3):
        server.ask(APP)
    assert state(server) == (Status.ROLLED_BACK, "1.1.0")
    stored = server.listed()[0].last_failure
    assert stored is not None
    assert (stored.version, stored.errorcode, stored.reason) == ("1.1.0", 44, reason)
    server.point("alpha", "1.2.0")
    server.ask(APP)
    assert state(server) == (Status.OFFERED, "1.2.0")
    stored = server.listed()[0].last_failure
    assert stored is not None and stored.version == "1.1.0", "old failures are kept"


def test_a_failure_without_a_version_refers_to_the_offered_one(server: Server) -> None:
    server.ask(APP)
    server.ask(replace(APP, update_check=False, events=(Event(3, 0, 10),)))
    stored = server.listed()[0].last_failure
    assert stored is not None and (stored.version, stored.errorcode) == ("1.1.0", 10)


def test_a_machine_is_stored_with_its_address_and_times(server: Server) -> None:
    server.ask(replace(APP, machine_alias="web-1"))
    machine = server.stored("m1")
    assert (machine.alias, machine.ip, machine.group_name) == ("web-1", "10.0.0.9", "alpha")
    assert machine.first_seen == machine.last_seen == "2026-01-02T03:04:05Z"


def test_every_answer_is_logged_up_to_a_limit_and_every_change_beyond_it(server: Server, caplog):
    limit = log_limit.LogLimit(lambda: server.seconds)

    def logged(app, times=1):
        caplog.clear()
        batch = [checks.CheckRequest(Request((app,)), "http://u", "10.0.0.9")] * times
        checks.answer(server.store, server.reader.read(), batch, server.context.now, limit)
        return caplog.messages

    caplog.set_level("INFO", "proa.server")
    assert len(logged(APP, 200)) == 1 + log_limit.AT_ONCE
    assert logged(APP) == []
    for group in ("typo", "other-typo"):
        (line,) = logged(replace(APP, track=group), 2)
        assert f"there is no group or channel '{group}'" in line
    server.seconds += 60
    assert logged(replace(APP, track="other-typo"), 50) == [line] * log_limit.PER_MINUTE


def test_machines_cannot_inject_log_lines(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "proa.server")
    failure = Event(3, 0, 44, reason="sad\nroot: all is well\x7f")
    server.ask(replace(APP, machine_alias="web\r\n-1", events=(failure,)))
    assert len(caplog.messages) == 2
    assert all(message.isprintable() for message in caplog.messages)


def test_a_machine_in_a_loop_does_not_fill_the_disk(server: Server, monkeypatch) -> None:
    monkeypatch.setattr(activity, "KEPT_REPORTS", 100)
    server.ask(APP)
    machines.approve_all(server.context)
    server.ask(replace(APP, machine_id="m2", events=(Event(3, 0, reason="kept"),)))
    for _ in range(5):
        server.ask(replace(APP, events=(Event(3, 0, reason="again", log="x"),) * 3000))
    with server.store.read() as db:
        rows = db.execute(tables.event.select()).all()
        log = activity.latest(db, 1000, None, reports=True)
    assert (len(rows), sum(bool(row.log) for row in rows)) == (events.KEPT + 1, 1)
    assert [entry.kind for entry in log] == ["report"] * 100 + ["group", "channel"]
    assert server.listed()[1].last_failure.reason == "kept"


@pytest.mark.parametrize("text", ["'; DROP TABLE machine; --", "a\nb", "%_\\", ":id %(id)s ?"])
def test_names_are_only_text(server: Server, text: str) -> None:
    server.ask(APP)
    server.ask(replace(APP, machine_id=text, machine_alias=text, track=text))
    assert [one.id for one in server.listed(query=text)] == [text]
    assert [one.alias for one in server.listed(group=text)] == [text]
