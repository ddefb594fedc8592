"""How long an application does not answer while its machine starts a new version.

    PYTHONPATH=src python -m benchmarks.outage [--rounds N] > benchmarks/results/outage.txt

Compares a quiet update of Proa, a reboot of Proa, and a reboot of Debian 13's cloud image with
Debian's Docker. Both run the same Compose file, in QEMU with the same memory and processors.

The times are real, so the machines take turns. Each reboot of Proa puts a version on trial: first
the one of the quiet update, and then the one in the other slot.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator

from benchmarks.boot import Server, user_data

from proa import paths
from proa.lab.machines import debian
from proa.lab.services import poller
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.progress import ignore
from proa.testbed import up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Record
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import ShellError
from proa.wire.errors import UserError

DOCKER = ("docker.io", "docker-cli", "docker-compose")
# As the first process of a container, BusyBox ignores SIGTERM.
COMPOSE = f"""\
name: hello
services:
  web:
    image: hello
    command: /bin/busybox httpd -f -p 80 -h /www
    container_name: hello
    ports: ["{machine.APPLICATION}:80"]
    restart: always
    stop_signal: SIGKILL
"""
# Test machines log in on their consoles. Debian's machine does not, and neither do servers.
NO_AUTOLOGIN = """\
for unit in getty@ serial-getty@; do
    printf '[Service]\\nImportCredential=\\n' | sudo systemctl edit --stdin $unit.service
done"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="reboots of each machine")
    rounds = parser.parse_args().rounds
    reboots: dict[str, list[float]] = {"Proa": [], "Debian": []}
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as proa:
        start_proa(proa)
        quiet = outage(proa, lambda: actions.update_quietly(proa))
        with started_debian(proa) as peer:
            for number in range(rounds):
                if number:
                    proa.run("sudo proactl rollback")
                for name, stage in (("Proa", proa), ("Debian", peer)):
                    reboots[name].append(reboot(stage))
                    say(f"{name}: {reboots[name][-1]:.1f} s")
                tour.expect(proa.status()["condition"] == "committed", "the trial has failed")
    show(quiet, reboots)
    return 0


def start_proa(stage: Tour) -> None:
    """Start a machine with Proa and the application, and publish its next version."""
    for step in (actions.build_first, actions.build_second, actions.boot_first):
        say("\n".join(step(stage)))
    stage.run(NO_AUTOLOGIN)
    import_image(stage)
    compose = stage.site.home / "compose.yaml"
    compose.write_text(COMPOSE)
    stage.site.proa("deploy", compose, "web-1", "--no-domain")


@contextlib.contextmanager
def started_debian(stage: Tour) -> Iterator[Tour]:
    """Start a machine with Debian and the application."""
    site = stage.site
    disk = debian.ensure(site.cache, say, packages=DOCKER)
    emulator = Emulator.from_cache(site.cache, say)
    key = shell.make_key(site.ssh_key)
    record = Record(
        name="debian",
        version="13",
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, disk / "vmlinuz", site.cache),
        memory_mib=actions.MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=1,
    )
    created = machine.create(
        site.machines / "debian",
        record,
        emulator,
        disk=disk / "disk.raw",
        ssh_keys=[key],
        user_data=user_data("debian", key),
    )
    guest = Server(created.directory, record)
    try:
        with guest.shell(site.ssh_key) as remote:
            guest.start(emulator, die_with_parent=True)
            up.wait_for_boot(guest, remote, ignore)
            peer = Tour(site, stage.stranger, emulated=True, machine=guest, shell=remote)
            import_image(peer)
            remote.run("cat > compose.yaml", stdin=COMPOSE.encode())
            peer.run("sudo docker compose up --detach")
            actions.wait_for_page(peer)
            yield peer
    finally:
        guest.remove()


def import_image(stage: Tour) -> None:
    _, remote = stage.current()
    remote.run("sudo docker import - hello", stdin=actions.container_image(stage), timeout=600)


def reboot(stage: Tour) -> float:
    """Return the outage of a reboot, when the machine has finished its boot."""
    guest, remote = stage.current()

    def until_restarted() -> None:
        mark = guest.serial_size()
        actions.reboot(stage)
        end = time.monotonic() + up.BOOT_TIMEOUT
        # A login would compete with the application.
        while "reboot: Restarting system" not in guest.serial_since(mark):
            tour.expect(time.monotonic() < end, f"{guest.record.name} does not shut down")
            time.sleep(1)

    seconds = outage(stage, until_restarted)
    up.wait_for_boot(guest, remote, ignore)
    stage.run("systemctl is-system-running --wait", timeout=up.BOOT_TIMEOUT)
    return seconds


def outage(stage: Tour, act: Callable[[], object]) -> float:
    """Return the longest time without an answer from ``act`` on, in seconds."""
    with poller.Poller(actions.page_url(stage), actions.PAGE, interval=0.2, timeout=2) as page:
        act()
        actions.wait_for_page(stage)
        time.sleep(3)  # the poller has to notice, too
        return page.summary().longest_gap


def show(quiet: float, reboots: dict[str, list[float]]) -> None:
    print(
        f"longest time without an answer, in seconds; the host's load was {os.getloadavg()[2]:.1f}"
    )
    print(f"{'Proa, quiet update':24}{quiet:7.1f}")
    for name, rounds in reboots.items():
        print(f"{f'{name}, reboots':24}" + "".join(f"{seconds:7.1f}" for seconds in rounds))
    proa, peer = map(statistics.median, reboots.values())
    print(f"\nProa / Debian (medians): quiet {quiet / peer:.3f}, reboot {proa / peer:.2f}")


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (UserError, ShellError) as error:
        sys.exit(f"outage: {error}")
