"""Open the serial console of a machine that `proa up` has created."""

from __future__ import annotations

import argparse
import sys

from proa import paths
from proa.cli.common import workstation
from proa.testbed import up
from proa.testbed.machines import console, qemu
from proa.testbed.site import Site
from proa.wire.errors import UserError

EPILOG = """\
Press Ctrl-] to leave the console. The machine keeps running.

examples:
  proa console
  proa console --log | less -R    read everything since the machine was created
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    workstation.add(parser, "--name")
    parser.add_argument("--log", action="store_true", help="print the console's log and exit")


def run(args: argparse.Namespace) -> int:
    site = Site(paths.data_dir(), paths.cache_dir())
    machine = up.existing(site, args.name, running=not args.log)
    if args.log:
        sys.stdout.write(machine.serial_since())
        return 0
    if machine.record.accelerator is qemu.Accelerator.NSPAWN:
        hint = f"add --log to read it, or use `{paths.command()} ssh`"
        raise UserError("the console of a machine in systemd-nspawn is read-only", hint=hint)
    print("Connected. Press Enter for a prompt and Ctrl-] to leave.", file=sys.stderr)
    console.attach(machine.directory / qemu.CONSOLE, sys.stdin.fileno(), sys.stdout.fileno())
    return 0
