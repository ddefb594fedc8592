"""Boot time of a Proa release and of Debian 13's cloud image.

    PYTHONPATH=src python -m benchmarks.boot [--release DIR] [--only proa] [--boot second]
    PYTHONPATH=src python -m benchmarks.boot --against ext4
    PYTHONPATH=src python -m benchmarks.boot --verbose > benchmarks/results/boot.txt

QEMU counts instructions: each takes 1 ns of the guest's clock, on one processor. So a second is
10^9 instructions, no matter how busy the host is. Only while the guest waits for a disk or a timer
does its clock follow the host's. A boot takes about two minutes. With ``--clock``, ordinary boots
are measured in real time.

Both systems boot with UEFI and systemd-boot, have the same kernel and memory, and read their
configuration from a config drive. The benchmark fails if a system has a failed unit.

To judge a change, compare the line "the same without waiting" of the second boot, which varies by
about one percent. First boots vary more, because generating SSH keys takes a random time.

``--against ext4`` replaces Debian with a build of this checkout whose root file system is ext4.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import yaml

from proa import paths
from proa.factory import build, cache, recipe
from proa.lab.machines import debian
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Accelerator, Firmware, Hardware
from proa.testbed.machines.shell import ShellError
from proa.wire.errors import UserError
from proa.wire.version import parse

SYSTEMS = {"proa": "Proa", "debian": "Debian", "ext4": "ext4"}
ROOT_PARTITION = "usr/lib/repart.d/40-root.conf"
KINDS = ("first", "second")
TIMEOUT = 1800  # seconds in real time until a system must have booted

FIGURES = {
    "kernel": "power-on to kernel",
    "multi_user": "kernel to multi-user.target",
    "ssh_service": "kernel to ssh.service",
    "ssh_command": "power-on to first ssh command",
    "busy": "the same without idle time",
}

# Prints the nanoseconds from power-on, when the processor's time stamp counter starts, to the start
# of the kernel's clock. The machine code is: rdtsc; shl rdx, 32; or rax, rdx; ret.
KERNEL_START = """python3 -c '
import ctypes, mmap, time
code = mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
code.write(bytes.fromhex("0f31 48c1e220 4809d0 c3"))
counter = ctypes.CFUNCTYPE(ctypes.c_uint64)(ctypes.addressof(ctypes.c_char.from_buffer(code)))
print(counter() - time.monotonic_ns())'
"""
SHOW_UNITS = (
    "systemctl show '*' --all --property=Id,CPUUsageNSec,InactiveExitTimestampMonotonic"
    ",ActiveEnterTimestampMonotonic,InactiveEnterTimestampMonotonic"
)


@dataclass(frozen=True)
class Unit:
    """The times of a unit, in seconds.

    ``cpu`` is the CPU time of its processes. It took ``start`` seconds to start, and was active
    ``ready`` seconds after the start of the kernel.
    """

    name: str
    cpu: float
    start: float
    ready: float


@dataclass(frozen=True)
class Boot:
    """The times of a boot in seconds (see :data:`FIGURES`), the host's load, and the units."""

    kernel: float
    multi_user: float
    ssh_service: float
    ssh_command: float
    busy: float
    load: float
    units: tuple[Unit, ...]


# The key is the kind of boot and the system.
Boots = Mapping[tuple[str, str], Sequence[Boot]]


class Server(Machine):
    """A machine that does not log in automatically on its console."""

    @property
    def hardware(self) -> Hardware:
        cpus = 1 if self.record.accelerator is Accelerator.ICOUNT else 2
        return dataclasses.replace(super().hardware, cpus=cpus, credentials=None)


