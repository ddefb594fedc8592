"""Releases run in systemd-nspawn, which most tests use instead of QEMU."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa.lab.machines import cluster
from proa.testbed import process, up
from proa.testbed.machines import machine
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.nspawn import Machine
from proa.testbed.machines.shell import Shell, ShellError
from proa.testbed.site import Site
from support.nspawn import started

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def web(site: Site, release: Path, tmp_path: Path) -> Iterator[tuple[Machine, Shell]]:
    with started(site, release, tmp_path / "web") as web_machine:
        yield web_machine


def assert_released(guest: Machine) -> None:
    end = time.monotonic() + 10  # the kernel removes loop devices a moment later
    while str(guest.directory) in subprocess.check_output(["losetup", "--list"], text=True):
        assert time.monotonic() < end, "the machine's loop devices are still there"
    assert str(guest.directory) not in Path("/proc/self/mountinfo").read_text()


def test_only_the_disk_remains_after_a_power_cut(web: tuple[Machine, Shell], site: Site) -> None:
    guest, remote = web
    first = machine.boot_id(remote)
    remote.run("echo kept | sudo tee /etc/motd")
    remote.close()
    guest.cut_power()
    assert_released(guest)
    guest.start(Emulator.from_cache(site.cache, print), die_with_parent=True)
    assert up.wait_for_boot(guest, remote, print) != first
    assert remote.run("cat /etc/motd") == "kept"


def test_a_machine_without_power_does_not_answer_in_its_network(site, release):
    with contextlib.ExitStack() as stack:
        lab = cluster.create(site, release)
        stack.callback(lab.stop)
        lab.network.join()
        lab.add("unplugged", "")
        lab.start("unplugged")
        guest = lab.machines["unplugged"]
        up.wait_for_boot(guest, lab.shells["unplugged"], print)
        connect = f"import socket; socket.create_connection(('{guest.address}', 22), 1)"
        knock = [*lab.network.enter(), sys.executable, "-c", connect]
        subprocess.run(knock, check=True)
        # A connection that is still closing keeps the network namespace alive in the same way.
        namespace = Path(f"/proc/{guest.record.qemu.pid}/root{guest.directory}/net")
        stack.enter_context(namespace.open("rb"))
        lab.cut_power("unplugged")
        assert "timed out" in subprocess.run(knock, capture_output=True, text=True).stderr


@pytest.mark.parametrize("kind", ["xfs", "ext4"])
def test_an_own_root_file_system_loses_only_unsynced_data(kind, site, release, tmp_path):
    options = {"root_filesystem": kind, "root_size": 1 << 30}
    with started(site, release, tmp_path / "web", **options) as (guest, remote):
        assert remote.run("findmnt --noheadings --output FSTYPE /") == kind
        copied = remote.run("cp --reflink=always .bashrc copy && echo yes", check=False)
        assert (copied == "yes") == (kind == "xfs")

        first = machine.boot_id(remote)
        with contextlib.suppress(ShellError):  # the connection ends
            remote.run("sudo systemctl reboot")
        remote.close()
        up.wait_for_health_check(guest, remote, not_boot=first)

        remote.run("echo kept > synced; sync . synced; echo lost > unsynced")
        assert (guest.root / "home/core/unsynced").read_text() == "lost\n"
        remote.close()
        guest.cut_power()
        guest.start(Emulator.from_cache(site.cache, print), die_with_parent=True)
        up.wait_for_boot(guest, remote, print)
        assert remote.run("cat synced unsynced 2>/dev/null", check=False) == "kept"
    assert_released(guest)


def test_a_machine_boots_on_a_host_without_a_machine_id(site, release, tmp_path, monkeypatch):
    """In containers, /etc/machine-id is empty or missing."""
    empty = tmp_path / "machine-id"
    empty.touch()
    hide = '[ ! -e /etc/machine-id ] || mount --bind "$0" /etc/machine-id; exec "$@"'
    start = process.start

    def start_without_id(command, **options):
        return start(["unshare", "--mount", "sh", "-ec", hide, str(empty), *command], **options)

    monkeypatch.setattr(process, "start", start_without_id)
    with started(site, release, tmp_path / "web") as (_, remote):
        assert remote.run("sudo journalctl --quiet --lines=1")


def test_messages_of_ssh_are_not_part_of_the_output(web: tuple[Machine, Shell]) -> None:
    guest, remote = web
    command = "echo out; sleep 0.1; echo error >&2"
    assert remote.run(command) == "out\nerror"
    shared = guest.directory / "ssh.sock"
    shared.unlink()
    shared.touch()  # ssh complains, and then connects by itself
    assert remote.run(command) == "out\nerror"


def test_machines_of_the_same_name_do_not_disturb_each_other(
    web: tuple[Machine, Shell], site: Site, release: Path, tmp_path: Path
) -> None:
    start = "sudo systemd-run --quiet --unit=worker sleep infinity"
    with started(site, release, tmp_path / "other") as (_, other):
        web[1].run(start)
        other.run(start)
        other.run("sudo systemctl kill --signal=KILL worker")
        assert web[1].run("systemctl is-active worker") == "active"


def test_a_machine_cannot_change_the_kernel_of_its_host(web):
    # The numbers are those of linux/capability.h.
    dangerous = {"SYS_MODULE": 16, "SYS_RAWIO": 17, "SYS_PACCT": 20, "SYS_TIME": 25}
    dangerous |= {"AUDIT_CONTROL": 30, "MAC_OVERRIDE": 32, "MAC_ADMIN": 33, "SYSLOG": 34}
    dangerous |= {"WAKE_ALARM": 35, "BLOCK_SUSPEND": 36, "AUDIT_READ": 37, "PERFMON": 38}
    allowed = int(web[1].run("grep CapBnd /proc/1/status").split()[1], 16)
    assert [name for name, bit in dangerous.items() if allowed >> bit & 1] == []
    # Units that need the host's devices are skipped.
    assert web[1].run("sudo systemctl start proa-coldplug; sudo proactl health") == "healthy"


def test_a_machine_can_reboot_and_keeps_its_time_zone(web: tuple[Machine, Shell]) -> None:
    guest, remote = web
    remote.run("sudo ln -sf /usr/share/zoneinfo/Asia/Tokyo /etc/localtime")
    first = machine.boot_id(remote)
    with contextlib.suppress(ShellError):  # the connection ends
        remote.run("sudo systemctl reboot")
    remote.close()
    up.wait_for_health_check(guest, remote, not_boot=first)
    assert guest.serial_since().count("starting slot a") == 2
    assert remote.run("date +%Z") == "JST"
