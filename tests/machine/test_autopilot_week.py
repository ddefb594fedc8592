"""A week of the autopilot with real builds and machines. Only its clock is simulated.

Without `proa test --thorough`, it ends after the second day. test_simulated_week.py has all days.
"""

import contextlib
import json
import os
import signal
import time
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import pytest

from proa.autopilot import settings, steps, tell
from proa.autopilot.context import Autopilot
from proa.cli.common import progress
from proa.client.http import Client
from proa.lab.tours import actions, autopilot, health
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.rollout import NAMES, SHOPS
from proa.lab.tours.tour import Tour
from proa.release.keys import Keys
from proa.release.repository import ServerRepository
from proa.testbed import process
from support import steps as tour_steps

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

NO_BOOT = {"systemd": {"/usr/lib/systemd/systemd": b"#!/bin/false\n"}}
NO_CONTAINERS = {"runc": {"/usr/sbin/runc": b"#!/bin/sh\necho broken >&2\nexit 1\n"}}
HELLO = """\
services:
  web: {build: ., command: busybox httpd -f -h /www, ports: ["80"], stop_signal: SIGKILL}
x-proa: {domain: hello.example.org}
"""


@dataclass
class Week:
    """It begins an hour after a weekly release. ``bad`` has the versions that must not ship."""

    tour: Tour
    pilot: Autopilot
    now: datetime
    bad: set = field(default_factory=set)

    @property
    def mirror(self):
        return self.tour.builder.mirror

    def run(self, **later):
        """Let time pass, and do what `proa autopilot run --wait` does. Return the new messages."""
        self.now += timedelta(**later)
        pilot, inbox = replace(self.pilot, now=lambda: self.now), self.tour.builder.inbox
        inbox.messages.clear()
        self.error = steps.run(pilot)
        tell.wait_for_rollout(pilot)
        steps.announce(pilot, tell.read(pilot, pilot.load()))
        print(*(one["text"] for one in inbox.messages), self.error or "", sep="\n")
        return list(inbox.messages)

    def check(self, version, **sources):
        """The fleet runs ``version`` with these packages, and no bad package is published."""
        for name in NAMES:
            status = "proactl status | grep '^Running.*committed'"
            wait_for(self.tour.machines(), name, version, status)
        for name in SHOPS:
            health.wait_for_shop(self.tour, name)
        published = {
            file.parent.name: {(p["source"], p["source_version"]) for p in manifest["packages"]}
            for file in self.tour.site.repository.glob("targets/*/*.manifest.json")
            if (manifest := json.loads(file.read_text()))
        }
        assert max(published) == version
        assert {*sources.items()} <= published[version]
        assert not self.bad & set().union(*published.values())
        machines = json.loads(self.tour.site.proa("machines", "--json"))
        assert [one["last_failure"] for one in machines] == [None] * len(NAMES)


def add_application(tour):
    """Let the test machine get an application before each update."""
    project = tour.builder.site.home / "hello"
    project.mkdir()
    (project / "compose.yaml").write_text(HELLO)
    (project / "Dockerfile").write_text("FROM scratch\nADD image.tar /\n")
    (project / "image.tar").write_bytes(actions.container_image(tour))
    file = tour.builder.settings
    file.write_text(file.read_text().replace("[test]\n", '[test]\napps = ["hello"]\n'))


@pytest.fixture(scope="module")
def week(stage):
    for step in autopilot.STEPS[:2]:
        tour_steps.check(stage, step)
    add_application(stage)
    site = stage.builder.site
    url, token = site.variables["PROA_SERVER"], site.variables["PROA_TOKEN"]
    loaded = settings.load(stage.builder.settings)
    with contextlib.closing(Client(url, token)) as client, pytest.MonkeyPatch.context() as patch:
        for name, value in stage.builder.mirror.environment().items():
            patch.setenv(name, value)
        pilot = Autopilot(
            settings=loaded,
            site=site,
            server=client,
            repository=ServerRepository(client),
            keys=Keys(site.keys),
            step=progress.step,
            webhook=stage.builder.inbox.url,
        )
        week = Week(stage, pilot, loaded.weekly.after(datetime.now(UTC)))
        assert (week.run(hours=1), week.error) == ([], None)
        yield week


def held(message):
    return {hold["update"]["source"]: hold["reason"] for hold in message["held"]}


def test_day_1_an_inconsistent_mirror_delays_a_fix_and_alarms_nobody(week):
    week.expat = week.mirror.upload("expat", fixes=["CVE-2099-0011"])
    week.kernel = week.mirror.upload("linux-signed-amd64", fixes=["CVE-2099-0012"])
    for fault in ("index", "files", "index", "files"):
        with week.mirror.inconsistent(fault):
            assert (week.run(minutes=15), week.error.code) == ([], 16)
    week.check("1.0.0")


def test_day_1_a_run_that_is_killed_continues_with_its_step(week):
    site, log = week.tour.builder.site, week.tour.builder.site.home / "killed.log"
    run = site.start("autopilot", "run", log=log)
    while "applying the test configuration" not in log.read_text():
        assert process.is_running(run), log.read_text()
        time.sleep(0.5)
    os.kill(run.pid, signal.SIGKILL)
    process.stop(run)
    assert steps.next_step(week.pilot.load().job) == "try"
    (message,) = week.run(minutes=15)
    assert (message["releases"][0]["fixes"], message["needs_owner"]) == (["CVE-2099-0011"], False)
    assert [one["source"] for one in message["waiting"]] == ["linux-signed-amd64"]
    assert "with hello" in message["text"]
    week.check("1.0.1", expat=week.expat)


def test_day_2_a_package_that_breaks_the_boot_is_held_and_the_rest_ships(week):
    curl = week.mirror.upload("curl", fixes=["CVE-2099-0021"])
    week.bad.add(("systemd", week.mirror.upload("systemd", fixes=["CVE-2099-0022"], files=NO_BOOT)))
    (message,) = week.run(days=1)
    assert ([*held(message)], message["needs_owner"]) == (["systemd"], True)
    assert message["releases"][0]["fixes"] == ["CVE-2099-0021"]
    week.check("1.0.2", curl=curl, expat=week.expat)
    assert "CVE-2099-0022" in week.tour.site.proa("activity")


@pytest.mark.thorough
def test_day_3_a_package_that_breaks_a_container_is_held(week):
    runc = week.mirror.upload("runc", fixes=["CVE-2099-0031"], files=NO_CONTAINERS)
    week.bad.add(("runc", runc))
    (message,) = week.run(days=1)
    assert {*held(message)} == {"systemd", "runc"}
    # The proxy of hello is the first container that cannot start.
    assert "proa-apps-boot.service failed" in held(message)["runc"]
    week.check("1.0.2")


@pytest.mark.thorough
def test_day_5_nothing_is_built_or_sent_again(week):
    assert (week.run(days=2), week.error) == ([], None)
    assert len(week.pilot.load().holds) == 2


@pytest.mark.thorough
def test_day_8_the_weekly_release_has_the_kernel_and_the_repaired_packages(week):
    repaired = {source: week.mirror.upload(source) for source in ("systemd", "runc")}
    (message,) = week.run(days=3)
    assert (message["held"], message["waiting"], message["needs_owner"]) == ([], [], False)
    assert {*message["releases"][0]["fixes"]} == {f"CVE-2099-00{n}" for n in (12, 22, 31)}
    week.check("1.0.3", **repaired, **{"linux-signed-amd64": week.kernel})
