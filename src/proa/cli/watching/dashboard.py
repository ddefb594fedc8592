"""Open the dashboard in the browser."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import webbrowser

from proa.cli.common import exits, progress
from proa.client import logins
from proa.fleet import access, directory, session
from proa.fleet.directory import LOOPBACK_PORT
from proa.testbed.machines.machine import free_port
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
In a fleet's directory, this opens an SSH tunnel to the first machine, and logs you in. It runs
until you press Ctrl-C. Elsewhere, it opens the server of `proa login`.

examples:
  proa dashboard
  proa dashboard --no-browser    only print the link
"""

EXITS = exits.usual(ErrorKind.FAILED, ErrorKind.DENIED, ErrorKind.UNREACHABLE)


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--no-browser", action="store_true", help="only print the link")


def run(args: argparse.Namespace) -> int:
    if directory.find() is None and (url := logins.choose_server()):
        _open(args, url)
        return 0
    fleet = directory.load()
    path = access.dashboard_path(fleet)
    port = free_port()
    with contextlib.suppress(KeyboardInterrupt), session.first_machine(fleet) as first:
        first.connection.tunnel(port, LOOPBACK_PORT)
        _open(args, f"http://127.0.0.1:{port}/{path}")
        progress.warn("The link works once. Press Ctrl-C to close the tunnel.")
        first.connection.wait_until_lost()
        raise UserError(f"the connection to {fleet.first} was lost", kind=ErrorKind.UNREACHABLE)
    return 0


def _open(args: argparse.Namespace, url: str) -> None:
    print(url, flush=True)
    # Without a desktop, a text browser would take over the terminal.
    has_desktop = {"DISPLAY", "WAYLAND_DISPLAY", "BROWSER"} & os.environ.keys()
    if not args.no_browser and (has_desktop or sys.platform == "darwin"):
        webbrowser.open(url)
