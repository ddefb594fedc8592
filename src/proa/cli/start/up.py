"""Build Proa, start an update server, and boot a machine in QEMU."""

from __future__ import annotations

import argparse
import json
import os
import time
from typing import TYPE_CHECKING

from proa import paths
from proa.cli.common import options, progress, workstation
from proa.testbed.machines.qemu import Accelerator, Firmware
from proa.wire.architecture import ARCHITECTURES, HOST
from proa.wire.errors import ErrorKind, UserError

if TYPE_CHECKING:
    from proa.testbed.machines.machine import Machine, Record

EPILOG = """\
The first run builds Proa from Debian packages, which takes a few minutes. Later runs reuse
everything that has not changed. The machine keeps running until `proa down`. Ctrl-C stops the
command and removes what it has started.

examples:
  proa up
  proa up --bios --memory 1024
  proa up --nspawn     much faster without KVM, but on this host's kernel
  proa up --architecture arm64
  proa up --json
"""

EXITS = {
    0: "the machine is running",
    ErrorKind.FAILED: "it is not (the message says why)",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    workstation.add(parser, "--name")
    options.add(parser, "--json")
    parser.add_argument("--bios", action="store_true", help="boot with BIOS instead of UEFI")
    parser.add_argument("--memory", type=_memory, metavar="MB", help="memory (default: 512)")
    parser.add_argument(
        "--nspawn", action="store_true", help="use systemd-nspawn instead of QEMU; needs root"
    )
    parser.add_argument(
        "--architecture", choices=ARCHITECTURES, help="the processor (default: this computer's)"
    )


def check(args: argparse.Namespace) -> None:
    target = ARCHITECTURES.get(args.architecture, HOST)
    if args.bios and not target.has_bios:
        raise UserError(f"{target.name} has no BIOS, only UEFI", kind=ErrorKind.USAGE)
    if args.nspawn and target != HOST:
        raise UserError(f"systemd-nspawn cannot emulate {target.name}", kind=ErrorKind.USAGE)
    if args.nspawn and (args.bios or args.memory):
        raise UserError("--bios and --memory are only for machines in QEMU", kind=ErrorKind.USAGE)
    if args.nspawn and os.geteuid() != 0:
        raise UserError(
            "--nspawn needs root", hint="use sudo, or leave out --nspawn", kind=ErrorKind.USAGE
        )


def _memory(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of megabytes, such as 1024")
    return int(text)


def run(args: argparse.Namespace) -> int:
    from proa.testbed import up
    from proa.testbed.site import Site

    started = time.monotonic()
    home = Site(paths.data_dir(), paths.cache_dir())
    firmware = Firmware.BIOS if args.bios else Firmware.UEFI
    machine_options = up.MachineOptions(
        name=args.name,
        firmware=firmware,
        memory_mib=args.memory or 512,
        nspawn=args.nspawn,
        architecture=ARCHITECTURES.get(args.architecture, HOST),
    )
    if plan := up.forecast(home, machine_options):
        progress.warn(plan)
    machine, was_running = up.up(home, machine_options, progress.step)
    _warn_of_existing_machine(args, machine)
    dashboard = up.dashboard_link(home, machine.record)
    if args.json:
        print(json.dumps(_summary(machine, dashboard, was_running=was_running)))
        return 0
    if was_running:
        print(f"Machine {args.name!r} is already running.")
    else:
        took = progress.duration(time.monotonic() - started)
        print(f"Machine {args.name!r} is running ({took}).")
    _show_next_commands(args, machine.record, dashboard)
    return 0


def _name_option(args: argparse.Namespace) -> str:
    return "" if args.name == "proa" else f" --name {args.name}"


def _warn_of_existing_machine(args: argparse.Namespace, machine: Machine) -> None:
    """Warn if the machine is not the one that the options describe."""
    from proa.testbed import up

    record = machine.record
    proa = paths.command()
    name = _name_option(args)
    ignored = []
    if args.memory not in (None, record.memory_mib):
        ignored.append("--memory")
    if args.bios and record.firmware is not Firmware.BIOS:
        ignored.append("--bios")
    if args.nspawn and record.accelerator is not Accelerator.NSPAWN:
        ignored.append("--nspawn")
    if args.architecture not in (None, record.architecture):
        ignored.append("--architecture")
    if ignored:
        progress.warn(
            f"warning: ignoring {' and '.join(ignored)}: machine {args.name!r} exists already "
            f"({up.describe(record)})\n  remove it with `{proa} down{name}`, or use another --name"
        )
    if (machine.directory / up.OWN_REPOSITORY).exists():
        progress.warn(
            f"Machine {args.name!r} gets its updates only from `{proa} try`.\n"
            f"  for one that follows {up.CHANNEL}, run `{proa} down{name}` first"
        )


def _summary(machine: Machine, dashboard: str, *, was_running: bool) -> dict[str, object]:
    record = machine.record
    return {
        "name": record.name,
        "version": record.version,
        "firmware": record.firmware,
        "accelerator": record.accelerator,
        "ssh_port": record.ssh_port,
        "application_port": record.application_port,
        "server_port": record.server_port,
        "directory": str(machine.directory),
        "ran_already": was_running,
        "dashboard_link": dashboard,
    }


def _show_next_commands(args: argparse.Namespace, record: Record, dashboard: str) -> None:
    proa = paths.command()
    name = _name_option(args)
    print(
        f"""
  {proa} ssh{name}                    open a shell on the machine
  {proa} ssh{name} proactl status     show its version and updates
  {proa} console{name}                open its serial console
  {proa} status{name}                 show the machine and its update server
  {proa} down{name}                   remove the machine

  Port 8080 of the machine is http://127.0.0.1:{record.application_port}/ on this host.

  Open the dashboard (the link works once; `{proa} up{name}` prints a new one):
  {dashboard}"""
    )
