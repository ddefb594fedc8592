"""When a machine reboots, and what it tells people who wait for that."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from proa.machine.cloudconfig import first_boot
from proa.machine.cluster import access
from proa.machine.cluster.etcd import Unavailable
from proa.machine.reboot import gates, hooks, manager, service
from proa.machine.reboot.gates import Reboot
from proa.machine.reboot.service import Permission
from proa.machine.system import CONFIG_TRIAL
from proa.machine.system.machine import Completed
from proa.machine.update.settings import Config, read
from proa.machine.update.state import AvoidedVersion, Candidate, Check, Store
from proa.wire import manifest
from support.machine import Machine, make_release


@pytest.fixture(autouse=True)
def _utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    """A machine on which 1.1.0 is staged."""
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    image = make_release("1.1.0").content[manifest.UKI]
    (tmp_path / "boot/proa/staged-b.efi").write_bytes(image)
    candidate = Candidate("1.1.0", "b", "1.0.0", machine.now, armed=True)
    Store(machine.system()).update(candidate=candidate, check=Check(machine.now, 0, "staged"))
    return machine


def configure(machine: Machine, **settings: str) -> Config:
    """Write ``update.conf``, and return what it means."""
    path = machine.root / "etc/proa/update.conf"
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{name}='{value}'\n" for name, value in settings.items()))
    return read(machine.system())


def step(machine: Machine) -> str:
    """Do what the service does once, and return what it waits for."""
    wait = asyncio.run(service.Service(machine.system()).step())
    return wait.reason if wait else ""


def test_a_machine_that_nobody_uses_reboots_at_once(machine: Machine) -> None:
    assert manager.schedule(machine.system(), Config()) == "it starts now"
    assert machine.reboot_pending
    step(machine)
    assert machine.restarting


def test_a_version_has_no_boot_entry_after_a_reboot_that_systemd_rejects(machine, monkeypatch):
    seen = []
    monkeypatch.setattr(manager, "begin", lambda *_, **__: seen.extend(machine.esp()))
    assert step(machine) == "systemd does not reboot the machine"
    assert "EFI/Linux/proa-b+3.efi" in seen
    machine.power_cut()
    assert machine.boot().version == "1.0.0"


def test_a_machine_does_not_reboot_while_a_configuration_is_on_trial(machine):
    path = machine.system().path(CONFIG_TRIAL)
    path.parent.mkdir()
    path.touch()
    assert step(machine) == "a configuration is on trial"


FINAL = "91 proa-cloudinit-final.service start running\n"
SCRIPT = FINAL + "95 proa-script@runcmd.service start running\n"


@pytest.mark.parametrize(
    ("jobs", "done", "waits"),
    [
        (FINAL, [], True),
        (SCRIPT, ["script:runcmd", "script:runcmd:unfinished"], True),
        (SCRIPT, ["script:runcmd"], False),  # a script that runs at every boot
        (FINAL, ["script:runcmd", "script:runcmd:unfinished"], False),  # it has rebooted
        ("", [], False),
    ],
)
def test_a_reboot_waits_for_scripts_that_run_only_once(machine, monkeypatch, jobs, done, waits):
    record = {"scheduled": ["script:runcmd"], "wishes": dict.fromkeys(done, "")}
    (machine.root / "var/lib/proa/cloudinit.json").write_text(json.dumps(record))
    run = machine.run
    monkeypatch.setattr(
        machine, "run", lambda c, t: Completed(0, jobs) if "list-jobs" in c else run(c, t)
    )
    assert (first_boot.REASON in manager.schedule(machine.system(), Config())) == waits
    step(machine)
    assert machine.restarting != waits


@pytest.mark.parametrize("group", [True, False])
def test_only_a_request_for_this_machine_interrupts_the_first_boot(machine, group):
    (machine.root / "run/systemd").mkdir(exist_ok=True)
    (machine.root / "run/systemd/first-boot").touch()
    manager.request(machine.system(), Config(), "anna", group=group)
    step(machine)
    assert machine.restarting != group


@pytest.mark.parametrize("program", ["loginctl", "busctl"])
def test_users_that_cannot_be_listed_get_five_minutes_too(machine: Machine, program: str) -> None:
    def run(command, seconds):
        if command[0] == program:
            return Completed(1, "Failed to connect to system scope bus: Connection refused\n")
        return machine.run(command, seconds)

    system = replace(machine.system(), run=run)
    pending = Reboot("1.0.0", "1.1.0", machine.now)
    wait = gates.blocker(system, Config(), pending)
    assert wait.reason.startswith("it starts in 5 min; in use by unknown users")
    system.sleep(301)
    assert gates.blocker(system, Config(), pending) is None


def test_users_and_programs_get_five_minutes(machine: Machine) -> None:
    machine.log_in("anna")
    machine.inhibitors = [["shutdown:sleep", "backup", "Backup runs", "block"]]
    terminal = machine.root / "dev/pts/0"
    terminal.parent.mkdir()
    terminal.touch()
    reason = "it starts in 5 min; in use by "
    reason += ", ".join(sorted({"anna", "backup (Backup runs)", terminal.owner()}))
    assert manager.schedule(machine.system(), Config()) == reason
    assert step(machine) == reason
    warning = terminal.read_text()
    assert "A system update starts in 5 min" in warning
    machine.system().sleep(240)
    assert manager.pending(machine.system(), Config()).startswith("it starts in 1 min")
    machine.log_in("bob")
    assert step(machine).startswith("it starts in 5 min")
    assert len(terminal.read_text()) == len(warning)  # it was written once more, from the start
    machine.system().sleep(299)
    step(machine)
    assert not machine.restarting
    machine.system().sleep(1)
    step(machine)
    assert machine.restarting


def test_an_operator_does_not_wait_for_users_and_windows(machine: Machine) -> None:
    machine.log_in("anna")
    config = configure(machine, REBOOT_STRATEGY="off", REBOOT_WINDOWS="2099-01-01 +1m")
    assert manager.schedule(machine.system(), config).startswith("run `reboot` to start it")
    assert not machine.reboot_pending
    assert step(machine) == ""
    assert manager.request(machine.system(), config, "anna") == "the machine reboots now"
    step(machine)
    assert machine.restarting


def test_sessions_that_nobody_works_in_do_not_delay_an_update(machine):
    machine.log_in("core", typing=False)
    machine.log_in("anna")
    machine.sessions[-1]["uid"] += 1  # closing: the console has a new owner
    machine.sessions += [
        {"user": "bob", "uid": 0, "tty": None},  # a user manager, or a command over SSH
        {"user": "carl", "uid": 0, "tty": "pts/1"},
    ]
    (machine.root / "dev/pts").mkdir()
    (machine.root / "dev/pts/1").symlink_to("closed")
    assert manager.schedule(machine.system(), Config()) == "it starts now"
    step(machine)
    assert machine.restarting


def test_an_update_starts_when_the_session_that_has_staged_it_ends(machine):
    machine.log_in("anna")
    assert asyncio.run(service.Service(machine.system()).step()).seconds == pytest.approx(1)
    machine.sessions.clear()
    assert manager.pending(machine.system(), Config()) == "it starts now"


@pytest.mark.parametrize("reason", ["window", "in use", "on trial"])
def test_a_request_ends_the_wait(machine, reason):
    config = configure(machine, REBOOT_WINDOWS="2099-01-01 +1m" if reason == "window" else "")
    machine.log_in("anna", typing=reason == "in use")
    machine.system().path(CONFIG_TRIAL).parent.mkdir()
    machine.system().path(CONFIG_TRIAL).touch()
    waiting = service.Service(machine.system())
    assert reason in asyncio.run(waiting.step()).reason
    assert manager.request(machine.system(), config, "anna") == "the machine reboots now"
    asyncio.run(asyncio.wait_for(waiting.wait(60), 5))


def test_a_cancelled_reboot_is_scheduled_by_the_next_check(machine: Machine) -> None:
    manager.schedule(machine.system(), Config())
    manager.cancel(machine.system())
    assert "the next update check schedules it" in manager.pending(machine.system(), Config())
    assert step(machine) == ""
    assert not machine.restarting
    manager.schedule(machine.system(), Config())
    step(machine)
    assert machine.restarting


def test_settings_can_change_while_a_machine_waits(machine: Machine) -> None:
    configure(machine, REBOOT_WINDOWS="2099-01-01 +1m")
    assert step(machine).startswith("its reboot window opens on")
    configure(machine, REBOOT_STRATEGY="off")
    assert step(machine) == ""
    assert not machine.restarting


@pytest.mark.parametrize(
    ("start", "opens"),
    [
        ("*-*-* 08:00", ""),  # the tests' clock shows Friday, 2027-01-15 08:00
        ("Fri 07:00", ""),
        ("6:59", "Sat 2027-01-16 06:59"),
        ("sat 4:5", "Sat 2027-01-16 04:05"),
        ("Fri 09:30 Europe/Berlin", "Fri 2027-01-15 08:30"),
        ("Mon..Thu 03:00", "Mon 2027-01-18 03:00"),
        ("*-02-30 03:00", "never"),
        ("noon", "never"),
        ("Sun 03:00 +1h; Fri 07:30", ""),
    ],
)
def test_a_machine_reboots_only_in_its_windows(machine: Machine, start: str, opens: str) -> None:
    configure(machine, REBOOT_WINDOWS=f"{start} +1h")
    reason = step(machine)
    assert machine.restarting == (opens == "")
    if opens == "never":
        assert reason == "its reboot window never opens"
    elif opens:
        assert reason == f"its reboot window opens on {opens}"


def test_an_invalid_setting_prevents_reboots(machine: Machine) -> None:
    config = configure(machine, REBOOT_WINDOW_START="4:00")
    assert step(machine) == config.reboot_problem != ""
    assert not machine.restarting


def test_the_owners_programs_can_prevent_a_reboot(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("10-drain", "20-backup"):
        hook = machine.root / hooks.BEFORE[1].lstrip("/") / name
        hook.parent.mkdir(parents=True, exist_ok=True)
        hook.write_text("#!/bin/sh\n")
        hook.chmod(0o755)
    run = machine.run
    results = [Completed(1, "3 jobs still run\n"), Completed(0, ""), Completed(0, "")]

    def run_hook(command: list[str], timeout: float) -> Completed:
        return results.pop(0) if command[0] == "systemd-run" else run(command, timeout)

    monkeypatch.setattr(machine, "run", run_hook)
    assert step(machine) == f"{hooks.BEFORE[1]}/10-drain: 3 jobs still run"
    assert len(results) == 2  # the other program was not started
    assert not machine.restarting
    step(machine)
    assert machine.restarting


def test_a_newer_version_is_looked_for_first(machine: Machine) -> None:
    machine.now += 3600
    assert step(machine) == "checking for a newer version"
    assert ("systemctl", "start", "proa-update") in machine.commands
    assert not machine.restarting


def test_a_machine_in_no_cluster_does_not_reboot_without_the_lock(machine: Machine) -> None:
    config = configure(machine, REBOOT_STRATEGY="etcd-lock")
    assert step(machine) == "this machine is in no cluster"
    assert not machine.restarting
    shown = manager.schedule(machine.system(), config)
    assert shown == "waiting: this machine is in no cluster"


def test_a_machine_uses_the_etcd_of_coreos_etcd2(machine: Machine) -> None:
    for unit, lines in (
        ("etcd", ["ETCD_NAME=%m", "ETCD_ADVERTISE_CLIENT_URLS=http://203.0.113.2:2379"]),
        ("locksmithd", ["LOCKSMITHD_GROUP=web"]),
    ):
        drop_in = machine.root / f"run/systemd/system/{unit}.service.d/20-cloudinit.conf"
        drop_in.parent.mkdir(parents=True)
        drop_in.write_text("".join(f'Environment="{line}"\n' for line in lines))
    (machine.root / "etc/machine-id").write_text("0123\n")
    assert configure(machine, REBOOT_STRATEGY="best-effort").reboot_strategy == "etcd-lock"
    etcd_access = access.find(machine.system())
    assert etcd_access.urls == ["http://127.0.0.1:2379", "http://203.0.113.2:2379"]
    assert (etcd_access.name, etcd_access.member) == ("0123", "0123")
    drop_in.write_text('Environment="LOCKSMITHD_ENDPOINT=http://10.0.0.7:2379"\n')
    assert access.find(machine.system()).urls == ["http://10.0.0.7:2379"]


def test_the_drop_ins_of_the_owner_override_the_cloud_config(machine):
    for path, text in {
        "run/systemd/system/etcd.service.d/20-cloudinit.conf": 'Environment="ETCD_NAME=%m"',
        "etc/systemd/system/etcd.service.d/30-own.conf": "Environment=A=b ETCD_NAME=%l",
        "etc/systemd/system/locksmithd.service.d/own.conf": "EnvironmentFile=-/etc/lock",
        "etc/lock": "LOCKSMITHD_ENDPOINT=http://db:2379",
        "proc/sys/kernel/hostname": "web.example",
    }.items():
        (machine.root / path).parent.mkdir(parents=True, exist_ok=True)
        (machine.root / path).write_text(text)
    etcd_access = access.find(machine.system())
    assert (etcd_access.member, etcd_access.urls) == ("web", ["http://db:2379"])


@pytest.mark.parametrize(
    ("settings", "answer", "reboots"),
    [
        ({}, "the machine reboots now", True),
        ({"REBOOT_STRATEGY": "off"}, "does not reboot by itself (REBOOT_STRATEGY=off)", False),
        ({"REBOOT_STRATEGY": "etcd-lock"}, "reboots when it gets its turn", False),
        ({"REBOOT_WINDOWS": "2099-01-01 +1m"}, "its reboot window opens", False),
    ],
)
def test_send_need_reboot_follows_the_strategy_without_an_update(
    tmp_path, settings, answer, reboots
):
    machine = Machine(tmp_path, "uefi", make_release("1.0.0"))
    assert answer in manager.need_reboot(machine.system(), configure(machine, **settings))
    step(machine)
    assert (machine.restarting, machine.quietly) == (reboots, False)


# --- After the reboot ---------------------------------------------------------------------------


class Recorder:
    """A lock that first cannot be reached. ``calls`` are the requests that it got."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, object]] = []
        self.is_up = False

    async def explain(self, ticket: str, problem: str) -> None:
        self.calls.append((ticket, problem))

    async def take(self, reboot: Reboot, ticket: str, *, keep: bool) -> None:
        assert keep
        self.calls.append((ticket, reboot.next))

    async def release(self, ticket: str) -> None:
        if not self.is_up:
            self.is_up = True
            raise Unavailable("no leader")
        self.calls.append((ticket, None))


