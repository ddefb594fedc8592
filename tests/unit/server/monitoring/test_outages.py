"""An outage is its application's own problem, gets its messages, and ends only when it is over."""

from __future__ import annotations

import json
import random
import shlex
from dataclasses import replace
from datetime import timedelta

import pytest

from proa.cli.main import main, parse
from proa.server.model import Status
from proa.server.monitoring import notifications, problems, status, timeline, why
from proa.server.monitoring.issue import Issue, IssueKind, Level
from proa.server.monitoring.problems import apps as app_problems
from proa.server.monitoring.problems import disks, memory, repository
from proa.server.store import activity, health_reports, settings
from proa.server.updates import activity_log, machines, rollouts
from proa.server.web import earlier_clients
from proa.wire import health_report
from proa.wire.app_report import AppEvent, AppHealth, AppWarning, ReportedApp, WarningKind
from proa.wire.disk_trouble import DiskTrouble
from proa.wire.health_report import HealthReport, ReportedPart
from proa.wire.omaha import Event, EventResult, EventType
from support.fleet import START, app

SHOP = ReportedApp(name="shop", revision=4, health=AppHealth.HEALTHY)
WIKI = replace(SHOP, name="wiki")
FULL = replace(SHOP, health=AppHealth.UNHEALTHY, problem="the disk is full")
CRASHING = replace(FULL, problem="web keeps restarting")
CONTAINER = ReportedPart("container shop-web-1", "broken", "container shop-web-1 keeps restarting")
UNIT = ReportedPart("unit vpn.service", "failed", "vpn.service failed")


class Owner:
    """Sends reports, and reads the messages."""

    def __init__(self, server):
        self.server = server
        self._announced = {}

    def report(self, name, *apps, parts=(), omitted_apps=0, memory="", **changes):
        report = HealthReport(parts=parts, apps=apps, omitted_apps=omitted_apps, memory=memory)
        text = health_report.dump(report)
        fields = {
            "health": "unhealthy" if parts else "healthy",
            "health_problem": "; ".join(part.problem for part in parts),
            "health_report": text,
            "health_digest": health_report.digest(text),
        }
        return self.check(name, **fields | changes)

    def check(self, name, **fields):
        self.server.ask(app(name, machine_alias=name, **fields), self.server.signature(name))
        return self.messages()

    def messages(self):
        issues = problems.list_problems(self.server.context)
        self._announced, due = notifications.step(self._announced, issues, self.server.context.now)
        return [("over: " if one.has_ended else "") + one.issue.text for one in due]

    def lose(self, name, other):
        """Let a machine die right after a check, and return the messages of ten minutes."""
        for _ in range(5):
            self.server.run(118, step=59)
            self.report(other, WIKI)
        self.server.run(2, step=2)
        assert self.server.stored(name).missing
        return self.messages()

    @property
    def problems(self):
        return {issue.id: issue for issue in problems.list_problems(self.server.context)}


@pytest.fixture
def owner(server):
    server.point("alpha", "1.0.0")
    owner = Owner(server)
    for name in ("web-1", "web-2"):
        owner.check(name)
    machines.approve_all(server.context)
    owner.report("web-1", WIKI)
    owner.report("web-2", SHOP, WIKI)
    assert owner.problems == {}
    return owner


def test_each_application_machine_and_cause_gets_a_message_and_so_does_its_end(owner):
    down = "shop is down on web-2: the disk is full."
    for _ in range(2):
        assert owner.report("web-2", FULL, WIKI) == [down]
        assert owner.report("web-2", SHOP, WIKI) == [f"over: {down}"]
    owner.report("web-2", FULL, WIKI)
    wiki = replace(FULL, name="wiki")
    assert owner.report("web-2", FULL, wiki) == ["wiki is down on web-2: the disk is full."]
    assert [issue.level for issue in owner.problems.values()] == ["bad", "warn"]
    assert owner.report("web-2", CRASHING, wiki) == ["shop is down on web-2: web keeps restarting."]
    assert owner.report("web-1", wiki) == ["wiki is down on web-1, web-2: the disk is full."]
    assert owner.report("web-2", CRASHING, WIKI) == [
        "wiki is down on web-1: the disk is full. It has ended on web-2."
    ]


