"""Everything that needs a person is listed with its cause and a command, and nothing else is."""

import contextlib
import shlex
import shutil
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from proa.cli.main import parse
from proa.factory.signing import repository
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.cluster import admin, joining, state
from proa.server.model import ServerClock, Stage, stamp
from proa.server.monitoring import problems, status, why
from proa.server.monitoring.issue import IssueKind
from proa.server.repository.catalogue import CatalogueReader
from proa.server.store import clusters as stored_clusters
from proa.server.store import machines as stored_machines
from proa.server.store import reboots as stored_reboots
from proa.server.store import settings
from proa.server.store.database import Unavailable
from proa.server.updates import (
    activity_log,
    channels,
    fleet_lock,
    inventory,
    machines,
    quota,
    reboots,
    rollouts,
)
from proa.wire import join as wire_join
from proa.wire import report
from proa.wire.cluster_state import GroupState, Reboot
from proa.wire.disk_trouble import DiskTrouble
from proa.wire.omaha import Event
from support import fleet
from support.fleet import DEGRADED_CLUSTER, HEALTHY_CLUSTER, app

SIGNATURES = (IssueKind.SIGNATURE_EXPIRING, IssueKind.SIGNATURE_EXPIRED)
DOWN = {"health": "unhealthy", "health_problem": "container shop keeps restarting"}
ROLLED_BACK = Event(3, 0, 44, error_version="1.1.0", reason="unit web.service failed")
WEB_3_DOWN = replace(HEALTHY_CLUSTER, machines=DEGRADED_CLUSTER.machines)


@pytest.fixture(autouse=True)
def channel(server):
    server.point("alpha", "1.0.0")


@pytest.fixture
def own_repository(server, small_repository, tmp_path):
    """Give the server a repository that the test may change. Its keys are next to it."""
    for name in ("repository", "keys"):
        shutil.copytree(small_repository.parent / name, tmp_path / name)
    server.reader = CatalogueReader(tmp_path / "repository")
    return tmp_path / "repository"


def check(server, name, version="1.0.0", **changes):
    request = app(name, version, machine_alias=name, **changes)
    return server.ask(request, server.signature(name))


def add(server, *names, **changes):
    for name in names:
        check(server, name, **changes)
    machines.approve_machines(server.context, names)


def change(server, *names, **values):
    with server.store.write() as db:
        stored_machines.change(db, names, **values)


def listed(server, *kinds):
    """Return the problems of some kinds, or all but those of signatures, which time causes."""
    issues = problems.list_problems(server.context)
    assert len({issue.id for issue in issues}) == len(issues)
    assert all(issue.command for issue in issues)
    kinds = kinds or set(IssueKind).difference(SIGNATURES)
    return [issue for issue in issues if issue.kind in kinds]


def texts(server, *kinds):
    return [issue.text for issue in listed(server, *kinds)]


def shown(server, *kinds):
    return [(issue.text, issue.command) for issue in listed(server, *kinds)]


def test_unhealthy_machines_are_named_with_their_causes(server):
    add(server, *(f"web-{number}" for number in range(1, 6)), health="healthy")
    assert status.fleet_status(server.context).sentence == "Nothing is wrong."
    check(server, "web-2", **DOWN)
    (first,) = listed(server)
    assert (first.level, first.command, first.text) == (
        "warn",
        "proa why web-2",
        "1 machine of group alpha is unhealthy: web-2 (container shop keeps restarting).",
    )
    for name in ("web-1", "web-3", "web-4", "web-5"):
        check(server, name, **DOWN)
    (whole,) = listed(server)
    assert (whole.id, whole.level, whole.machines) == (first.id, "bad", 5)
    assert whole.text.endswith("web-1, web-2, web-3 (container shop keeps restarting) and 2 more.")


def test_a_machine_that_reports_no_health_is_unhealthy_by_its_stage(server):
    add(server, "db-1", "db-2")
    change(server, "db-1", stage=Stage.UNHEALTHY, problem="unit db.service failed")
    assert texts(server) == [
        "1 machine of group alpha is unhealthy: db-1 (unit db.service failed)."
    ]


