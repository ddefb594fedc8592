"""``update_engine_client`` with the flags and output of CoreOS (``update-engine.md`` 1.6).

There is no daemon: it starts the updater's unit and reads the updater's state.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence

from proa.machine.commands import sudo
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running, system_from_environment
from proa.machine.update import progress
from proa.machine.update.state import Store
from proa.machine.update.trial import Trial, Trigger

_UNIT = "proa-update.service"
_OPERATIONS = {
    "checking": "UPDATE_STATUS_CHECKING_FOR_UPDATE",
    "downloading": "UPDATE_STATUS_DOWNLOADING",
    "verifying": "UPDATE_STATUS_VERIFYING",
    "finalizing": "UPDATE_STATUS_FINALIZING",
}


def main(arguments: Sequence[str] | None = None, system: System | None = None) -> int:
    """Run one action on this machine, or on ``system``; return 0, or 1 after an error."""
    parser = argparse.ArgumentParser(
        prog="update_engine_client",
        description="Control updates as on CoreOS. `proactl` can do more.",
        epilog="example: update_engine_client -status",
    )
    for name, description in (
        ("status", "print the status of the updater"),
        ("check_for_update", "start an update check and return"),
        ("update", "update, and wait until it is finished"),
        ("watch_for_updates", "print the status whenever it changes"),
        ("reset_status", "cancel a staged update"),
    ):
        parser.add_argument(f"-{name}", f"--{name}", action="store_true", help=description)
    options = parser.parse_args(arguments)
    system = system or system_from_environment()
    if any(vars(options).values()) and sudo.is_needed(system.root):  # on CoreOS, core needs no sudo
        sudo.restart(system, parser.prog, sys.argv[1:] if arguments is None else arguments)
        _print_error(f"{sudo.NEEDS_ROOT}; {sudo.HINT}")
        return 1
    try:
        if options.check_for_update:
            return _start(system, wait=False)
        if options.update:
            return _update(system)
        if options.reset_status:
            return _reset(system)
        if options.watch_for_updates:
            return _watch(system)
        if options.status:
            print(status(system))
            return 0
    except (MachineError, OSError) as error:
        _print_error(str(error))
        return 1
    except KeyboardInterrupt:
        return 130
    parser.print_usage(sys.stderr)
    return 1


def status(system: System) -> str:
    """Return the five lines of ``-status``."""
    state = Store(system).load()
    now = progress.read(system)
    operation = _OPERATIONS.get(now.operation, "UPDATE_STATUS_IDLE")
    version = now.version or "0.0.0"
    size = now.size
    fraction = now.done / now.size if now.size else 0.0
    waiting = state.candidate
    staged = waiting and waiting.armed and waiting.version != str(running(system).version)
    if waiting and staged and now.operation == "idle":
        operation = "UPDATE_STATUS_UPDATED_NEED_REBOOT"
        version = waiting.version
        size = waiting.size
    checked = int(state.check.time) if state.check is not None else 0
    return (
        f"LAST_CHECKED_TIME={checked}\nPROGRESS={fraction:f}\nCURRENT_OP={operation}\n"
        f"NEW_VERSION={version}\nNEW_SIZE={size}"
    )


def _start(system: System, *, wait: bool) -> int:
    command = ["systemctl", "start", *([] if wait else ["--no-block"]), _UNIT]
    result = system.run(command, 4 * 3600)
    if result.code != 0:
        _print_error(result.output.strip())
    return 1 if result.code else 0


def _update(system: System) -> int:
    print("Initiating update check and install.", file=sys.stderr)
    previous = Store(system).load().check
    failed = _start(system, wait=True)
    check = Store(system).load().check
    if failed or check is None or (previous is not None and check.time <= previous.time):
        return 1
    if check.code:
        print(f"Update failed: {check.result}", file=sys.stderr)
        return 1
    print(f"Done: {check.result}", file=sys.stderr)
    return 0


def _watch(system: System) -> int:
    last = ""
    while True:
        if (now := status(system)) != last:
            print(now, flush=True)
            last = now
        time.sleep(1)


def _reset(system: System) -> int:
    with progress.lock(system):
        if not Trial(system, _print_error).advance(Trigger.CANCEL):
            return 1
    return 0


def _print_error(line: str) -> None:
    print(f"update_engine_client: {line}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
