"""After a power cut during an update, the machine boots by itself and can finish the update.

To cut the power, the test kills QEMU while a booted machine updates from 1.0.0 to 1.1.0, reboots
into 1.1.0, or starts it without a reboot. Before each cut, the machine is restored from a snapshot.
docs/contributing/testing-updates.md explains what this test cannot find.

``PROA_KILLS`` is the number of cuts. ``PROA_KILLS_SITE`` is a directory in which the repository and
the machine are kept for the next run.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from proa import paths
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.testbed import process, site, up
from proa.testbed.machines import accelerator, machine, qemu, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import Shell, ShellError

pytestmark = pytest.mark.machine

OLD, NEW = "1.0.0", "1.1.0"
NAME = "cuts"

# Snapshots: idle before the update, and after 1.1.0 was staged.
READY, STAGED = "ready", "staged"

CONF = "/etc/proa/update.conf"
STATE = "/var/lib/proa/update/state.json"
PROGRESS = "/run/proa/progress.json"


@dataclass(frozen=True)
class Moment:
    """The moment of a power cut, in an update with this value of PAYLOAD, or in a ``reboot``.

    ``quiet`` instead of a payload means a quiet start of 1.1.0.

    It is given as a ``fraction`` of the time that an uninterrupted update takes, as a bash command
    that waits for an ``event`` on the machine, or as a pattern in the ``serial`` log. ``boots`` are
    the versions that may run afterwards.
    """

    payload: str
    description: str
    fraction: float | None = None
    event: str = ""
    serial: str = ""
    boots: Sequence[str] = (OLD,)

    def __str__(self) -> str:
        return f"{self.payload}: {self.description}"


def _logged(text: str) -> str:
    # With a pipe, the shell would wait for journalctl, which never ends.
    return f"grep -q -m 1 '{text}' < <(journalctl -b -f -n 100 -o cat -t proactl)"


def _until(condition: str) -> str:
    return f"until {condition}; do sleep 0.05; done 2>/dev/null"


# In progress.json, "done" is more than half of "size".
_HALF = _until(
    f"sed 's/[^0-9 ]//g' {PROGRESS} | awk '$NF > 0 && 2 * $(NF - 1) > $NF {{ ok = 1 }}"
    " END { exit !ok }'"
)
_BOOT_IMAGE = _until("test -s /boot/proa/incoming.efi.part")
_STAGED = _until("ls /boot/proa/staged-b.efi")
_VERIFIES = _until(f"grep -q verifying {PROGRESS}")

# Without PROA_KILLS, only the first three are tested.
EVENTS = (
    Moment("image", "half written", event=_HALF),
    Moment("reboot", "1.1.0 starts", serial=r"cloud-config: ", boots=(NEW,)),
    Moment("quiet", "services stop", fraction=0.3, boots=(OLD, NEW)),
    Moment("image", "the boot image is written", event=_BOOT_IMAGE),
    Moment("auto", "writing begins", event=_logged(f"writing {NEW} to slot")),
    Moment("auto", "verification begins", event=_VERIFIES),
    Moment("quiet", "services start", fraction=0.5, boots=(NEW,)),
    Moment("reboot", "the kernel reboots", serial="reboot: Restarting system", boots=(NEW,)),
    Moment("image", "verification begins", event=_VERIFIES),
    Moment("auto", "it is staged", event=_STAGED),
    Moment("quiet", "the health check runs", fraction=0.8, boots=(NEW,)),
    Moment("reboot", "the boot loader starts", serial="BdsDxe: starting", boots=(NEW,)),
    Moment("image", "it is staged", event=_STAGED),
    Moment("auto", "the candidate is recorded", event=_until(f"grep -q '\"armed\"' {STATE}")),
    Moment("reboot", "the health check runs", serial=r"1\.1\.0 is on trial", boots=(NEW,)),
    Moment("auto", "half written", event=_HALF),
    Moment("auto", "the repository is checked", event=_logged(f"{NEW} is available")),
)


def moments(number: int) -> list[Moment]:
    """Return ``number`` moments, alternating between events and fractions of the update's time.

    The fractions follow van der Corput's sequence, which covers the time evenly for any number.
    They go up to 1.1, when the update is complete. One of three updates uses a delta.
    """
    events, chosen, fractions = iter(EVENTS[3:]), list(EVENTS[:3]), 0
    while len(chosen) < number:
        if len(chosen) % 2 and (event := next(events, None)) is not None:
            chosen.append(event)
            continue
        fraction = round(1.1 * _van_der_corput(fractions + 1), 3)
        payload = "auto" if fractions % 3 == 2 else "image"
        chosen.append(Moment(payload, f"{fraction:.1%} of the time", fraction=fraction))
        fractions += 1
    return chosen[:number]


def _van_der_corput(number: int) -> float:
    value, share = 0.0, 0.5
    while number:
        value += share * (number & 1)
        number, share = number >> 1, share / 2
    return value


@dataclass
class Bench:
    """The machine, and the durations of its uninterrupted updates in seconds."""

    machine: Machine
    shell: Shell
    emulator: Emulator
    seconds: dict[str, float] = field(default_factory=dict)
    staged: bool = False

    def restore(self, snapshot: str) -> None:
        """Restore the machine from ``snapshot`` and wait until it responds."""
        self.cut()
        self.machine.start(self.emulator, die_with_parent=True, snapshot=snapshot)
        up.wait_for_boot(self.machine, self.shell, lambda _text: None)

    def cut(self) -> None:
        """Cut the power, and check that QEMU's disk images are consistent."""
        self.machine.cut_power()
        self.shell.close()
        for name in (qemu.DISK, qemu.VARS):
            command = self.emulator.img("check", "-q", str(self.machine.directory / name))
            checked = subprocess.run(command, capture_output=True, text=True, check=False)
            # 3: leaked clusters, which are harmless and normal after killing QEMU.
            assert checked.returncode in (0, 3), checked.stdout + checked.stderr

    def choose(self, payload: str) -> None:
        """Set PAYLOAD in the machine's configuration."""
        self.shell.run(
            f"sudo sed -i '/^PAYLOAD=/d' {CONF} && echo PAYLOAD={payload} | sudo tee -a {CONF}"
        )

    def update(self) -> int:
        """Run an update; return its exit status."""
        self.shell.run("sudo systemctl start proa-update.service", timeout=1800, check=False)
        return int(self.shell.run("systemctl show -P ExecMainStatus proa-update.service"))

    def status(self) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self.shell.run("sudo proactl status --json"))
        return document

    def duration(self, payload: str) -> float:
        """Return how long an uninterrupted update takes. Measure it the first time."""
        if payload not in self.seconds:
            if payload == "quiet":
                self.restore_staged()
            else:
                self.restore(READY)
                self.choose(payload)
            started = time.monotonic()
            if payload == "quiet":
                self.start_quietly()
                up.wait_for_health_check(self.machine, self.shell, version=NEW)
            else:
                assert self.update() == 0
            self.seconds[payload] = time.monotonic() - started
            print(f"\n   uninterrupted update, PAYLOAD={payload}: {self.seconds[payload]:.1f} s")
        return self.seconds[payload]

    def start_quietly(self) -> None:
        """Begin to start 1.1.0, which is staged, without a reboot."""
        actions.allow_quiet_updates(self.shell)
        self.shell.run("sudo systemctl start --no-block proa-reboot.service")

    def restore_staged(self) -> None:
        """Restore the machine after 1.1.0 was staged. The first time, stage it with a delta."""
        if self.staged:
            self.restore(STAGED)
            return
        self.restore(READY)
        self.choose("auto")
        assert self.update() == 0
        self.machine.save_snapshot(STAGED)
        self.staged = True


