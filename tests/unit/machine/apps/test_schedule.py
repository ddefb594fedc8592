"""When a scheduled job runs, what it waits for, and what counts as its success."""

import errno
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest

from proa.autopilot.apps import harmless_options
from proa.machine.apps import lock, model, store
from proa.machine.apps.containers import Container
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.lock import Holder
from proa.machine.apps.schedule import locks, record, runner, services
from proa.machine.apps.store import App, Revision
from proa.machine.system.machine import Completed, System
from proa.machine.upkeep import jobs
from proa.wire import app_settings
from proa.wire.app_settings import NO_AUTHORITY
from proa.wire.apps import Assignment
from support import released

QUIET = Reporter(print, print)
HERE = Assignment(is_here=True, machine="web-1")
PROJECT = {
    "services": {
        "web": {"image": "shop"},
        "report": {"image": "shop", "restart": "always", "deploy": {"replicas": 2}},
    }
}
STARTED_BY_0_3_0 = """
import json, sys
from proa.machine.apps import model, store
revision = store.load_revision(json.load(sys.stdin))
assert revision.settings.check == "/up"
print(*(name for name, service in revision.services.items() if model.replicas(service)))
"""


class Machine:
    """A machine with a clock, on which a job succeeds as soon as upkeep starts it."""

    def __init__(self, root, monkeypatch):
        self.now = 1_800_000_010.0
        self.queued = ""
        self.runs = 0
        self.system = System(
            root=root, run=self._run, now=lambda: self.now, sleep=lambda _: time.sleep(0.01)
        )
        self.app = App(self.system, "shop")
        monkeypatch.setattr(runner, "_run", self._succeed)
        self.deploy("*/10 * * * *")
        record.assign(self.app, HERE)

    def deploy(self, times, **settings):
        x_proa = {"schedule": {"report": times}, **settings}
        project = services.without_containers(PROJECT, ["report"])
        self.app.save(Revision(number=1, model=project, x_proa=x_proa))
        self.app.change_state(current=1)

    def after(self, minutes):
        """Return how many runs the next upkeep starts."""
        self.now += 60 * minutes
        before = self.runs
        jobs.run(self.system)
        return self.runs - before

    def _run(self, command, _):
        if command[0] == "systemd-run":
            runner.run_due(self.app, command[-1], QUIET)
        return Completed(0, self.queued)

    def _succeed(self, app, name, _):
        self.runs += 1
        record.change_job(app, name, started=0, ended=self.now)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    return Machine(tmp_path, monkeypatch)


def test_a_job_runs_once_for_each_time_and_once_for_all_missed_ones(machine):
    assert [minute for minute in range(1, 31) if machine.after(1)] == [10, 20, 30]
    assert [machine.after(600), machine.after(1)] == [1, 0]


def test_a_new_schedule_has_missed_nothing(machine):
    machine.deploy("yearly")
    assert [machine.after(0), machine.after(600)] == [0, 0]
    machine.deploy("hourly")
    assert [machine.after(0), machine.after(60)] == [0, 1]


def test_a_clock_that_was_years_ahead_does_not_stop_the_job(machine):
    assert [machine.after(10**7), machine.after(-(10**7)), machine.after(10)] == [1, 0, 1]


def test_a_test_copy_runs_no_job(machine):
    machine.deploy("*/10 * * * *", acme_directory=NO_AUTHORITY)
    assert (machine.after(60), record.problem(machine.app)) == (0, "")


def test_a_job_waits_for_the_boot_and_for_changes_of_only_its_own_application(machine):
    machine.queued = "7 proa-health.service start running"
    assert machine.after(10) == 0
    machine.queued = ""
    with lock.exclusive(machine.system, Holder(app="shop"), QUIET):
        assert machine.after(1) == 0
    machine.app.change_state(trial=2)
    assert machine.after(1) == 0
    machine.app.change_state(trial=0)
    with locks.starting(machine.system, "shop"), locks.hold(machine.system, "shop", "report"):
        assert machine.after(1) == 0
    with lock.exclusive(machine.system, Holder(app="forum"), QUIET):
        assert machine.after(1) == 1


def test_a_change_waits_for_a_job_without_blocking_other_applications(machine):
    def change(holder, **options):
        with lock.exclusive(machine.system, holder, Reporter(said.append, print), **options):
            return list(locks.all_running(machine.system))

    said = []
    with ThreadPoolExecutor() as pool:
        with locks.starting(machine.system, "shop"):
            held = locks.hold(machine.system, "shop", "report")
        with held:
            machine.now = time.time() + 1000
            backup = Holder(app="shop", is_change=False)
            assert change(backup, job_seconds=900) == ["report of shop"]
            waiting = pool.submit(change, Holder(app="shop"))
            while not said:
                time.sleep(0.01)
            assert change(Holder(app="forum")) == ["report of shop"]
            assert (said[0], waiting.done()) == ("waiting for the job report of shop", False)
        assert waiting.result(5) == []