@pytest.mark.parametrize(
    ("parts", "fault"),
    [
        ((CONTAINER,), None),  # as 0.3.0 reports it
        ((ReportedPart("check app-shop", "broken", "no answer"),), None),
        ((replace(CONTAINER, name="container named", app="shop"),), None),
        ((CONTAINER, UNIT), UNIT.problem),
        ((replace(CONTAINER, name="container wiki-job-1"),), CONTAINER.problem),
    ],
)
def test_a_machine_is_unhealthy_only_for_what_no_application_explains(owner, parts, fault):
    owner.report("web-2", CRASHING, WIKI, parts=parts)
    assert owner.report("web-2", CRASHING, WIKI, parts=parts, health_report="") == []
    own = owner.problems.get("machines-unhealthy/alpha")
    assert (own and own.causes["web-2"]) == fault
    assert owner.server.stored("web-2").health == "unhealthy"


def test_what_is_unknown_ends_no_problem(owner):
    failed = (AppWarning(WarningKind.JOB_FAILED, "mail exited with status 1"),)
    assert len(owner.report("web-2", replace(FULL, warnings=failed), parts=(UNIT,))) == 3
    before = owner.problems
    assert owner.check("web-2", health="unknown") == []  # a boot on trial
    for health in (AppHealth.CHANGING, AppHealth.UNKNOWN):
        assert owner.report("web-2", replace(SHOP, health=health), health="unknown") == []
    crowd = replace(WIKI, health=AppHealth.STARTING)
    assert owner.report("web-2", crowd, omitted_apps=1, health="unknown") == []
    assert owner.problems == before
    owner.lose("web-2", "web-1")
    assert owner.problems.keys() > before.keys()
    machines.remove_machines(owner.server.context, ["web-2"])
    assert owner.problems == {}


def test_an_outage_ends_when_the_application_is_removed_or_left_out_as_calm(owner):
    for omitted_apps in (0, 1):
        owner.report("web-2", FULL, WIKI)
        (message,) = owner.report("web-2", WIKI, omitted_apps=omitted_apps)
        assert message.startswith("over: shop")


def test_a_dead_machine_names_its_applications_until_they_work_again(owner):
    owner.lose("web-2", "web-1")
    shop = owner.problems["app-down/shop"]
    assert shop.text == "shop is down on web-2: the machine does not report."
    assert (shop.level, shop.command) == ("bad", "proa why web-2")
    assert owner.problems["app-down/wiki"].level == "warn"
    (message,) = owner.check("web-2", health="unknown")
    assert message.startswith("over: 1 machine of group alpha stopped reporting")
    starting = replace(SHOP, health=AppHealth.STARTING)
    assert owner.report("web-2", starting, WIKI) == [
        "over: wiki is down on web-2: the machine does not report."
    ]
    assert owner.report("web-2", SHOP, WIKI) == [f"over: {shop.text}"]
    history = [entry.text for entry in timeline.machine_history(owner.server.context, "web-2")]
    assert history[0] == "shop works again"
    assert history.count("shop is down: the machine does not report") == 1


def test_a_request_without_health_does_not_end_the_outage_on_a_machine_that_returns(owner):
    owner.lose("web-2", "web-1")
    shop = owner.problems["app-down/shop"].text
    (message,) = owner.check("web-2", update_check=False)
    assert message.startswith("over: 1 machine of group alpha stopped reporting")
    assert owner.report("web-2", SHOP, WIKI, health_report="") == []  # the server asks for it
    assert f"over: {shop}" in owner.report("web-2", SHOP, WIKI)


@pytest.mark.parametrize("window_in", [7200, 300, 0, None])
def test_a_machine_with_a_staged_update_gets_more_time_only_if_it_may_reboot(owner, window_in):
    rollouts.start_rollout(owner.server.context, "alpha", "1.1.0")
    owner.report("web-2", SHOP)
    owner.report("web-2", SHOP, next_version="1.1.0", window_in=window_in)
    assert owner.server.stored("web-2").stage == "staged"
    owner.server.run(9 * 60, step=30)
    assert "app-down/shop" not in owner.problems  # its owner may have rebooted it
    owner.server.run(60, step=20)
    assert ("app-down/shop" in owner.problems) == (window_in == 7200)