def test_machines_that_are_off_are_no_problem_unless_none_runs(server):
    add(server, "a", "b", "c")
    check(server, "a", leaving=True)
    assert listed(server) == []
    change(server, "b", missing=1)
    assert texts(server) == [
        "1 machine of group alpha stopped reporting: b (last seen 2026-01-02 03:04 UTC)."
    ]
    check(server, "b", leaving=True)
    check(server, "c", leaving=True)
    check(server, "invented")
    assert texts(server, IssueKind.NO_MACHINE_RUNNING, IssueKind.MACHINES_MISSING) == [
        "No machine is running: 0 stopped reporting, and 3 shut down."
    ]


def test_a_failed_update_and_a_disk_problem_have_their_causes(server):
    add(server, "a", "b")
    check(server, "a", events=(Event(3, 0, 10, error_version="1.1.0", reason="the disk is full"),))
    check(server, "b", disk_problem="the mirror lacks a disk")
    assert texts(server) == [
        "1 machine of group alpha has a disk problem: b (the mirror lacks a disk).",
        "1 machine of group alpha could not install an update: a (the disk is full).",
    ]


def test_each_machine_has_its_own_problem_for_a_lack_of_space(server):
    add(server, "a", "b", "c")
    check(server, "a", disk_problem="the disk is nearly full", disk_trouble=DiskTrouble.FILLING)
    check(server, "b", disk_problem="the disk is full", disk_trouble=DiskTrouble.FULL)
    full, filling = listed(server)
    assert (full.kind, full.level, full.text) == ("disk-full", "bad", "b: the disk is full.")
    assert (filling.kind, filling.level) == ("disk-filling", "warn")
    page = inventory.list_machines(server.context, disk_problem=True)
    assert sorted(machine.alias for machine in page.machines) == ["a", "b"]
    check(server, "a", disk_problem="the disk is full", disk_trouble=DiskTrouble.FULL)
    check(server, "b")
    assert [(issue.id, issue.kind) for issue in listed(server)] == [(filling.id, "disk-full")]


def test_nothing_that_a_pending_machine_says_is_quoted(server):
    add(server, "real")
    hostile = {"health": "unhealthy", "health_problem": "EVIL", "disk_problem": "EVIL"}
    check(server, "EVIL-1", "9.9.9", events=(replace(ROLLED_BACK, reason="EVIL"),), **hostile)
    check(server, "EVIL-2", "EVIL", track="EVIL")
    check(server, "EVIL-3", track="beta")
    change(server, "EVIL-3", missing=1)
    fleet_lock.start(server.store, fleet_lock.LockClient("EVIL-4", "EVIL"), server.context.now)
    server.skew = timedelta(days=2)
    check(server, "EVIL-2", "EVIL", track="EVIL")
    assert "EVIL" not in repr(listed(server))
    assert [issue.kind for issue in listed(server)] == [
        IssueKind.LOCK_HELD,
        IssueKind.MACHINES_PENDING,
    ]


def test_a_full_list_of_pending_machines_is_a_problem(server, monkeypatch):
    monkeypatch.setattr(quota, "MAX_MACHINES", 1)
    check(server, "a")
    assert len(listed(server, IssueKind.PENDING_LIMIT_REACHED)) == 1


def test_the_name_of_a_machine_cannot_add_to_a_command_or_control_a_terminal(server):
    add(server, "m1")
    request = app("m1", machine_alias="a; reboot\u202e" + "x" * 200, **DOWN)
    server.ask(request, server.signature("m1"))
    (issue,) = listed(server)
    assert issue.command == "proa why m1"
    assert issue.text.isprintable() and len(issue.text) < 150


def test_an_approved_machine_in_an_unknown_group_or_an_empty_channel_is_a_problem(server):
    add(server, "a", track="wep")
    add(server, "b", track="beta")
    assert shown(server) == [
        (
            "Channel beta has no version, so 1 machine cannot update.",
            "proa channel set beta VERSION",
        ),
        (
            "1 machine asked for a group that does not exist: a (group wep).",
            "proa group set wep --channel CHANNEL",
        ),
    ]


