"""The tour of `proa install`: a server with Debian becomes a machine with Proa, over SSH."""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Sequence
from pathlib import Path

from proa.lab import releases
from proa.lab.machines import debian
from proa.lab.tours.actions import build
from proa.lab.tours.tour import Step, StepFailed, Tour
from proa.testbed import up
from proa.testbed.machines import accelerator, configdrive, machine, qemu, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Firmware, Hardware
from proa.wire.architecture import HOST, Architecture

NAME = "web-1"
MEMORY_MIB = 1024

# The provider's disk stays attached. Its address is a /32 with a gateway outside, as some providers
# have it.
_NETWORK = {
    "version": 2,
    "ethernets": {
        "eth0": {
            "match": {"name": "e*"},
            "addresses": ["10.0.2.15/32", "fec0::15/64"],
            "routes": [{"to": "0.0.0.0/0", "via": "10.0.2.2", "on-link": True}],
            "nameservers": {"addresses": ["10.0.2.3"]},
        }
    },
}
_USER_DATA = "#cloud-config\nwrite_files:\n- {path: /etc/motd, content: 'Taken over.'}\n"


class _Server(Machine):
    """A machine that accepts no credentials from its hypervisor."""

    @property
    def hardware(self) -> Hardware:
        return dataclasses.replace(super().hardware, credentials=None)


def publish(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = build(tour, "1.0.0")
    up.publish(tour.site, "1.0.0", channel=None, deltas=0)
    return evidence


def start_debian(tour: Tour, target: Architecture = HOST) -> list[str]:
    """Start a server as providers deliver it: GRUB, netplan, cloud-init, and their own disk."""
    image = debian.ensure(tour.site.cache, tour.report, "grub", architecture=target)
    emulator = Emulator.from_cache(tour.site.cache, tour.report, architecture=target)
    key = shell.make_key(tour.site.ssh_key)
    record = Record(
        name=NAME,
        version="",
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, image / "vmlinuz", tour.site.cache),
        memory_mib=MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=0,
        architecture=target.name,
    )
    directory = tour.site.machines / NAME
    machine.create(
        directory, record, emulator, disk=image / "disk.raw", ssh_keys=[key], user_data=""
    )
    write_provider_disk(directory, key)
    tour.machine = _Server(directory, record)
    tour.shell = tour.machine.shell(tour.site.ssh_key, "root")
    tour.machine.start(emulator, die_with_parent=True)
    wait_for_debian(tour)
    return _described(tour)


def wait_for_debian(tour: Tour) -> None:
    up.wait_for_boot(*tour.current(), tour.report)
    tour.run("systemctl is-system-running --wait", timeout=600, check=False)


def write_provider_disk(directory: Path, key: str) -> None:
    """Replace the config drive with one that lets root log in with ``key``."""
    files = {
        "meta-data": json.dumps({"instance-id": "i-1", "local-hostname": NAME}),
        "network-config": json.dumps(_NETWORK),
        "user-data": "#cloud-config\n"
        + json.dumps({"disable_root": False, "ssh_authorized_keys": [key]}),
    }
    configdrive.write_iso(directory / qemu.CONFIG_DRIVE, "cidata", files)


def rehearse(tour: Tour, *options: str) -> list[str]:
    before = machine.boot_id(tour.current()[1])
    output = _install(tour, "--rehearse", *options)
    if machine.boot_id(tour.current()[1]) == before or "Debian" not in _system(tour):
        raise StepFailed("the server did not return to Debian")
    return [*output, *_described(tour)]


def replace(tour: Tour, *options: str) -> list[str]:
    guest, remote = tour.current()
    network = tour.run(_ADDRESSES)
    output = _install(tour, *options)
    remote.close()
    # It rejects the server if its host key has changed.
    tour.shell = guest.shell(tour.site.ssh_key)
    committed = up.wait_for_boot(guest, tour.shell, tour.report)
    if not committed or "Proa" not in _system(tour):
        raise StepFailed("the server does not run Proa")
    if (addresses := tour.run(_ADDRESSES)) != network:
        raise StepFailed(f"the server had another network before:\n{network}\nnow:\n{addresses}")
    if tour.run("cat /etc/motd") != "Taken over.":
        raise StepFailed("the server does not have its new configuration")
    up.wait_for_health_check(guest, tour.shell, tour.report)
    return [*output, *_described(tour), "the SSH host key, the address and the routes are the same"]


_ADDRESSES = (
    "ip -br address | grep -v ^lo | tr -s ' '; ip route; "
    "ip -6 route show default | sed 's/ nhid [0-9]*//; s/ expires.*//'"
)


def _system(tour: Tour) -> str:
    return tour.run(". /etc/os-release; echo $PRETTY_NAME")


def _described(tour: Tour) -> list[str]:
    return [f"{tour.run('hostname')} runs {_system(tour)}", *tour.run(_ADDRESSES).splitlines()]


def _install(tour: Tour, *options: str) -> list[str]:
    """Run `proa install` for the server, and return what it prints."""
    guest, remote = tour.current()
    remote.close()
    config = tour.site.home / "user-data"
    config.write_text(_USER_DATA)
    _, _, *ssh = shell.options(guest.directory, tour.site.ssh_key)  # without -F

    def report(text: str) -> None:
        tour.report(text)
        guest.power_cycle_if_hung()

    started = time.monotonic()
    output = tour.site.proa(
        *("install", "root@127.0.0.1", "--config", config, "--yes", NAME),
        *("--repo", tour.site.repository, "-p", str(guest.record.ssh_port)),
        *ssh,
        *options,
        report=report,
    )
    command = " ".join(["proa install root@… --config user-data", *options])
    return [f"$ {command}  ({time.monotonic() - started:.0f} s)", *output.splitlines()]


STEPS: Sequence[Step] = (
    Step("publish", "Build and publish Proa", publish),
    Step("debian", "Start a server with Debian", start_debian),
    Step("rehearse", "Rehearse: start Proa in memory, then return to Debian", rehearse),
    Step("replace", "Replace Debian with Proa", replace),
)