def test_a_machine_may_shut_down_unless_it_has_the_only_copy(owner):
    assert owner.check("web-2", leaving=True) == [
        "shop is down on web-2: the machine is shut down."
    ]
    assert owner.check("web-2", health="unknown") == []
    starting = (replace(one, health=AppHealth.STARTING) for one in (SHOP, WIKI))
    assert owner.report("web-2", *starting) == []
    assert owner.report("web-2", SHOP, WIKI)[0].startswith("over: shop")


def test_a_report_with_a_last_known_problem_stays_short_enough_for_0_3_0(owner):
    parts = tuple(ReportedPart(f"container {'x' * 60}{n}", "healthy") for n in range(60))
    owner.report("web-2", replace(FULL, problem="x" * 200))
    owner.report("web-2", replace(SHOP, health=AppHealth.STARTING), parts=parts, health="healthy")
    with owner.server.store.read() as db:
        stored = health_report.load(health_reports.get(db, "web-2").report)
    assert stored.apps[0].is_down and len(stored.parts) + stored.omitted == len(parts)


def test_every_problem_begins_with_the_name_and_suggests_a_command_that_exists(owner):
    warnings = tuple(AppWarning(kind, "why") for kind in WarningKind)
    owner.report("web-2", replace(FULL, warnings=warnings))
    assert len(owner.problems) == len(WarningKind) + 1
    for issue in owner.problems.values():
        assert issue.text.startswith("shop ")
        parse(shlex.split(issue.command)[1:])
    first = why.explain(owner.server.context, "web-2").problems[0]
    assert first.text == "shop is down: the disk is full."
    earlier = earlier_clients.translate(status.fleet_status(owner.server.context))
    assert (earlier.level, earlier.issues[0].kind) == ("bad", None)


@pytest.mark.parametrize(
    ("topic", "fields"),
    [
        (disks, {"disk_problem": "/ is full", "disk_trouble": DiskTrouble.FULL}),
        (memory, {"memory": "dns was killed"}),
    ],
)
def test_a_machine_that_is_displaced_from_the_list_has_not_recovered(
    owner, monkeypatch, topic, fields
):
    monkeypatch.setattr(topic, "MAX_NAMED", 1)
    (second,) = owner.report("web-2", **fields)
    first, others = owner.report("web-1", **fields)
    assert first.startswith("web-1") and others.startswith("1 more machine")
    assert f"over: {second}" in owner.report("web-2")


def test_an_outage_gets_a_message_each_time_while_problems_are_not_listed(owner, monkeypatch):
    monkeypatch.setattr(app_problems, "MAX_LISTED", 1)
    warnings = tuple(AppWarning(kind, "why") for kind in WarningKind)
    wiki = replace(WIKI, warnings=warnings)
    for _ in range(2):
        assert "shop is down on web-2: the disk is full." in owner.report("web-2", FULL, wiki)
        owner.report("web-2", SHOP, wiki)


def test_problems_that_are_not_listed_do_not_count_as_ended(owner, monkeypatch):
    monkeypatch.setattr(app_problems, "MAX_LISTED", 1)
    wiki = replace(FULL, name="wiki")
    owner.report("web-2", SHOP, wiki)
    assert owner.report("web-2", FULL, wiki) == [
        "shop is down on web-2: the disk is full.",
        "Applications have 1 more problem.",
    ]


def test_advice_is_no_problem(owner):
    def advice():
        fleet = status.fleet_status(owner.server.context)
        assert (fleet.sentence, fleet.level) == ("Nothing is wrong.", "good")
        return [one.id for one in fleet.advice]

    for has_webhook, expected in ((False, "notifications"), (True, "heartbeat")):
        with owner.server.store.write() as db:
            settings.save(db, settings.NOTIFIES, has_webhook)
        assert advice() == [expected]
    assert owner.report("web-2", replace(SHOP, lacks_backup=True)) == []
    assert advice() == ["heartbeat", "backup"]
    owner.report("web-2", SHOP)
    assert advice() == ["heartbeat"]


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_the_commands_lead_with_what_is_wrong(owner, database, capsys, monkeypatch):
    def run(*arguments):
        code = main([*arguments, "--db", str(database), "--repo", str(context.repository)])
        return code, capsys.readouterr().out

    context = owner.server.context
    monkeypatch.setattr(repository, "find", lambda _: [])  # its signatures have expired by today
    owner.report("web-2", replace(SHOP, lacks_backup=True))
    code, output = run("status")
    assert code == 0
    assert output.startswith("Nothing is wrong.\nAdvice: shop has data, but no backup.\n")
    assert json.loads(run("status", "--json")[1])["advice"][0]["id"] == "backup"
    owner.report("web-2", FULL)
    code, output = run("status")
    assert code == 4 and output.startswith("shop is down on web-2: the disk is full.\n")
    output = run("why", "web-2")[1]
    assert output.startswith("Wrong  shop is down: the disk is full.\n       next: proa apps logs")
    assert output.count("the disk is full") == 1