def main(arguments: Sequence[str] | None = None) -> int:
    args = parse_arguments(arguments)
    boots: dict[tuple[str, str], list[Boot]] = {}
    try:
        with cache.scratch(paths.cache_dir()) as work:
            for system, kind, boot in measure(args, work):
                say(f"{system}, {kind} boot: first ssh command after {boot.ssh_command:.2f} s")
                boots.setdefault((kind, system), []).append(boot)
    except (UserError, ShellError) as error:
        say(f"boot: {error}")
        return 1
    if args.json:
        print(json.dumps(as_document(boots), indent=1))
    else:
        show(boots)
        if args.verbose:
            show_units(boots)
    return 0


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benchmarks.boot",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--release", type=Path, metavar="DIR", help="a release (default: build this checkout)"
    )
    parser.add_argument(
        "--against", choices=("debian", "ext4"), default="debian", help="the system to compare with"
    )
    parser.add_argument("--only", choices=SYSTEMS, help="measure one system")
    parser.add_argument("--boot", choices=KINDS, help="measure one boot of each disk")
    parser.add_argument(
        "--clock", type=int, metavar="N", help="measure N boots in real time; show medians"
    )
    parser.add_argument("--memory", type=int, default=512, metavar="MB")
    parser.add_argument("--verbose", action="store_true", help="show the times of each unit")
    parser.add_argument("--json", action="store_true", help="print everything as JSON")
    return parser.parse_args(arguments)


def measure(args: argparse.Namespace, work: Path) -> Iterator[tuple[str, str, Boot]]:
    """Boot new disks of both systems in turn; yield the system, the kind of boot and the result."""
    caches = paths.cache_dir()
    providers = {
        "proa": lambda: args.release or build_release(work / "release", caches),
        "debian": lambda: debian.ensure(caches, say),
        "ext4": lambda: build_release(work / "ext4", caches, write_ext4_recipe(work)),
    }
    systems = [args.only] if args.only else ["proa", args.against]
    releases = {system: providers[system]() for system in systems}
    emulator = Emulator.from_cache(caches, say)
    key_file = work / "key"
    key = shell.make_key(key_file)
    for _ in range(args.clock or 1):
        for system, release in releases.items():
            fast = accelerator.choose(emulator, release / "vmlinuz", caches)
            record = Record(
                name=system,
                version="1.0.0",
                firmware=Firmware.UEFI,
                accelerator=fast,
                memory_mib=args.memory,
                ssh_port=machine.free_port(),
                application_port=machine.free_port(),
                server_port=1,
            )
            created = machine.create(
                work / "machine",
                record,
                emulator,
                disk=release / "disk.raw",
                ssh_keys=[key],
                user_data=user_data(system, key),
            )
            server = Server(created.directory, record)
            try:
                for kind in KINDS if args.boot != "first" else KINDS[:1]:
                    is_measured = args.boot in (None, kind)
                    counts = is_measured and not args.clock
                    server.remember(accelerator=Accelerator.ICOUNT if counts else fast)
                    result = boot(server, emulator, key_file)
                    if is_measured:
                        yield system, kind, result
            finally:
                server.remove()


def build_release(out: Path, caches: Path, plan: Path = recipe.DEFAULT) -> Path:
    """Build a release from this checkout."""
    root = out.with_name("root.json")
    root.write_text("{}")
    return build.build(build.BuildOptions(parse("1.0.0"), root, out, caches, plan), say)


def write_ext4_recipe(work: Path) -> Path:
    """Write a recipe that differs from Proa's only in its root file system."""
    own = (recipe.DEFAULT.with_name("rootfs") / ROOT_PARTITION).read_text()
    content = json.dumps(own.replace("Format=xfs", "Format=ext4"))
    file = work / "ext4.toml"
    file.write_text(
        f'[os]\nextends = "proa"\n[[files]]\npath = "/{ROOT_PARTITION}"\ncontent = {content}\n'
    )
    return file


def user_data(system: str, key: str) -> str:
    """Return a cloud-config with a hostname and an SSH key for ``core``."""
    if system != "debian":
        return cloud_config(hostname=system, ssh_keys=[key], update_conf="SERVER=disabled\n")
    user = {"name": "core", "sudo": "ALL=(ALL) NOPASSWD:ALL", "ssh_authorized_keys": [key]}
    return "#cloud-config\n" + yaml.safe_dump({"hostname": system, "users": [user]})