@pytest.fixture
def lock(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Recorder:
    """The machine has rebooted with this lock, into 1.1.0."""
    recorder = Recorder()
    monkeypatch.setattr(service, "connect", lambda *_: recorder)
    (machine.root / "etc/proa").mkdir()
    (machine.root / "etc/proa/cluster.conf").write_text("JOIN=http://a/join/1#x\n")
    permission = Permission("etcd-lock", "t", "1.1.0", "an earlier boot", "stable", "")
    ticket = machine.root / manager.PERMISSION.lstrip("/")
    ticket.write_text(json.dumps(asdict(permission)))
    return recorder


def test_the_permission_is_returned_when_the_machine_is_healthy(
    machine: Machine, lock: Recorder
) -> None:
    avoided = {"1.1.0": AvoidedVersion(machine.now, "port 80 does not answer")}
    Store(machine.system()).update(failed=avoided, candidate=None)
    machine.failed_units = "web.service loaded failed failed Web\n"
    reason = "other machines wait until this one is healthy: unit web.service failed"
    assert step(machine) == reason
    assert manager.pending(machine.system(), Config()) == f"waiting: {reason}"
    machine.failed_units = ""
    assert step(machine) == "cannot ask other machines: no leader"
    assert step(machine) == ""
    assert lock.calls[0] == ("t", "unit web.service failed")
    assert lock.calls[-1] == ("t", None)
    assert not manager.is_active(machine.system())


def test_an_unhealthy_machine_reboots_with_the_permission_that_it_has(
    machine: Machine, lock: Recorder
) -> None:
    """The version that is staged may mend it. Until then, no other machine may go."""
    lock.is_up = True
    machine.failed_units = "web.service loaded failed failed Web\n"
    configure(machine, REBOOT_WINDOWS="2099-01-01 +1m")
    assert step(machine).startswith("its reboot window opens")
    configure(machine)
    step(machine)
    assert machine.restarting
    assert {call for call in lock.calls if call[1] is None} == set()
    assert ("t", "1.1.0") in lock.calls
