"""The run of each minute: its steps are independent, and it reports what the server lacks."""

from __future__ import annotations

import importlib
import time
from dataclasses import replace

import pytest

from proa.machine.system import disk_alarm, downloads
from proa.machine.update import observation, pace, progress
from proa.machine.update.state import Check, Store
from proa.machine.upkeep import main, report
from proa.wire import omaha
from proa.wire.disk_trouble import DiskTrouble
from support.machine import Machine, make_release


def test_each_step_exists_and_the_report_is_the_last():
    assert all(
        callable(importlib.import_module(f"proa.machine.upkeep.{n}").run) for n in main.STEPS
    )
    assert list(main.STEPS)[-1] == "report"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_step_that_fails_or_hangs_does_not_stop_the_next(tmp_path, capfd):
    main.run_apart("fails", lambda: 1 / 0, 30)
    main.run_apart("hangs", lambda: time.sleep(600), 0.2)
    main.run_apart("works", (tmp_path / "done").touch, 30)
    printed = capfd.readouterr()
    assert (tmp_path / "done").exists()
    assert "ZeroDivisionError" in printed.err and "hangs: stopped after" in printed.out


def test_a_check_is_brought_forward_until_the_server_has_the_news(tmp_path):
    def asks_for_check() -> bool:
        machine.commands.clear()
        report.run(system)
        return any("proa-update-soon.service" in command for command in machine.commands)

    def deliver() -> None:
        last = observation.load(system)
        observation.save(system, replace(last, delivered=last.digest))

    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    system = machine.system()
    system.sleep(3600)
    assert not asks_for_check() and not machine.commands

    system.path("/etc/proa").mkdir(parents=True, exist_ok=True)
    system.path("/etc/proa/update.conf").write_text("SERVER=http://127.0.0.1:9/v1/update/\n")
    Store(system).record_check(Check(time=0, code=0, result="", offered=""))
    assert asks_for_check() and asks_for_check()
    deliver()
    assert not asks_for_check()
    machine.failed_units = "web.service loaded failed failed Web\n"
    assert asks_for_check()
    deliver()
    disk_alarm.save(system, disk_alarm.Alarm(DiskTrouble.FULL, "the disk is full"))
    assert asks_for_check()


@pytest.fixture
def sent(monkeypatch):
    """The requests that reach the update server."""

    def post(_url, body, *_):
        requests.extend(omaha.load_request(body).apps)
        answer = omaha.AppResponse(omaha.DEFAULT_APP_ID, trust="signed")
        return omaha.dump_response(omaha.Response("proa", (answer,)))

    requests = []
    monkeypatch.setattr(downloads, "post", post)
    return requests


@pytest.fixture
def with_news(tmp_path):
    """A system with a failed unit that its update server does not know about."""
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    system = machine.system()
    system.sleep(3600)
    system.path("/etc/proa").mkdir(parents=True, exist_ok=True)
    system.path("/etc/proa/update.conf").write_text("SERVER=http://127.0.0.1:9/v1/update/\n")
    Store(system).record_check(Check(time=0, code=0, result="", offered=""))
    machine.failed_units = "web.service loaded failed failed Web\n"
    return system


def test_news_does_not_wait_for_a_download(with_news, sent):
    with progress.lock(with_news):
        progress.publish(with_news, progress.Activity("checking"))
        report.run(with_news)
        assert not sent
        progress.publish(with_news, progress.Activity("downloading", "1.1.0"))
        report.run(with_news)
        report.run(with_news)
    (request,) = sent
    assert (request.health, request.update_check) == ("unhealthy", False)
    assert "web.service" in request.health_report


def test_news_waits_for_a_check_only_with_the_owners_schedule(with_news, sent, monkeypatch):
    monkeypatch.setattr(pace, "has_default_schedule", lambda _: False)
    report.run(with_news)
    assert not sent
    monkeypatch.setattr(pace, "has_default_schedule", lambda _: True)
    report.run(with_news)
    report.run(with_news)
    (request,) = sent
    assert (request.health, request.update_check) == ("unhealthy", False)
