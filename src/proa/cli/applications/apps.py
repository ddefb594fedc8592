"""List the applications of machines, show their logs, and roll back, restore or remove them."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from proa import paths
from proa.cli.common import app_backups, app_output, machine_options, options, progress
from proa.client import logins
from proa.wire import app_actions
from proa.wire.apps import Action, Task, check_name
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

if TYPE_CHECKING:
    from proa.deploy.rolling import Result
    from proa.ssh.machines import Address, Machine

EPILOG = """\
Without --on, --group or --label, Proa uses the machines of the application's last deployment from
this computer. After `proa login`, the list comes from the update server, and covers the fleet.
`proactl apps` does the same on a machine.

examples:
  proa apps
  proa apps --on web-1 --on web-2
  proa apps logs shop web --follow
  proa apps exec shop db psql -U postgres  run a command on the first machine
  proa apps history shop
  proa apps rollback shop                  return to the previous revision; data stays as it is
  proa apps rollback shop --with-data      also return to the data from before the deployment
  proa apps cancel shop                    end a deployment or a job that hangs
  proa apps backup shop                    make a backup now, and list the backups
  proa apps drill shop                     restore the newest backup into a copy, and check it
  proa apps restore shop --on web-3        bring it back with its data, also to an empty machine
  proa apps remove shop                    stop it; its volumes stay