@pytest.mark.parametrize(("window", "days"), [(None, 1), (3600, 8)])
def test_a_machine_stays_behind_if_it_does_not_start_its_version_in_time(server, window, days):
    waits = {"waits_for": "2 users are logged in", "window_in": window}
    add(server, "a", **waits)
    server.point("alpha", "1.1.0")
    check(server, "a", next_version="1.1.0", **waits)
    server.skew = timedelta(days=days, minutes=-1)
    server.point("alpha", "1.2.0")
    check(server, "a", next_version="1.2.0", **waits)
    assert listed(server) == []
    server.skew += timedelta(minutes=2)
    check(server, "a", next_version="1.2.0", **waits)
    assert texts(server) == [
        "1 machine of group alpha has not updated to 1.2.0 in time: "
        "a (1.2.0 staged; 2 users are logged in)."
    ]
    check(server, "a", "1.2.0")
    assert listed(server) == []


def test_the_time_in_which_a_machine_was_off_does_not_count_as_behind(server):
    server.point("alpha", "1.1.0")
    add(server, "a")
    check(server, "a", leaving=True)
    server.skew = timedelta(days=30)
    check(server, "a")
    assert listed(server) == []


def test_a_machine_that_a_rollout_no_longer_waits_for_is_behind(server):
    add(server, "a", "b")
    rollout = rollouts.start_rollout(server.context, "alpha", "1.1.0")
    change(server, "b", rollout=rollout.id, wave=1, stage=Stage.DELAYED)
    assert [issue.command for issue in listed(server, IssueKind.MACHINES_BEHIND)] == ["proa why b"]


def test_a_blocked_group_names_the_failure_and_the_way_out(server):
    server.point("alpha", "1.1.0")
    add(server, "a", "b", "c")
    check(server, "a", events=(ROLLED_BACK,))
    assert shown(server, IssueKind.GROUP_BLOCKED) == [
        (
            "2 machines of group alpha cannot start 1.1.0, "
            "because it has failed on a: unit web.service failed.",
            "proa reboots resume alpha",
        )
    ]
    reboots.resume(server.context, "alpha")
    assert listed(server, IssueKind.GROUP_BLOCKED) == []


def test_machines_that_are_ahead_of_their_channel_are_a_problem_unless_they_are_pinned(server):
    add(server, "a", version="1.1.0")
    add(server, "old")
    assert shown(server) == [
        (
            "1 machine of group alpha is ahead of channel alpha, which has 1.0.0: a (1.1.0).",
            "proa rollout start alpha 1.1.0",
        )
    ]
    rollouts.start_rollout(server.context, "alpha", "1.2.0")
    assert listed(server) == []
    server.point("alpha", "1.0.0")
    machines.pin_machines(server.context, ["a"])
    assert listed(server) == []


def test_a_pinned_machine_on_a_release_that_was_taken_back_is_named(server):
    add(server, "a", "b")
    add(server, "test", version="1.1.0")
    machines.pin_machines(server.context, ["test"])
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    rollouts.take_back(server.context, "alpha")
    assert shown(server) == [
        (
            "1 machine of group alpha still runs 1.1.0, which was taken back: test (pinned).",
            "proa machines unpin test",
        )
    ]
    machines.unpin_machines(server.context, ["test"])
    assert [issue.command for issue in listed(server)] == ["proa repo allow-back 1.1.0 --to 1.0.0"]


def test_machines_on_the_stopped_release_of_an_earlier_rollout_are_named(server):
    add(server, "a", "b", "c")
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    check(server, "a", "1.1.0")
    rollouts.stop_rollout(server.context, "alpha")
    assert [issue.kind for issue in listed(server)] == [IssueKind.ROLLOUT_STOPPED]
    rollouts.start_rollout(server.context, "alpha", "1.2.0")
    rollouts.take_back(server.context, "alpha")
    assert texts(server) == ["1 machine of group alpha still runs 1.1.0, which was stopped: a."]


def test_a_rollout_that_is_queued_behind_a_stopped_one_is_a_problem(server):
    add(server, "a", "b")
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    rollouts.start_rollout(server.context, "alpha", "1.2.0")
    assert listed(server) == []
    for name in ("a", "b"):
        check(server, name)
        check(server, name, events=(ROLLED_BACK,))
    assert [(issue.kind, issue.command) for issue in listed(server)] == [
        (IssueKind.ROLLOUT_STOPPED, "proa rollout"),
        (IssueKind.ROLLOUT_BLOCKED, "proa rollout start alpha 1.2.0 --now"),
    ]