@pytest.fixture(scope="module")
def published() -> Iterator[Tour]:
    """Serve a repository with 1.0.0, 1.1.0, and a delta between them."""
    with contextlib.ExitStack() as stack:
        if "PROA_KILLS_SITE" in os.environ:
            home = Path(os.environ["PROA_KILLS_SITE"]).absolute()
            home.mkdir(parents=True, exist_ok=True)
            kept_site = site.Site(home, paths.cache_dir())
            served = Tour(kept_site, kept_site, emulated=True)
        else:
            served = stack.enter_context(tour.stage(paths.cache_dir(), keep=False, emulated=True))
        if served.site.root.exists():
            # An existing machine is configured for the port of its server.
            existing = machine.load(served.site.machines / NAME)
            served.server_port = site.server_port(existing.record.server_port if existing else None)
            log = served.site.home / "server.log"
            served.server = served.site.serve(
                port=served.server_port, log=log, die_with_parent=True
            )
        else:
            actions.build_first(served)
            actions.build_second(served)
        assert served.server is not None
        stack.callback(process.stop, served.server)
        yield served


@pytest.fixture(scope="module")
def bench(published: Tour) -> Iterator[Bench]:
    """Return an idle machine that has committed 1.0.0, with a snapshot of it.

    A machine that an interrupted run has left in ``PROA_KILLS_SITE`` is used again.
    """
    test_site, release = published.site, published.site.release(OLD)
    key = shell.make_key(test_site.ssh_key)
    emulator = Emulator.from_cache(test_site.cache, published.report)
    record = Record(
        name=NAME,
        version=OLD,
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, release / "vmlinuz", test_site.cache),
        memory_mib=actions.MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=published.server_port,
    )
    existing = machine.load(test_site.machines / NAME)
    if existing is not None and READY not in _snapshots(existing, emulator):
        existing.remove()
    elif existing is not None:
        test_site.proa("channel", "set", up.CHANNEL, NEW)
        existing.remember(qemu=None, server_port=published.server_port)
        with existing.shell(test_site.ssh_key) as remote, contextlib.ExitStack() as undo:
            undo.callback(existing.remove)
            yield Bench(existing, remote, emulator, staged=STAGED in _snapshots(existing, emulator))
        return
    # The test reboots the machine itself.
    settings = up.update_conf(published.server_port, REBOOT_STRATEGY="off")
    guest = machine.create(
        test_site.machines / NAME,
        record,
        emulator,
        disk=release / "disk.raw",
        ssh_keys=[key],
        user_data=cloud_config(hostname=NAME, ssh_keys=[key], update_conf=settings),
    )
    with guest.shell(test_site.ssh_key) as remote, contextlib.ExitStack() as undo:
        undo.callback(guest.remove)
        # Prevent updates that the test did not start.
        test_site.proa("channel", "set", up.CHANNEL, OLD)
        guest.start(emulator, die_with_parent=True)
        guest.wait_until(
            remote,
            lambda ssh: ssh.run("sudo systemctl stop proa-update.timer; echo stopped"),
            what="answer by ssh",
            timeout=up.BOOT_TIMEOUT,
        )
        new_bench = Bench(guest, remote, emulator)
        _wait_for_commit(new_bench)
        remote.run("systemctl is-system-running --wait", timeout=600, check=False)
        guest.save_snapshot(READY)
        test_site.proa("channel", "set", up.CHANNEL, NEW)
        yield new_bench