def test_a_reboot_waits_for_a_job_and_only_a_long_one_lets_others_start(machine):
    pause = locks.Pause(machine.system)
    with locks.starting(machine.system, "forum"):
        held = locks.hold(machine.system, "forum", "mail")
    with held:
        machine.now = time.time()
        record.change_job(machine.app, "report", covered=0)
        assert (pause.begin(), machine.after(6)) == ("the job mail of forum is running", 0)
        assert (pause.begin(), machine.after(0)) == ("the job mail of forum is running", 1)
    assert (pause.begin(), machine.after(10)) == ("", 0)
    pause.end()
    assert machine.after(0) == 1


def test_long_jobs_that_overlap_delay_a_reboot_only_for_a_day(machine):
    def start(job):
        with locks.starting(system, "forum"):
            held = locks.hold(system, "forum", job)
        os.utime(system.path(f"/run/proa/jobs/forum/{job}"), (machine.now, machine.now))
        return held

    system = replace(machine.system, monotonic=lambda: machine.now)
    pause = locks.Pause(system)
    assert pause.begin() == ""  # that starts no clock
    pause.end()
    machine.now += 7 * 86400
    with start("import"):
        for hours in (1, 23):
            machine.now += 3600 * hours
            assert pause.begin() == "the job import of forum is running"
            pause.end()  # the reboot window closes
        with start("export"):
            machine.now += 3600
            with start("mail"):
                assert (pause.begin(), machine.after(1)) == ("the job mail of forum is running", 0)
            assert (pause.begin(), machine.after(1)) == ("", 0)


def test_the_next_machine_makes_up_for_what_the_last_one_has_missed(machine):
    record.assign(machine.app, Assignment(is_here=False, machine="web-2"))
    assert machine.after(15) == 0
    record.assign(machine.app, replace(HERE, covered={"report": machine.now - 60}))
    assert machine.after(0) == 0
    record.assign(machine.app, Assignment(is_here=False, machine="web-2"))
    record.assign(machine.app, replace(HERE, covered={"report": machine.now - 900}))
    assert machine.after(0) == 1


def test_a_schedule_without_a_machine_runs_nowhere_and_becomes_a_problem(machine):
    record.forget(machine.app)
    assert [machine.after(0), machine.after(20), record.problem(machine.app)] == [0, 0, ""]
    assert machine.after(11) == 0
    assert "choose one with `proa apps schedule shop --on MACHINE`" in record.problem(machine.app)
    os.utime(machine.app.directory / "state.json", (machine.now, machine.now))  # a restart
    assert record.problem(machine.app)


def test_a_job_that_is_held_up_for_hours_is_a_problem_but_not_after_a_boot(machine):
    uptime = machine.system.path("/proc/uptime")
    uptime.parent.mkdir()
    machine.app.change_state(trial=2)
    uptime.write_text("100000 0")
    assert (machine.after(300), record.problem(machine.app)) == (0, "")
    assert (machine.after(100), record.problem(machine.app)) == (0, "report is overdue")
    uptime.write_text("20 0")
    assert record.problem(machine.app) == ""


def test_the_autopilots_copy_keeps_the_schedule_so_that_no_job_starts_as_a_service():
    x_proa = {"schedule": {"report": "daily"}, "deploy_keys": ["ssh-ed25519 AAAA"]}
    options = harmless_options({}, SimpleNamespace(x_proa=x_proa))
    settings = app_settings.read(x_proa | options)
    assert (list(settings.schedule), settings.deploy_keys) == (["report"], ())
    assert settings.acme_directory == NO_AUTHORITY


def test_a_full_disk_neither_repeats_a_run_nor_hides_its_failure(machine, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(App, "write", fail)
    assert [machine.after(10), machine.after(1)] == [1, 0]
    record.change_job(machine.app, "report", failure="could not start")
    assert record.problem(machine.app) == "report could not start"


def test_the_report_does_not_change_with_each_run_of_a_frequent_job(machine):
    machine.after(10)
    before = record.reported(machine.app)
    assert (machine.after(10), record.reported(machine.app)) == (1, before)


@pytest.mark.parametrize(
    ("keys", "is_same_daemon", "failure"),
    [
        ({}, True, ""),
        ({}, False, "was interrupted"),
        ({"is_stopped": True}, True, "was interrupted"),
        ({"status": "created"}, True, "was interrupted"),
        ({"exit_status": 3}, True, "exited with status 3"),
        ({"exit_status": 137, "ran_out_of_memory": True}, True, "was killed for lack of memory"),
    ],
)
def test_only_a_job_that_has_ended_by_itself_succeeds(keys, is_same_daemon, failure):
    ended = Container(id="1", name="report-1", service="report", **{"status": "exited", **keys})
    assert runner.verdict(ended, is_same_daemon=is_same_daemon) == failure


def test_no_service_may_depend_on_a_scheduled_one():
    web = {"depends_on": {"report": {"condition": "service_started"}}}
    with pytest.raises(AppError, match="web depends on report, which runs only at its times"):
        services.without_containers({"services": {"web": web, "report": {}}}, ["report"])


def test_release_0_3_0_starts_the_application_without_its_job(machine):
    machine.deploy("daily", check="/up", deploy_keys=[])
    revision = machine.app.current()
    assert model.replicas(revision.services["report"]) == 0
    document = json.dumps(store.dump_revision(revision))
    printed = released.python(released.sources("74ae7d82"), "-c", STARTED_BY_0_3_0, stdin=document)
    assert printed.split() == ["web"]