def test_a_rollout_that_stands_still_is_a_problem(server):
    add(server, "web-1", "web-2")
    rollouts.start_rollout(server.context, "alpha", "1.1.0")
    assert not listed(server, IssueKind.ROLLOUT_OVERDUE)
    with server.store.write() as db:
        settings.save_clock(db, replace(settings.clock(db), seconds=30 * 24 * 3600))
    (text,) = texts(server, IssueKind.ROLLOUT_OVERDUE)
    assert text.startswith("The rollout of 1.1.0 on alpha is overdue: wave 1 has not ended for")


def test_a_withdrawn_release_is_a_problem_of_its_channel_and_its_machines(server, own_repository):
    add(server, "a")
    keys = own_repository.parent / "keys"
    repository.resign(own_repository, keys, server.context.now, withdraw="1.0.0")
    assert texts(server) == [
        "Channel alpha points to 1.0.0, which was withdrawn.",
        "1 machine of group alpha still runs 1.0.0, which was withdrawn: a.",
    ]


def test_a_repository_that_is_incomplete_unreadable_or_absent_is_a_problem(server, own_repository):
    assert listed(server) == []
    next(own_repository.glob("targets/1.0.0/*.usr.erofs")).unlink()
    assert texts(server) == ["Channel alpha points to 1.0.0, which lacks files in the repository."]
    (own_repository / "metadata/timestamp.json").write_text("{")
    assert [(issue.kind, issue.level) for issue in listed(server)] == [
        (IssueKind.REPOSITORY_UNREADABLE, "bad")
    ]
    server.reader = CatalogueReader(own_repository / "nothing")
    assert [issue.kind for issue in listed(server)] == [IssueKind.NO_RELEASE]


@pytest.mark.parametrize(
    ("role", "lifetime", "warning"),
    [("timestamp", 1, 1 / 3), ("snapshot", 7, 2), ("targets", 90, 21), ("root", 730, 21)],
)
def test_each_signature_is_a_problem_before_it_expires(server, role, lifetime, warning):
    def levels(**time):
        server.skew = timedelta(**time)
        issues = listed(server, *SIGNATURES)
        return [issue.level for issue in issues if issue.id == f"signature/{role}"]

    assert levels(days=lifetime - warning, minutes=-1) == []
    assert levels(days=lifetime - warning, minutes=1) == ["warn"]
    assert levels(days=lifetime) == ["bad"]


@pytest.mark.parametrize("scope", [Scope.ENROL, Scope.VIEW])
def test_a_token_is_a_problem_from_before_its_end_until_it_is_replaced(server, scope):
    tokens.create_token(server.context, "web", scope, 30 * 86400)
    tokens.create_token(server.context, "for-an-hour", scope, 3600)
    server.skew = timedelta(days=20)
    assert listed(server) == []
    server.skew = timedelta(days=28)
    assert texts(server)[0].startswith(f"The {scope} token web expires in 2 days.")
    server.skew = timedelta(days=31)
    assert [issue.kind for issue in listed(server)] == [IssueKind.TOKEN_EXPIRED]
    tokens.create_token(server.context, "web", scope, 30 * 86400)
    assert listed(server) == []
    server.skew = timedelta(days=100)
    tokens.revoke_token(server.context, "web")
    assert listed(server) == []


def enrol(server, name, token):
    proof = report.token_proof(token, name, f"key of {name}")
    return server.ask(app(name), server.signature(name, token=proof))


@pytest.mark.parametrize("reason", ["is used up", "has expired", "was revoked"])
def test_a_refused_enrolment_is_shown_everywhere_with_its_reason(server, caplog, reason):
    uses = 1 if reason == "is used up" else None
    token = tokens.create_token(server.context, "asg", Scope.ENROL, 3600, uses).token
    enrol(server, "first", token)
    if reason == "has expired":
        server.skew = timedelta(hours=1)
    if reason == "was revoked":
        tokens.revoke_token(server.context, "asg")
    enrol(server, "guess", f"{token[:-4]}AAAA")
    assert listed(server, IssueKind.ENROLMENT_REFUSED) == []
    with caplog.at_level("INFO"):
        answers = [enrol(server, "second", token) for _ in range(2)]
    refusal = f"token asg {reason}"
    assert answers[-1].enrolment_problem == refusal
    assert texts(server, IssueKind.ENROLMENT_REFUSED) == [f"1 machine could not enrol: {refusal}."]
    assert f"It could not enrol: {refusal}." in why.explain(server.context, "second").notes
    entries = activity_log.list_activity(server.context, reports=True)
    assert [entry.subject for entry in entries if refusal in entry.text] == ["second"]
    assert caplog.text.count(f"second: cannot enrol: {refusal}") == 1
    assert [(one.problem, one.refused) for one in tokens.list_tokens(server.context)] == [
        (reason, 1)
    ]
    machines.approve_machines(server.context, ["second"])
    assert listed(server, IssueKind.ENROLMENT_REFUSED) == []
    assert enrol(server, "second", token).enrolment_problem == ""


