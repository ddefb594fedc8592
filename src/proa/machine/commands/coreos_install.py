"""``coreos-install`` has the options of CoreOS's installer. It runs ``proa-install``."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from proa.machine.commands import proa_install
from proa.machine.system.machine import System


def main(arguments: Sequence[str] | None = None, system: System | None = None) -> int:
    """Install Proa; return the exit status."""
    parser = argparse.ArgumentParser(
        prog="coreos-install",
        description="Install Proa on a disk. Like CoreOS's installer, it does not ask first.",
        epilog="See also: proa-install --help",
    )
    parser.add_argument("-d", dest="device", required=True, metavar="DEVICE", help="the disk")
    parser.add_argument("-V", dest="version", metavar="VERSION", help="install this version")
    parser.add_argument("-C", dest="group", metavar="CHANNEL", help="install from this channel")
    parser.add_argument(
        *("-c", "-i"),
        dest="config",
        metavar="FILE",
        help="the machine's cloud-config or Ignition config",
    )
    for ignored in ("-o", "-t"):
        parser.add_argument(ignored, metavar="VALUE", help="ignored")
    parser.add_argument("-v", action="store_true", help="ignored")
    args = parser.parse_args(sys.argv[1:] if arguments is None else arguments)
    options = ["--yes", args.device]
    # "current", and names of channels, are CoreOS's ways to say "the version on offer".
    if args.version in ("alpha", "beta", "stable"):
        args.group = args.version
        args.version = None
    if args.version == "current":
        args.version = None
    for name in ("version", "group", "config"):
        if value := getattr(args, name):
            options += [f"--{name}", value]
    return proa_install.main(options, system)