def _snapshots(guest: Machine, emulator: Emulator) -> list[str]:
    command = emulator.img("snapshot", "-l", str(guest.directory / qemu.DISK))
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return [line.split()[1] for line in output.splitlines()[2:]]


def test_power_cuts_cover_the_whole_update() -> None:
    many = moments(36)
    assert len(many) == len({str(moment) for moment in many}) == 36
    assert set(EVENTS) < set(many)
    for payload in ("image", "auto"):
        fractions = [m.fraction for m in many if m.payload == payload and m.fraction is not None]
        assert min(fractions) < 0.3
        assert max(fractions) > 0.8
    assert {moment.payload for moment in moments(2)} == {"image", "reboot"}


@pytest.mark.parametrize("moment", moments(int(os.environ.get("PROA_KILLS", "3"))), ids=str)
def test_the_machine_boots_and_can_finish_the_update(bench: Bench, moment: Moment) -> None:
    after, start = _cut(bench, moment)
    guest, remote = bench.machine, bench.shell
    cycles = guest.power_cycles
    guest.start(bench.emulator, die_with_parent=True)
    started = time.monotonic()
    _wait_for_commit(bench)
    seconds = time.monotonic() - started
    state = json.loads(remote.run(f"sudo cat {STATE} 2>/dev/null || echo '{{}}'"))
    first = bench.status()
    failed = remote.run("systemctl --failed --no-legend --plain")
    bench.choose(moment.payload if moment.payload in ("auto", "image") else "auto")
    code = bench.update()
    last = bench.status()
    staged = last["staged"] or {}
    ends = f"{last['version']} runs" + (f", {staged['version']} staged" if staged else "")
    transfer = last["transfer"] or {}
    print(
        f"\n{time.strftime('%H:%M:%S', time.gmtime())} {moment}, {after:.1f} s after {start}"
        f" | on disk: {_describe(state, first)}"
        f" | {first['version']} committed {seconds:.0f} s after power-on"
        f" | next update: exit status {code}, {ends}"
        f" ({transfer.get('way')}: {transfer.get('fetched', 0):,} bytes downloaded)"
        + ("; power-cycled because it hung" if guest.power_cycles > cycles else ""),
        flush=True,
    )
    assert not failed, f"{failed}\n{_journal(bench, failed)}"
    assert first["version"] in moment.boots
    assert first["failed"] == {}
    assert code == 0
    assert NEW in (last["version"], staged.get("version"))


