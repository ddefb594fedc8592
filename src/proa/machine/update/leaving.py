"""Report that this machine is shutting down: the program of ``proa-leaving.service``."""

from __future__ import annotations

import signal
import sys

from proa.machine.system import downloads
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running, system_from_environment
from proa.machine.update import settings, signing
from proa.machine.update.server import Server
from proa.machine.update.state import Store

_TIMEOUTS = downloads.Timeouts(connect=3, slow_for=3, retries=0)
_SECONDS = 6
"""The limit for the whole report. It also covers a DNS server that does not answer."""


def leave(system: System) -> None:
    """Send the last update check of this boot, or raise :class:`MachineError`."""
    config = settings.read(system)
    # A machine without a key has never sent a request, so no server misses it.
    if config.reports and signing.public_key(system):
        server = Server(system, config, running(system), _TIMEOUTS, scheduled=True, leaving=True)
        server.leave(Store(system))


def main() -> int:
    """Report the shutdown. A failure is only logged."""
    signal.alarm(_SECONDS)  # only now: an emulated machine needs longer than that to get here
    try:
        leave(system_from_environment())
    except (MachineError, OSError) as error:
        print(f"cannot report the shutdown: {error}", file=sys.stderr)
    return 0
