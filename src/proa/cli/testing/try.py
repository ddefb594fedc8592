"""Build the next version from a recipe, update the test machine to it, and print the verdict."""

from __future__ import annotations

import argparse
import dataclasses
import time
from pathlib import Path
from typing import TYPE_CHECKING

from proa import paths
from proa.cli.common import exits, options, progress, workstation
from proa.factory import recipe
from proa.wire.errors import ErrorKind, UserError

if TYPE_CHECKING:
    from proa.testbed.tryout import TryResult

EPILOG = """\
The test machine is that of `proa up`, and is started if necessary. It starts the version at once,
which ends your sessions on it. Until `proa down`, it gets its updates only from this command.
Tried versions are not added to your repository.

If there is no machine and no KVM, root gets a machine in systemd-nspawn. It is much faster than
an emulated one, but runs on this host's kernel: to try the kernel and the initrd too, use --qemu.

examples:
  proa try                             try recipe.toml in this directory
  proa try web.toml --qemu
  proa try --json | jq -r .verdict
"""

EXITS = {
    0: "good: the version is committed",
    ErrorKind.FAILED: "the version could not be built or installed (the message says why)",
    4: "bad: the machine has rolled back",
    5: "inconclusive: the old version has the same problem",
    **exits.usual(ErrorKind.MISSING_PACKAGE),
}

_EXIT = {"good": 0, "bad": 4, "inconclusive": 5}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "recipe", nargs="?", type=Path, help="the recipe (default: recipe.toml in this directory)"
    )
    parser.add_argument("--refresh", action="store_true", help="check for new Debian packages now")
    parser.add_argument(
        "--extensions", nargs="+", metavar="NAME", help='also build these extensions, or "all"'
    )
    parser.add_argument("--qemu", action="store_true", help="never use systemd-nspawn")
    workstation.add(parser, "--name", "--passphrase-file")
    options.add(parser, "--json")


def check(args: argparse.Namespace) -> None:
    if args.recipe is None:
        args.recipe = Path("recipe.toml")
        if not args.recipe.exists():
            hint = f"name a recipe, or create one with `{paths.command()} init`"
            raise UserError("this directory has no recipe.toml", hint=hint, kind=ErrorKind.USAGE)
    recipe.load(args.recipe).chosen_extensions(args.extensions or [])
    workstation.passphrase(args.passphrase_file)


def run(args: argparse.Namespace) -> int:
    from proa.testbed import tryout, up
    from proa.testbed.site import Site

    started = time.monotonic()
    home = Site(paths.data_dir(), paths.cache_dir())
    machine = up.MachineOptions(
        name=args.name, nspawn=False if args.qemu else None, passphrase_file=args.passphrase_file
    )
    if plan := up.forecast(home, machine):
        progress.warn(f"{plan} Your recipe comes next.")
    try_options = tryout.TryOptions(
        recipe=args.recipe, machine=machine, extensions=args.extensions or (), refresh=args.refresh
    )
    result = tryout.run(home, try_options, progress.step)
    seconds = time.monotonic() - started
    if args.json:
        options.show_json({**dataclasses.asdict(result), "seconds": round(seconds, 1)})
    else:
        _show(args, result, seconds)
    return _EXIT[result.verdict]


def _show(args: argparse.Namespace, result: TryResult, seconds: float) -> None:
    proa = paths.command()
    print(f"{result.version} is {result.verdict}: {result.reason}")
    if result.verdict != "good":
        print(f"Machine {args.name!r} has rolled back to {result.running}.")
        print(f"  log of the failed version: {proa} machines --log {args.name}")
        return
    print(f"Machine {args.name!r} has committed it ({progress.duration(seconds)}).")
    if result.accelerator == "nspawn":
        print("  systemd-nspawn does not run the kernel; to try that, add --qemu --name vm")
    elif result.accelerator == "tcg" and not args.qemu:
        print(f"  this machine is emulated; one from `{proa} up --nspawn` is much faster")
    print(f"  to ship it: {proa} build --recipe {args.recipe} --version VERSION --out DIR")