"""

EXITS = {
    0: "success; for exec, the status is that of the command; for cancel, also if nothing ran",
    ErrorKind.FAILED: "it has failed; the message says why",
    app_output.UNDONE: "the earlier revision does not work; a rollback is then undone",
    ErrorKind.WOULD_LOSE_DATA: "it would replace data, and was not confirmed",
    ErrorKind.UNREACHABLE: "a machine cannot be reached",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    _add_shared(parser, inherited=False)
    for action in app_actions.add(parser).values():
        _add_shared(action, inherited=True)


def _add_shared(parser: argparse.ArgumentParser, *, inherited: bool) -> None:
    parser.add_argument(
        "--on",
        action="append",
        default=argparse.SUPPRESS if inherited else [],
        metavar="MACHINE",
        help="an SSH address, a machine of `proa up`, or a name that the update server knows",
    )
    options.add(parser, "--json", inherited=inherited)
    machine_options.add_selectors(parser, inherited=inherited)
    machine_options.add_ssh_options(parser, inherited=inherited)


def run(args: argparse.Namespace) -> int:
    if args.json and args.action in app_actions.WITHOUT_JSON:
        args.parser.error(f"{args.action} has no --json")
    app = check_name(args.app) if "app" in args else ""
    names_machines = args.on or args.group or args.label
    if not (app or names_machines) and (rows := _ask_server()) is not None:
        return _show_list(args, rows, 0)
    addresses = machine_options.choose(args, args.on, app)
    return _ACTIONS[args.action or "list"](args, addresses)


def _ask_server() -> list[dict[str, Any]] | None:
    """Return the applications of the fleet, or None without a login to a server that answers."""
    if not (url := logins.choose_server()):
        return None
    from proa.fleet import known, lookup

    try:
        with machine_options.connect(url) as server:
            instances = list(lookup.applications(server))
    except UserError as error:
        if not known.names(paths.data_dir()):
            raise
        progress.warn(f"warning: {error.message}; asking the machines that this computer knows")
        return None
    rows = []
    for instance in instances:
        problems = [instance.problem, *(warning.text for warning in instance.warnings)]
        drill = instance.drill.describe(time.time()) if instance.drill else ""
        facts = [", ".join(instance.urls), drill]
        detail = "; ".join(filter(None, problems)) or "; ".join(filter(None, facts))
        shown = {"machine": printable(instance.machine), "detail": printable(detail)}
        rows.append(asdict(instance) | shown)
    return rows


def _ask(addresses: Sequence[Address], words: Sequence[str]) -> tuple[list[dict[str, Any]], int]:
    """Return the rows that `proactl apps` has on each machine, and the exit status."""
    from proa.ssh import machines

    rows = []
    status = 0
    for address in addresses:
        try:
            with machines.connected([address]) as (machine,):
                answer = machine.output(["proactl", "apps", *words, "--json"])
        except UserError as error:
            if len(addresses) == 1:
                raise
            progress.warn(f"warning: {error.message}")
            status = status or error.code
        else:
            rows += [{"machine": address.name, **row} for row in json.loads(answer)]
    return rows, status


def _list(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    return _show_list(args, *_ask(addresses, ["list"]))


def _show_list(args: argparse.Namespace, rows: list[dict[str, Any]], status: int) -> int:
    rows.sort(key=lambda row: row["name"])
    if args.json:
        options.show_json(rows)
    elif rows:
        cells = [
            (row["name"], row["machine"], str(row["revision"] or "-"), row["health"], row["detail"])
            for row in rows
        ]
        print(options.table(("APP", "MACHINE", "REVISION", "HEALTH", ""), cells))
    elif not status:
        print("There are no applications. `proa deploy compose.yaml` adds one.")
    return status


def _history(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    rows, status = _ask(addresses, ["history", args.app])
    if args.json:
        options.show_json(rows)
    elif rows:
        headings = ("MACHINE", "REVISION", "DEPLOYED", "BY", "VERDICT", "")
        print(options.table(headings, map(_history_cells, rows)))
    return status


def _history_cells(row: Mapping[str, Any]) -> Sequence[str]:
    changes = [*row["changes"], "has a snapshot"] if row.get("snapshot") else row["changes"]
    return (
        row["machine"],
        f"{row['revision']}{' (runs)' if row['current'] else ''}",
        time.strftime("%Y-%m-%d %H:%M", time.localtime(row["deployed"])),
        row["user"],
        row["verdict"],
        row["reason"] or "; ".join(changes),
    )


def _logs(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    from proa.ssh import machines

    words = ["proactl", "apps", "logs", f"--lines={args.lines}"]
    words += ["--follow"] * args.follow + ["--", args.app, *args.services]
    with machines.connected(addresses) as connected:
        return machines.print_output(connected, words)


def _exec(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    from proa.ssh import machines

    words = ["proactl", "apps", "exec", args.app, args.service, *args.words]
    with machines.connected(addresses[:1]) as (machine,):
        is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
        command = machine.command(words, terminal=is_terminal)
        return subprocess.run(command, check=False).returncode


def _rollback(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    from proa.deploy import rolling
    from proa.ssh import machines

    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    with machines.connected(addresses) as connected:
        if args.with_data:
            results = _roll_back_with_data(args, connected, printer)
        else:
            results = rolling.rollback(connected, args.app, args.to, printer)
    status = app_output.exit_status(results)
    if args.json:
        options.show_json(printer.as_document(results))
    elif status == 0 and not args.with_data:
        print("The data in its volumes was not rolled back.")
    return status


def _roll_back_with_data(
    args: argparse.Namespace, machines: Sequence[Machine], printer: app_output.Printer
) -> list[Result]:
    """Ask what each machine would lose, and go on only if all have a snapshot."""
    from proa.deploy import rolling

    task = Task(action=Action.ROLLBACK_WITH_DATA, name=args.app, revision=args.to)
    questions = []
    for machine in machines:
        questions.append(rolling.perform(machine, task, printer))
        if not questions[-1].outcome.question:
            return questions[-1:]
        if not args.yes:
            progress.warn(printable(f"{machine.name}: {questions[-1].outcome.question}"))
        task = replace(task, revision=questions[-1].outcome.revision)
    if not args.yes:
        app_backups.confirm(args, "Roll back?", "to roll back with the data, add --yes")
    results = []
    for machine, question in zip(machines, questions, strict=True):
        confirmed = replace(task, snapshot=question.outcome.snapshots[0].id, confirmed=True)
        results.append(rolling.perform(machine, confirmed, printer))
        if not results[-1].outcome.is_good:
            break
    return results


def _cancel(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    from proa.deploy import rolling
    from proa.ssh import machines

    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    with machines.connected(addresses) as connected:
        results = rolling.cancel(connected, args.app, printer)
    if args.json:
        options.show_json(printer.as_document(results))
    return app_output.exit_status(results)


def _remove(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    from proa.deploy import rolling
    from proa.ssh import machines

    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    task = Task(action=Action.REMOVE, name=args.app)
    with machines.connected(addresses) as connected:
        results = [rolling.perform(machine, task, printer) for machine in connected]
    pairs = zip(addresses, results, strict=True)
    gone = [
        address
        for address, result in pairs
        if result.outcome.is_good or not result.outcome.previous
    ]
    machine_options.remember(args.app, gone, is_removed=True)
    if paths.fleet_file():
        from proa.cli.common import fleet_deploy

        fleet_deploy.after_removal(args.app, gone)
    if args.json:
        options.show_json(printer.as_document(results))
    return app_output.exit_status(results)


_ACTIONS: Mapping[str, Callable[[argparse.Namespace, Sequence[Address]], int]] = {
    "list": _list,
    "logs": _logs,
    "exec": _exec,
    "history": _history,
    "rollback": _rollback,
    "cancel": _cancel,
    "backup": app_backups.backup,
    "drill": app_backups.drill,
    "restore": app_backups.restore,
    "remove": _remove,
}