def boot(server: Server, emulator: Emulator, key_file: Path) -> Boot:
    """Boot the machine, read its times, and cut its power.

    Raises :class:`UserError` if a unit has failed.
    """
    with server.shell(key_file) as remote:
        started = time.monotonic()
        server.start(emulator, die_with_parent=True)
        uptime, idle = server.wait_until(
            remote,
            lambda ssh: ssh.run("cat /proc/uptime"),
            what="answer by ssh",
            timeout=TIMEOUT,
        ).split()
        kernel = time.monotonic() - started - float(uptime)
        state = remote.run("systemctl is-system-running --wait", timeout=TIMEOUT, check=False)
        if state != "running":
            failed = remote.run("systemctl --failed --no-legend --plain")
            raise UserError(f"{server.record.name} is {state}: {failed or 'no failed units'}")
        units = tuple(read_units(remote.run(SHOW_UNITS)))
        if server.record.accelerator is Accelerator.ICOUNT:
            kernel = int(remote.run(KERNEL_START)) / 1e9
        remote.run("sudo sync")
    server.cut_power()
    ready = {unit.name: unit.ready for unit in units}
    ssh_command = kernel + float(uptime)
    return Boot(
        kernel=kernel,
        multi_user=ready["multi-user.target"],
        ssh_service=ready["ssh.service"],
        ssh_command=ssh_command,
        busy=ssh_command - float(idle) / server.hardware.cpus,
        load=os.getloadavg()[0],
        units=units,
    )


def read_units(text: str) -> Iterator[Unit]:
    """Read the output of :data:`SHOW_UNITS`."""
    for block in text.split("\n\n"):
        values = dict(line.split("=", 1) for line in block.splitlines())
        cpu = values.get("CPUUsageNSec", "")
        started = int(values["InactiveExitTimestampMonotonic"])
        # A oneshot unit that has finished was never "active".
        ready = int(values["ActiveEnterTimestampMonotonic"]) or int(
            values["InactiveEnterTimestampMonotonic"]
        )
        if ready and not values["Id"].endswith(".slice"):
            seconds = int(cpu) / 1e9 if cpu.isdecimal() else 0.0
            yield Unit(values["Id"], seconds, (ready - started) / 1e6, ready / 1e6)


def show(boots: Boots) -> None:
    """Print the medians, and their ratio if both systems were measured."""
    loads = [boot.load for group in boots.values() for boot in group]
    print(f"seconds; the host's load was {min(loads):.1f} to {max(loads):.1f}")
    other = "ext4" if any(system == "ext4" for _, system in boots) else "debian"
    systems = ("proa", other)
    print(f"{'boot':8}{'':32}{'Proa':>8}{SYSTEMS[other]:>8}{'ratio':>7}")
    for kind in KINDS:
        group = {system: boots[kind, system] for system in systems if (kind, system) in boots}
        for figure, description in FIGURES.items() if group else ():
            median = {
                system: statistics.median(getattr(boot, figure) for boot in results)
                for system, results in group.items()
            }
            cells = "".join(f"{median[s]:8.2f}" if s in median else " " * 8 for s in systems)
            if len(median) == 2:
                cells += f"{median['proa'] / median[other]:7.2f}"
            print(f"{kind:8}{description:32}{cells}")


def show_units(boots: Boots, most: int = 25) -> None:
    """Print the units that used the most CPU time in the last boot of each kind."""
    for (kind, system), group in boots.items():
        print(f"\n{f'{system}, {kind} boot':38}{'CPU':>8}{'start':>8}{'ready':>8}")
        for unit in sorted(group[-1].units, key=lambda unit: -unit.cpu)[:most]:
            print(f"{unit.name[:38]:38}{unit.cpu:8.3f}{unit.start:8.3f}{unit.ready:8.2f}")


def as_document(boots: Boots) -> object:
    return [
        {"system": system, "boot": kind, **dataclasses.asdict(boot)}
        for (kind, system), group in boots.items()
        for boot in group
    ]


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