def test_every_reboot_lock_that_is_held_too_long_is_a_problem(server):
    add(server, "a", "b", "c")
    with server.store.write() as db:
        for name, hours in (("a", 5), ("b", 3), ("c", 1)):
            since = stamp(server.context.now - timedelta(hours=hours))
            stored_reboots.add(db, "alpha", name, since)
    assert shown(server) == [
        (
            f"{name} has not returned from its reboot, so group alpha waits.",
            f"proa reboots unlock {name}",
        )
        for name in ("a", "b")
    ]


def test_a_database_that_is_damaged_or_full_is_a_problem(server):
    with contextlib.suppress(Unavailable), server.store.write():
        raise Unavailable("cannot write the server database: the disk is full")
    (issue,) = listed(server)
    assert (issue.kind, issue.level) == (IssueKind.DATABASE_FAILING, "bad")
    add(server, "a")
    assert listed(server) == []
    server.store.damage = "the table event has a damaged page"
    assert [issue.command for issue in listed(server)] == ["proa restore FILE --force"]


def test_a_join_token_is_a_problem_only_if_machines_depend_on_it(server):
    cluster = fleet.Cluster(server.context)
    server.skew = timedelta(days=8)
    assert listed(server) == []
    admin.invite(server.context, "shop", valid_seconds=90 * 86400, url="http://u")
    server.skew += timedelta(days=80)
    assert [issue.command for issue in listed(server, IssueKind.TOKEN_EXPIRING)] == [
        "proa cluster token shop"
    ]
    admin.create_cluster(server.context, "unformed", url="http://u")
    server.skew += timedelta(days=8)
    assert [issue.id for issue in listed(server, IssueKind.TOKEN_EXPIRED)] == [
        "join-token/unformed"
    ]
    assert cluster.token not in repr(listed(server))


def test_a_machine_with_the_secret_that_cannot_join_is_a_problem_for_an_hour(server):
    cluster = fleet.Cluster(server.context)
    other = fleet.Cluster(server.context, "other")
    server.skew = timedelta(days=8)
    with server.store.read() as db:
        (token,) = (token for token in stored_clusters.tokens(db) if token.id == cluster.token)
    body = wire_join.dump(wire_join.Request("new", "10.0.0.9", "n", other._public("web-1"), 1))
    for secret, expected in (("guess", 0), (token.secret, 1)):
        headers = {
            wire_join.SIGNATURE: wire_join.sign(secret, body),
            wire_join.KEY_SIGNATURE: other._sign("web-1", body),
        }
        with pytest.raises(joining.JoinRefused):
            joining.answer(server.store, token.id, body, headers, server.context.now)
        assert len(listed(server)) == expected
    assert texts(server) == [
        f"A machine cannot join cluster shop: the join token {token.id} has expired."
    ]
    server.skew += timedelta(hours=1)
    assert listed(server) == []


def test_a_member_may_be_down_for_a_planned_reboot_but_not_for_long(server):
    cluster = fleet.reported_cluster(server.context)
    started = Reboot("web-3", int(server.context.now.timestamp()))

    def kinds(minutes, *reboots):
        server.skew = timedelta(minutes=minutes)
        cluster.report(server.context, replace(WEB_3_DOWN, reboots=reboots))
        return [issue.kind for issue in listed(server)]

    assert kinds(1, replace(started, machine="web-2")) == [IssueKind.CLUSTER_UNHEALTHY]
    assert kinds(2, started) == []
    (shop,) = state.list_states(server.context)
    assert shop.summary == "The cluster works while web-3 reboots as planned."
    assert kinds(31, started) == [IssueKind.CLUSTER_UNHEALTHY]
    assert kinds(121, started) == [IssueKind.LOCK_HELD, IssueKind.CLUSTER_UNHEALTHY]


