"""List the applications of machines, show their logs, and restart, roll back or remove them."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from proa.cli.applications import app_backups, app_move
from proa.cli.common import app_output, machine_options, options, progress
from proa.deploy import queries, reachability, rolling, schedules, tasks
from proa.fleet import applications, directory, inventory, maps
from proa.ssh.address import Address
from proa.ssh.machines import connected
from proa.wire import app_actions
from proa.wire.app_report import WarningKind
from proa.wire.apps import Action, Task, check_name
from proa.wire.errors import ErrorKind
from proa.wire.text import printable

if TYPE_CHECKING:
    from proa.server.monitoring.apps import AppInstance

EPILOG = """\
Without --on, --group or --label, Proa uses the machines of the application's last deployment from
this computer. After `proa login`, the list comes from the update server, and covers the fleet.
`proactl apps` does the same on a machine.

examples:
  proa apps
  proa apps --on web-1 --on web-2
  proa apps logs shop web --follow
  proa apps logs shop --since 03:00 --until 04:00
  proa apps restart shop web               on one machine after another
  proa apps run shop cleanup               run a scheduled job now
  proa apps schedule shop --on web-2       move the scheduled jobs to this machine
  proa apps exec shop db psql -U postgres  run a command on the first machine
  proa apps history shop
  proa apps rollback shop                  return to the previous revision; data stays as it is
  proa apps rollback shop --with-data      also return to the data from before the deployment
  proa apps cancel shop                    end a deployment or a job that hangs
  proa apps backup shop                    make a backup now, and list the backups
  proa apps drill shop                     restore the newest backup into a copy, and check it
  proa apps restore shop --on web-3        bring it back with its data, also to an empty machine
  proa apps move shop web-2                move it with its data, while requests wait
  proa apps remove shop                    stop it; its volumes stay