def _cut(bench: Bench, moment: Moment) -> tuple[float, str]:
    """Cut the power at ``moment``; return how many seconds that was after which start."""
    if moment.payload == "reboot":
        bench.restore_staged()
        mark = bench.machine.serial_size()
        with contextlib.suppress(ShellError):
            bench.shell.run("sudo systemctl reboot", timeout=30)
        started = time.monotonic()
        end = started + 900
        while not re.search(moment.serial, bench.machine.serial_since(mark)):
            assert time.monotonic() < end, f"no {moment.serial!r} on the serial port"
            bench.machine.power_cycle_if_hung()
            time.sleep(0.1)
        after = time.monotonic() - started
        bench.cut()
        return after, "the request to reboot"
    start = "sudo systemctl start --no-block proa-update.service"
    if moment.payload == "quiet" and moment.fraction is not None:
        due = moment.fraction * bench.duration("quiet")
        bench.restore_staged()
        started = time.monotonic()
        bench.start_quietly()
        time.sleep(due)
    elif moment.fraction is not None:
        due = moment.fraction * bench.duration(moment.payload)
        bench.restore(READY)
        bench.choose(moment.payload)
        bench.shell.run(start)
        started = time.monotonic()
        time.sleep(due)
    else:
        bench.restore(READY)
        bench.choose(moment.payload)
        watch = f"sudo bash -c {shlex.quote(moment.event)} & {start}; wait $!"
        started = time.monotonic()
        bench.shell.run(watch, timeout=1800)
    after = time.monotonic() - started
    bench.cut()
    return after, "the start of the update"


def _wait_for_commit(bench: Bench) -> None:
    """Wait until the running version is committed."""
    up.wait_for_health_check(bench.machine, bench.shell)
    condition = bench.status()["condition"]
    assert condition == "committed", condition


def _journal(bench: Bench, failed: str) -> str:
    """Return the log of the units that ``systemctl --failed`` has listed."""
    units = shlex.join(f"--unit={line.split()[0]}" for line in failed.splitlines())
    return bench.shell.run(f"sudo journalctl -b -o short-monotonic -n 100 {units}", check=False)


def _describe(state: dict[str, Any], status: dict[str, Any]) -> str:
    """Describe how far the interrupted update was, from its state after the boot."""
    download = state.get("download")
    other = next(view for view in status["slots"] if not view["running"])
    parts = [f"slot {other['name']} {other['condition']}"]
    if download:
        parts.append(f"{sum(download['durable'].values()):,} bytes flushed")
    if state.get("candidate"):
        parts.append(f"candidate {'armed' if state['candidate']['armed'] else 'not armed'}")
    return ", ".join(parts)
