"""``proactl identity``: show and decide whether this machine is a copy of another one."""

from __future__ import annotations

import argparse
import json

from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

EPILOG = """\
examples:
  proactl identity                 show the machine ID, and whether this machine may be a copy
  proactl identity renew --yes     it is a copy: reboot as a separate machine
  proactl identity keep            it was moved, repaired or restored from a backup
  proactl identity restore --yes   it was mistaken for a copy: reboot with the previous identity

exit status: 0 success; 1 failure; 2 wrong usage; 24 there is no previous identity
"""

_ACTIONS = {
    "status": "show the machine ID, and whether this machine may be a copy",
    "renew": "reboot as a separate machine",
    "keep": "confirm that this machine is not a copy",
    "restore": "reboot with the previous identity",
    "check": "look for the original on the network again",
}
_EFFECTS = {
    "renew": "this reboots the machine with a new ID, and sets its etcd and swarm data aside",
    "restore": "this reboots the machine with its previous identity, which no other one may use",
}


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``identity`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "identity",
        help="show and decide whether this machine is a copy",
        description="Show and decide whether this machine is a copy of another one.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(metavar="ACTION", dest="action")
    parser.set_defaults(action="status")
    for name, text in _ACTIONS.items():
        action = actions.add_parser(name, help=text)
        if name in _EFFECTS:
            action.add_argument("--yes", action="store_true", help="confirm the reboot")
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl identity ACTION``."""
    from proa.machine.identity import change, suspected_copy
    from proa.machine.reboot import manager
    from proa.machine.system.files import FileProblem

    reboots = options.action in _EFFECTS
    if reboots and not options.yes:
        raise MachineError(Code.USAGE, _EFFECTS[options.action], "add --yes")
    actions = {
        "renew": change.renew,
        "restore": change.restore,
        "keep": suspected_copy.keep,
        "check": suspected_copy.check,
    }
    try:
        if options.action in actions:
            actions[options.action](system)
    except FileProblem as error:
        raise MachineError(Code.UNEXPECTED, str(error), "check whether the disk is full") from None
    _show(system, as_json=options.json, reboots=reboots)
    if reboots and not manager.now(system):
        raise MachineError(Code.UNEXPECTED, "systemd rejected the reboot", "run `reboot`")
    return 0


def _show(system: System, *, as_json: bool, reboots: bool) -> None:
    from proa.machine.identity import change, evidence, suspected_copy

    record = evidence.load(system.root)
    machine_id = system.text(change.MACHINE_ID)
    previous = record.previous if record else ""
    aside = [f"/{path.relative_to(system.root)}" for path in change.set_aside(system, previous)]
    if as_json:
        status = {
            "machine_id": machine_id,
            "previous_machine_id": previous or None,
            "set_aside": aside,
            "changed": suspected_copy.changes(system),
            "held": system.identity_is_held,
            "rebooting": reboots,
        }
        print(json.dumps(status, indent=1), flush=True)
        return
    lines = [
        ("Machine", machine_id),
        ("Previous", previous),
        *(("Set aside", path) for path in aside),
        *(("Warning", warning) for warning in suspected_copy.warnings(system)),
        ("Reboot", "now, to use this identity" if reboots else ""),
    ]
    print("\n".join(f"{label:<9} {text}" for label, text in lines if text), flush=True)