"""

EXITS = {
    0: "success; for exec, the status is that of the command; for cancel, also if nothing ran",
    ErrorKind.FAILED: "it has failed; the message says why",
    app_output.UNDONE: "the job has failed, or the earlier revision, whose rollback is undone",
    ErrorKind.WOULD_LOSE_DATA: "it would replace data, and was not confirmed",
    ErrorKind.WRONG_STATE: "another change of the application came first",
    ErrorKind.UNREACHABLE: "a machine cannot be reached",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    _add_shared(parser, inherited=False)
    actions = app_actions.add(parser, move=app_move.SUMMARY)
    app_move.arguments(actions.pop("move"))
    for action in actions.values():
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
    if args.action == "move":
        return app_move.run(args)
    app = check_name(args.app) if "app" in args else ""
    request = machine_options.request(args, args.on)
    if (
        not app
        and request.is_empty
        and (known := inventory.reported_apps(progress.warn)) is not None
    ):
        return _show_list(args, list(map(_row, known)), 0)
    addresses = inventory.choose(request, app, progress.warn)
    return _ACTIONS[args.action or "list"](args, addresses)


def _row(instance: AppInstance) -> dict[str, Any]:
    """Return what the update server knows about an application, as a machine would list it."""
    shown = (w for w in instance.warnings if not instance.jobs or w.kind != WarningKind.JOB_FAILED)
    problems = [instance.problem, *(warning.text for warning in shown)]
    drill = instance.drill.describe(time.time()) if instance.drill else ""
    shares = (share.describe(instance.name) for share in instance.shares)
    facts = [", ".join(instance.urls), *shares, drill]
    detail = "; ".join(filter(None, problems)) or "; ".join(filter(None, facts))
    detail = "; ".join(filter(None, (detail, instance.jobs)))
    return asdict(instance) | {"machine": printable(instance.machine), "detail": printable(detail)}


def _list(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    return _show_list(args, *queries.rows(addresses, ["list"], progress.warn))


def _show_list(args: argparse.Namespace, rows: list[dict[str, Any]], status: int) -> int:
    rows.sort(key=lambda row: row["name"])
    if args.json:
        options.show_json(rows)
    elif rows:
        unknown = reachability.not_in_dns({name for row in rows for name in _domains(row)})
        cells = [_list_cells(row, unknown) for row in rows]
        print(options.table(("APP", "MACHINE", "REVISION", "HEALTH", ""), cells))
    elif not status:
        print("There are no applications. `proa deploy compose.yaml` adds one.")
    return status


def _domains(row: Mapping[str, Any]) -> list[str]:
    return list(dict.fromkeys(url.partition("://")[2].partition("/")[0] for url in row["urls"]))


def _list_cells(row: Mapping[str, Any], not_in_dns: Collection[str]) -> Sequence[str]:
    remarks = [row["detail"]]
    for name in map(printable, _domains(row)):
        # A machine's own list has this remark already.
        is_said = f"{name} (no certificate yet)" in row["detail"]
        if name in not_in_dns:
            remarks.append(f"{name} has no DNS record")
        elif name in row.get("without_certificate", ()) and not is_said:
            remarks.append(f"{name} has no certificate yet")
    detail = "; ".join(filter(None, remarks))
    return row["name"], row["machine"], str(row["revision"] or "-"), row["health"], detail


def _history(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    rows, status = queries.rows(addresses, ["history", args.app], progress.warn)
    if args.json:
        options.show_json(rows)
    elif rows:
        headings = ("MACHINE", "REVISION", "TIME", "BY", "VERDICT", "")
        print(options.table(headings, [cells for row in rows for cells in _history_cells(row)]))
    return status


def _history_cells(row: Mapping[str, Any]) -> Iterator[Sequence[str]]:
    for incident in row.get("incidents", ()):
        when = _local_time(incident["time"])
        yield row["machine"], "", when, "", incident["kind"], incident["text"]
    changes = [*row["changes"], "has a snapshot"] if row.get("snapshot") else row["changes"]
    yield (
        row["machine"],
        f"{row['revision']}{' (runs)' if row['current'] else ''}",
        _local_time(row["deployed"]),
        row["user"],
        row["verdict"],
        row["reason"] or "; ".join(changes),
    )


def _local_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def _logs(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    def show(machine: str, line: str) -> None:
        sys.stdout.write(f"{machine}  {line}\n" if len(addresses) > 1 else f"{line}\n")
        sys.stdout.flush()

    words = ["logs", *[f"--lines={args.lines}"] * (args.lines is not None)]
    words += [*["--follow"] * args.follow, "--", args.app, *args.services]
    required = [f"--{key}={getattr(args, key)}" for key in ("since", "until") if getattr(args, key)]
    required += ["--timestamps"] * args.timestamps
    optional = ["--timestamps"] * sys.stdout.isatty()
    return queries.follow(addresses, words, show, required=required, optional=optional)


def _restart(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    task = Task(
        action=Action.RESTART, name=args.app, services=tuple(args.services), confirmed=args.force
    )
    with connected(addresses) as machines:
        return printer.finish(rolling.restart(machines, task, printer))


def _run_job(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    return printer.finish([schedules.run_now(addresses, args.app, args.services[0], printer)])


def _schedule(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    if args.off:
        return printer.finish(schedules.turn_off(addresses, args.app, printer))
    others = inventory.holders(args.app, addresses)
    return printer.finish([schedules.move(addresses, others, args.app, printer)])


def _exec(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    words = ["exec", args.app, args.service, *args.words]
    has_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    return queries.interact(addresses[0], words, has_terminal=has_terminal)


def _rollback(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    names = [address.name for address in addresses]
    relaying = maps.around(directory.find(), args.app, names, printer.note)
    with connected(addresses) as machines, relaying:
        if args.with_data:
            asks = not args.yes
            results = rolling.rollback_with_data(machines, args.app, args.to, printer, asks=asks)
        else:
            results = rolling.rollback(machines, args.app, args.to, printer)
    if tasks.are_good(results) and not (args.json or args.with_data):
        print("The data in its volumes was not rolled back.")
    return printer.finish(results)


def _cancel(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    with connected(addresses) as machines:
        return printer.finish(tasks.cancel(machines, args.app, printer))


def _remove(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    return printer.finish(applications.remove(args.app, addresses, printer))


_ACTIONS: Mapping[str, Callable[[argparse.Namespace, Sequence[Address]], int]] = {
    "list": _list,
    "logs": _logs,
    "exec": _exec,
    "restart": _restart,
    "run": _run_job,
    "schedule": _schedule,
    "history": _history,
    "rollback": _rollback,
    "cancel": _cancel,
    "backup": app_backups.backup,
    "drill": app_backups.drill,
    "restore": app_backups.restore,
    "remove": _remove,
}
