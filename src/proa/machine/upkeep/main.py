"""The program of ``proa-upkeep.service``. With an argument, it runs only that module.

A step is a module of this package with ``def run(system: System) -> None``. Each gets a process of
its own, so one that fails or hangs does not stop the others. What a step prints is in the journal.
"""

from __future__ import annotations

import importlib
import os
import select
import signal
import sys
from collections.abc import Callable
from functools import partial

from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment

STEPS = {
    "memory": 60,  # first, because it ends a stall
    "kills": 45,
    "figures": 15,
    "reserve": 15,
    "disk": 20,
    "fleet": 45,
    "jobs": 20,
    "applications": 25,
    "first_machine": 50,
    "report": 300,
}
"""The modules, in order, with their timeouts in seconds. ``report`` stays the last."""


def main() -> int:
    """Run the steps, or the module that the argument names."""
    system = system_from_environment()
    if sys.argv[1:]:
        _run_module(system, sys.argv[1])
        return 0
    for name, timeout in STEPS.items():
        run_apart(name, partial(_run_module, system, name), timeout)
    return 0


def _run_module(system: System, name: str) -> None:
    try:
        importlib.import_module(f"{__package__}.{name}").run(system)
    except (MachineError, OSError) as error:
        print(f"{name}: {error}")


def run_apart(name: str, step: Callable[[], None], timeout: float) -> None:
    """Run a step in a child process. After ``timeout`` seconds, kill it and what it has started."""
    child = os.fork()
    if child == 0:
        try:
            os.setpgid(0, 0)
            step()
        except BaseException:
            sys.excepthook(*sys.exc_info())
        finally:
            try:
                sys.stdout.flush()
                sys.stderr.flush()
            finally:
                os._exit(0)
    descriptor = os.pidfd_open(child)
    has_ended = select.select([descriptor], [], [], timeout)[0]
    os.close(descriptor)
    if has_ended:
        os.waitpid(child, 0)
    else:  # it is not waited for, because it may be stuck in the kernel
        os.killpg(child, signal.SIGKILL)
        print(f"{name}: stopped after {timeout:.0f} s", flush=True)
