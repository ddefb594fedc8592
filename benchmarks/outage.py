"""How long a web server does not answer while its machine updates itself.

    PYTHONPATH=src python -m benchmarks.outage > benchmarks/results/outage.txt

Compares a quiet update of Proa, a reboot of Proa, and a reboot of Debian 13 by unattended-upgrades.
All machines run in QEMU with the same memory and processors. On Proa, the web server runs in a
container. On Debian, it is a systemd service, which starts sooner than a container.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator

import yaml
from benchmarks.boot import Server

from proa import paths
from proa.lab.machines import debian
from proa.lab.services import poller
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.progress import ignore
from proa.testbed import up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import Shell, ShellError
from proa.wire.errors import UserError

SERVICE = f"""\
[Service]
ExecStart=/usr/bin/python3 -m http.server --directory /srv {machine.APPLICATION}
[Install]
WantedBy=multi-user.target
"""
FILES = {
    "/srv/index.html": f"{actions.PAGE}\n",
    "/etc/systemd/system/web.service": SERVICE,
    "/etc/apt/apt.conf.d/99-reboot": 'Unattended-Upgrade::Automatic-Reboot "true";\n',
}


def main() -> int:
    try:
        with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
            quiet, reboot = proa(stage)
        with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
            peer = unattended_upgrades(stage)
    except (UserError, ShellError) as error:
        say(f"outage: {error}")
        return 1
    print("longest time without an answer, in seconds")
    print(f"Proa, quiet update              {quiet:7.1f}")
    print(f"Proa, reboot                    {reboot:7.1f}")
    print(f"Debian, unattended-upgrades     {peer:7.1f}")
    print(f"\nproa / debian: quiet {quiet / peer:.3f}, reboot {reboot / peer:.2f}")
    return 0


def proa(stage: Tour) -> tuple[float, float]:
    """Return the outage of a quiet update, and that of a reboot."""
    for step in (actions.build_first, actions.boot_first, actions.container, actions.build_second):
        say("\n".join(step(stage)))
    guest, _ = stage.current()
    quiet = outage(guest, lambda: actions.update_quietly(stage))
    return quiet, outage(guest, lambda: actions.reboot_into(stage, "1.1.0"))


def unattended_upgrades(stage: Tour) -> float:
    """Return the outage when unattended-upgrades reboots Debian."""
    with booted_debian(stage) as (guest, remote):
        first = machine.boot_id(remote)

        def reboot() -> None:
            with contextlib.suppress(ShellError):  # the connection ends
                remote.run(
                    "sudo touch /run/reboot-required && sudo unattended-upgrade", timeout=300
                )
            remote.close()
            guest.wait_until(
                remote,
                lambda ssh: machine.boot_id(ssh) != first or None,
                what="reboot",
                timeout=up.BOOT_TIMEOUT,
            )

        return outage(guest, reboot)


@contextlib.contextmanager
def booted_debian(stage: Tour) -> Iterator[tuple[Machine, Shell]]:
    """Start a machine with Debian and the web server."""
    disk = debian.ensure(stage.site.cache, say)
    emulator = Emulator.from_cache(stage.site.cache, say)
    key = shell.make_key(stage.site.ssh_key)
    record = Record(
        name="debian",
        version="13",
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, disk / "vmlinuz", stage.site.cache),
        memory_mib=actions.MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=1,
    )
    user = {"name": "core", "sudo": "ALL=(ALL) NOPASSWD:ALL", "ssh_authorized_keys": [key]}
    document = {
        "users": [user],
        "write_files": [{"path": path, "content": text} for path, text in FILES.items()],
        "runcmd": ["systemctl enable --now web.service"],
    }
    created = machine.create(
        stage.site.machines / "debian",
        record,
        emulator,
        disk=disk / "disk.raw",
        ssh_keys=[key],
        user_data="#cloud-config\n" + yaml.safe_dump(document),
    )
    guest = Server(created.directory, record)
    try:
        with guest.shell(stage.site.ssh_key) as remote:
            guest.start(emulator, die_with_parent=True)
            up.wait_for_boot(guest, remote, ignore)
            wait_for_page(guest)
            yield guest, remote
    finally:
        guest.remove()


def outage(guest: Machine, act: Callable[[], object]) -> float:
    """Return the longest time without an answer while ``act`` runs, in seconds."""
    with poller.Poller(page_url(guest), actions.PAGE, interval=0.2, timeout=2) as page:
        act()
        wait_for_page(guest)
        time.sleep(3)  # the poller has to notice, too
        return page.summary().longest_gap


def wait_for_page(guest: Machine) -> None:
    end = time.monotonic() + up.BOOT_TIMEOUT
    while actions.PAGE not in poller.fetch(page_url(guest), 2):
        if time.monotonic() > end:
            raise UserError(f"the web server of {guest.record.name} does not answer")
        time.sleep(0.2)


def page_url(guest: Machine) -> str:
    return f"http://127.0.0.1:{guest.record.application_port}/"


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
