"""A program of the owner that reboots the machine counts as having run."""

import contextlib
import json
import os
import subprocess

import pytest

from proa.machine.cloudconfig import history, trial
from proa.machine.cloudconfig.plan import Inputs, plan_for
from proa.machine.system import CommandFailed
from support.cloudconfig import plan
from support.cloudconfig_disks import FakeMachine, notes
from support.released import CHECKOUT


class Reset(BaseException):
    pass


class Rebooting(FakeMachine):
    """Each script and each unit reboots this machine."""

    def __init__(self, root, way="at once"):
        super().__init__(root)
        self.way, self.ran = way, []

    def start(self, unit, timeout):
        assert not self.answers, "a script is started during the shutdown"
        self.ran.append(unit)
        self.answers["systemctl"] = (1, "" if self.way == "systemd is gone" else "stopping\n")
        if self.way == "at once":
            raise Reset
        if self.way in ("job canceled", "systemd is gone"):
            raise CommandFailed(f"cannot start {unit}")
        return 143 if self.way == "script killed" else 0

    def run(self, command, stdin):
        super().run(command, stdin)
        if command[:3] == ("systemctl", "--no-block", "start"):
            self.start(command[-1], None)

    def boot_once(self, changes):
        self.answers.clear()
        machine = self.machine()
        with contextlib.suppress(Reset):
            return history.apply_and_remember(machine, changes, history.remembered(machine, ""))


PARTS = rb"""#cloud-config-archive
- {type: text/x-shellscript, content: "#!/bin/sh\nreboot"}
- {type: text/x-shellscript-per-once, content: "#!/bin/sh\nreboot -f"}
- {type: text/x-shellscript-per-instance, content: "#!/bin/sh\npoweroff"}
- type: text/cloud-config
  content: |
    runcmd: [reboot]
    phone_home: {url: "http://a.example/"}
    power_state: {mode: reboot, condition: reboot}
"""
UNIT = "[Install]\nWantedBy=multi-user.target\n"
RUNCMD = b"#cloud-config\nruncmd: [reboot]\nwrite_files: [{path: /etc/a}]\n"
WAYS = ["at once", "job canceled", "systemd is gone", "script killed", "script ends"]


@pytest.mark.parametrize("way", WAYS)
def test_each_script_that_reboots_runs_once_and_the_rest_follows(tmp_path, way):
    fake = Rebooting(tmp_path, way)
    changes = plan_for(Inputs(PARTS, b"#!/bin/sh\nshutdown -r now\n")).changes
    outcomes = [fake.boot_once(changes) for _ in range(8)]
    assert len(fake.ran) == len(set(fake.ran)) == 6
    assert len(fake.posts) == 1
    assert not any(outcome.failed for outcome in outcomes if outcome)
    assert ("went down" in notes(outcomes[-1])["script runcmd"]) == (way != "script ends")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("start", ["#cloud-config\nbootcmd:\n- ", "#cloud-boothook\n#!/bin/sh\n"])
def test_an_early_script_that_always_reboots_runs_once_for_each_version(tmp_path, start, way):
    fake = Rebooting(tmp_path, way)
    for count, command in enumerate(("reboot", "reboot -f"), 1):
        for _ in range(3):
            fake.boot_once(plan(f"{start}{command}\n".encode()).changes)
        assert len(fake.ran) == count


def test_an_early_script_runs_at_every_boot_as_long_as_it_does_not_reboot(tmp_path):
    fake = Rebooting(tmp_path)
    fake.start = lambda unit, _: fake.ran.append(unit) or 0
    changes = plan(b"#cloud-config\nbootcmd: ['sleep 86400 && reboot &']\n").changes
    for _ in range(3):
        fake.boot_once(changes)
    assert len(fake.ran) == 3


def test_a_unit_that_reboots_is_enabled_and_started_once(tmp_path):
    units = [
        {"name": name, "enabled": True, "contents": UNIT} for name in ("a.service", "b.service")
    ]
    document = json.dumps({"ignition": {"version": "3.3.0"}, "systemd": {"units": units}})
    fake = Rebooting(tmp_path)
    for _ in range(4):
        fake.boot_once(plan(document.encode()).changes)
    assert fake.ran == ["a.service", "b.service"]
    assert sum("enable" in command for command in fake.commands) == 2