def test_the_history_has_deployments_restarts_and_outages_within_a_limit(owner, monkeypatch):
    def logged():
        entries = activity_log.list_activity(owner.server.context)
        return [entry.text for entry in reversed(entries) if entry.name == "web-2"]

    restarted = (AppEvent(int(START.timestamp()), "web hung, and was restarted"),)
    owner.report("web-2", replace(SHOP, revision=5), WIKI)
    owner.report("web-2", replace(FULL, events=restarted), WIKI)
    owner.report("web-2", replace(SHOP, events=restarted))
    assert logged() == [
        "shop was deployed as revision 5",
        "shop: web hung, and was restarted (2026-01-02 03:04 UTC)",
        "shop has returned to revision 4",
        "shop is down: the disk is full",
        "shop works again",
        "wiki was removed",
    ]
    monkeypatch.setattr(activity, "KEPT_OF_APPS", 2)
    owner.report("web-2", FULL)
    assert logged() == ["wiki was removed", "shop is down: the disk is full"]


def outage(causes, machines=0):
    number = machines or len(causes)
    return Issue(Level.BAD, "", "app", {}, "a", IssueKind.APP_DOWN, "", "", number, "", causes)


def messages(states, seconds=60):
    """Return for each step the messages, when each of the ``states`` lasts one step."""
    announced = {}
    sent = []
    for number, issues in enumerate(states):
        now = START + timedelta(seconds=number * seconds)
        announced, due = notifications.step(announced, issues, now)
        sent.append(due)
    return sent, announced


@pytest.mark.parametrize("seed", range(20))
def test_a_night_of_flapping_is_quiet_and_hides_no_new_outage(seed):
    chance = random.Random(seed)

    def flapping():
        down = chance.sample(["web-1", "web-2"], chance.randrange(3))
        causes = {name: chance.choice(["full", f"status {chance.randrange(99)}"]) for name in down}
        return [outage(causes)] if down else []

    night = [flapping() for _ in range(600)]
    sent, announced = messages([*night, [outage({"web-1": "new"})], *[[]] * 62])
    assert sum(map(len, sent[:600])) <= 4 * 2 * notifications.FLAPPING
    assert [[one.has_ended for one in due] for due in sent[600:602]] == [[False], [True]]
    assert not any(sent[602:]) and announced == {}


def test_an_outage_that_spreads_through_a_large_fleet_gets_few_messages():
    def on(number):
        return [outage({f"m{number + n}": "full" for n in range(min(number, 3))}, number)]

    numbers = [*range(1, 20), *range(20, 100_000, 97)]
    sent, _ = messages([*map(on, numbers), *map(on, reversed(numbers)), []], seconds=1)
    assert all(sent[:10]) and sent[-1][0].has_ended
    assert sum(map(len, sent)) < 30


def test_an_outage_during_a_download_gets_its_message_and_keeps_the_offer(owner):
    owner.server.point("alpha", "1.1.0")
    owner.report("web-2", SHOP)
    started = Event(EventType.DOWNLOAD_STARTED, EventResult.SUCCESS)
    owner.check("web-2", update_check=False, events=(started,))
    before = owner.server.stored("web-2")
    assert before.status is Status.DOWNLOADING
    messages = owner.report("web-2", FULL, update_check=False)
    assert messages == ["shop is down on web-2: the disk is full."]
    after = owner.server.stored("web-2")
    assert (after.status, after.stage, after.due) == (before.status, before.stage, before.due)