def test_a_cluster_gets_time_to_report_and_to_renew_after_an_outage_of_the_server(server):
    def run_until(seconds, lenient_until):
        clock = ServerClock(seconds, wall_time=int(server.context.now.timestamp()))
        with server.context.store.write() as db:
            settings.save_clock(db, replace(clock, lenient_until=lenient_until))

    cluster = fleet.reported_cluster(server.context)
    run_until(100, 0)
    server.skew = timedelta(days=8)
    assert listed(server) == []
    cluster.report(server.context, HEALTHY_CLUSTER)
    run_until(130, 3000)
    assert listed(server) == []
    run_until(3000, 3000)
    assert [issue.kind for issue in listed(server)] == [IssueKind.CERTIFICATE_EXPIRING]


def test_a_member_that_is_being_added_is_no_problem(server):
    *members, last = WEB_3_DOWN.machines[:3]
    growing = replace(WEB_3_DOWN, machines=(*members, replace(last, role="learner")))
    fleet.reported_cluster(server.context).report(server.context, growing)
    assert listed(server) == []


def test_the_status_says_why_a_machine_waits_and_a_day_later_that_is_a_problem(server):
    waits = {"next_version": "1.1.0", "waits_for": "no other copy of shop is healthy"}
    add(server, "a", "b")
    server.point("alpha", "1.1.0")
    check(server, "a", **waits)
    check(server, "b", "1.1.0")
    assert status.fleet_status(server.context).waiting == {"a": waits["waits_for"]}
    assert listed(server) == []
    server.skew = timedelta(hours=25)
    check(server, "a", **waits)
    (text,) = texts(server)
    assert text.endswith("a (1.1.0 staged; no other copy of shop is healthy).")


def test_the_update_checks_of_released_machines_show_that_a_reboot_is_planned(server):
    cluster = fleet.reported_cluster(server.context)
    add(server, "shop-3")
    cluster.report(server.context, WEB_3_DOWN)
    assert texts(server) == ["Cluster shop: The cluster works, but web-3 is not healthy."]
    check(server, "shop-3", next_version="1.1.0")
    assert listed(server) == []


def test_a_failed_configuration_has_its_reason_and_its_push_is_in_the_activity(server):
    cluster = fleet.reported_cluster(server.context)
    failed = GroupState("web", 8, "Stopped on web-2.", False, "container shop does not start")
    for _ in range(2):
        cluster.report(server.context, replace(HEALTHY_CLUSTER, groups=(failed,)))
    assert shown(server) == [
        (
            "Version 8 of the configuration of group web in cluster shop has failed. "
            "Stopped on web-2. Cause: container shop does not start.",
            "proactl group status web",
        )
    ]
    assert [entry.text for entry in activity_log.list_activity(server.context, limit=3)] == [
        "version 8 of the configuration of group web has failed: container shop does not start",
        "version 8 of the configuration of group web was pushed",
        "version 7 of the configuration of group stable was pushed",
    ]


def test_certificates_that_running_machines_do_not_renew_are_a_problem(server):
    cluster = fleet.reported_cluster(server.context)
    for days, expected in ((2, []), (4, [IssueKind.CERTIFICATE_EXPIRING])):
        server.skew = timedelta(days=days)
        cluster.report(server.context, HEALTHY_CLUSTER)
        assert [issue.kind for issue in listed(server)] == expected


def test_the_suggested_commands_exist(server):
    add(server, "a", "b", "c")
    add(server, "d", track="wep")
    add(server, "e", track="beta")
    check(server, "a", "1.1.0", **DOWN)
    check(server, "pending")
    change(server, "b", missing=1)
    channels.set_group(server.context, "web", "alpha")
    tokens.create_token(server.context, "web", Scope.ENROL, 30 * 86400)
    server.skew = timedelta(days=800)
    lines = [issue.command for issue in problems.list_problems(server.context)]
    for command in {part for line in lines for part in line.split(" && ")}:
        program, *arguments = shlex.split(command)
        assert program == "proa"
        parse(arguments)


def test_the_reference_has_every_kind():
    reference = (Path(__file__).parents[5] / "docs/reference/problems.md").read_text()
    assert [kind for kind in IssueKind if f"`{kind}`" not in reference] == []