def test_a_script_that_reboots_during_a_trial_does_not_run_at_the_next_attempt(tmp_path):
    fake, changes = Rebooting(tmp_path), plan(RUNCMD).changes
    trial.begin(fake.machine(), changes, 5, (history.STATE,))
    fake.boot_once(changes)
    assert trial.resume(fake.machine()) == "rolled back"
    assert [result.status for result in fake.boot_once(changes).results] == ["done", "unchanged"]


def test_a_script_that_cannot_be_recorded_does_not_run(tmp_path):
    fake = Rebooting(tmp_path)
    (tmp_path / history.STATE[1:]).mkdir(parents=True)
    changes, empty = plan(RUNCMD).changes, history.History("", {})
    assert history.apply_and_remember(fake.machine(), changes, empty).failed
    assert fake.ran == []


def test_cloud_init_per_does_not_repeat_a_command_that_never_returned(tmp_path):
    program = CHECKOUT / "os/rootfs/usr/bin/cloud-init-per"
    command = ["sh", program, "once", "a", "sh", "-c", "kill -9 $PPID"]
    environment = {"PROA_STATE": str(tmp_path), "PATH": os.defpath}
    assert [subprocess.run(command, env=environment).returncode for _ in range(2)] == [-9, 0]


def loops(document):
    return [p.line for p in plan(document.encode()).problems if "at every boot" in p.message]


@pytest.mark.parametrize(
    "command",
    [
        *("reboot", "sudo /sbin/reboot -f", ["shutdown", "-r", "now"], "systemctl poweroff"),
        *("echo b > /proc/sysrq-trigger", "sleep 5 && reboot", "if a; then b; fi\ninit 6"),
        *(["sh", "-c", "a; reboot"], "cloud-init-per always a reboot", "echo done; halt"),
    ],
)
def test_a_reboot_at_every_boot_gets_a_warning(command):
    assert loops(f"#cloud-config\nbootcmd: {json.dumps([['echo', 'a'], command])}") == [2]
    assert loops(f"#cloud-config\nruncmd: {json.dumps([command])}") == []


@pytest.mark.parametrize(
    "command",
    [
        *("test -e /a || reboot", "if a\nthen\nreboot\nfi", "[ -e /a ] && exit\nreboot"),
        *(["cloud-init-per", "once", "a", "reboot"], "echo reboot", "shutdown -h +60"),
        *("cat >/a <<E\nreboot\nE", "f() {\nreboot\n}", "shutdown -c"),
    ],
)
def test_a_conditional_reboot_gets_no_warning(command):
    assert loops(f"#cloud-config\nbootcmd: {json.dumps([command])}") == []


def test_boothooks_and_started_units_that_always_reboot_get_a_warning():
    assert loops("#cloud-boothook\n#!/bin/sh\nreboot\n")
    unit = '#cloud-config\ncoreos:\n units: [{name: a.service, content: "%sExecStart=reboot", %s}]'
    assert loops(unit % ("", "command: start")) == [3]
    assert loops(unit % ("ConditionPathExists=/a\\n", "command: start")) == []
    assert loops(unit % ("", "")) == []


@pytest.mark.parametrize(
    ("line", "script", "warns"),
    [
        ("ExecStart=/usr/local/bin/a", "reboot", True),
        ("ExecStart=/bin/bash -e /usr/local/bin/a", "reboot", True),
        ("SuccessAction=reboot", "", True),
        ("ExecStart=/usr/local/bin/a", "systemctl disable a; reboot", False),
        ("ExecStart=/usr/local/bin/a", "test -e /a || reboot", False),
        ("ExecStart=cat /usr/local/bin/a", "reboot", False),
    ],
)
def test_a_unit_that_reboots_in_another_way_gets_a_warning(line, script, warns):
    file = f"write_files: [{{path: /usr/local/bin/a, content: '{script}'}}]"
    unit = f"coreos: {{units: [{{name: a.service, command: start, content: {line}}}]}}"
    assert loops(f"#cloud-config\n{file}\n{unit}") == ([3] if warns else [])
