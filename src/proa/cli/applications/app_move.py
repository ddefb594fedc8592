"""The action ``move`` of ``proa apps``."""

from __future__ import annotations

import argparse
from dataclasses import asdict
from typing import TYPE_CHECKING

from proa.cli.common import app_output, machine_options, options, progress
from proa.fleet import directory
from proa.fleet.directory import Fleet
from proa.wire.apps import check_name
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

if TYPE_CHECKING:
    from proa.fleet.moving import Moved

SUMMARY = "move an application with its data to another machine of the fleet"
EPILOG = """\
The data is copied while the application runs. Requests wait while the rest is copied and the
application starts. If anything fails before it works there, it keeps running where it was.

examples:
  proa apps move db web-2
  proa apps move db web-2 --dry-run        only check that it can move
  proa apps move shop web-3 --from web-1   move one of several copies
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = EPILOG
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("destination", metavar="MACHINE")
    parser.add_argument(
        "--from", dest="source", default="", metavar="MACHINE", help="if it runs on several"
    )
    parser.add_argument("--dry-run", action="store_true", help="check, and change nothing")
    options.add(parser, "--json", inherited=True)


def run(args: argparse.Namespace) -> int:
    """Run ``proa apps move``."""
    from proa.fleet import moving  # the other actions need none of it

    if not machine_options.request(args, args.on).is_empty:
        args.parser.error("name the machines as in: proa apps move APP MACHINE --from MACHINE")
    fleet = directory.load()
    destination = _member(fleet, args.destination)
    source = args.source and _member(fleet, args.source)
    printer = app_output.Printer([destination], as_json=args.json)
    app = check_name(args.app)
    moved = moving.move(fleet, app, source, destination, printer, dry_run=args.dry_run)
    if args.json:
        options.show_json({"ok": moved.ok, **asdict(moved), "warnings": printer.notes})
    else:
        show(moved)
    return 0 if moved.ok else app_output.UNDONE


def _member(fleet: Fleet, word: str) -> str:
    if name := fleet.name_of(word):
        return name
    hint = f"its machines are {', '.join(fleet.in_order())}"
    raise UserError(f"this fleet has no machine {word}", hint=hint, kind=ErrorKind.USAGE)


def show(moved: Moved) -> None:
    """Print the result of a move, and what the owner must still do."""
    from proa.machine.system.machine import size_words

    lines = [f"{progress.DONE if moved.ok else progress.FAILED} {moved.sentence}"]
    data = f"{', '.join(moved.data)} ({size_words(moved.size)})"
    if moved.is_dry_run and moved.data:
        lines.append(f"  It would copy {data}.")
    elif moved.data:
        lines.append(f"  {moved.source} keeps an outdated copy of {data} until you delete it.")
    if moved.records:
        lines.append(f"  In DNS, replace the addresses of {moved.source} with:")
        lines += [f"    {record}" for record in moved.records]
        lines.append(f"  {moved.source} forwards requests until a day after that.")
    print("\n".join(map(printable, lines)))
