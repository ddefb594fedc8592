"""The actions of ``proa apps`` about backups."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import asdict

from proa.cli.common import app_output, machine_options, options
from proa.deploy import backups, tasks
from proa.fleet import applications
from proa.ssh.address import Address
from proa.ssh.machines import connected
from proa.wire.app_backups import HEADINGS
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable


def backup(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    """Run ``proa apps backup``."""
    if args.repository and not args.list:
        hint = "`proa deploy --backup REPOSITORY` changes where backups go"
        raise UserError("--from needs --list", hint=hint, kind=ErrorKind.USAGE)
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    listed = []
    with connected(addresses) as machines:
        results = [] if args.list else backups.back_up(machines, args.app, printer)
        if tasks.are_good(results):
            listed = backups.list_backups(machines, args.app, args.repository or "", printer)
    distinct = {snapshot for result in listed for snapshot in result.outcome.snapshots}
    snapshots = sorted(distinct, key=lambda snapshot: snapshot.time, reverse=True)
    status = printer.finish([*results, *listed], snapshots=list(map(asdict, snapshots)))
    if snapshots and not args.json:
        rows = (list(map(printable, snapshot.cells())) for snapshot in snapshots)
        print(options.table(HEADINGS, rows))
    elif status == 0 and not args.json:
        print(f"There are no backups of {args.app} yet.")
    return status


def drill(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    """Run ``proa apps drill``."""
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    with connected(addresses) as machines:
        return printer.finish(backups.drill(machines, args.app, printer))


def restore(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    """Run ``proa apps restore``."""
    if len(addresses) != 1:
        hint = f"name one, such as --on {addresses[0].name}"
        raise UserError("each machine is restored by itself", hint=hint, kind=ErrorKind.USAGE)
    printer = app_output.Printer([addresses[0].name], as_json=args.json)
    request = backups.RestoreOptions(args.repository or "", args.snapshot, is_confirmed=args.yes)
    ssh = machine_options.ssh_options(args)
    result, has_moved = applications.restore(args.app, addresses[0], request, ssh, printer)
    outcome = result.outcome
    if outcome.is_good and outcome.urls and has_moved and not args.json:
        print(f"It serves {', '.join(outcome.urls)}. Let DNS point to {result.machine}.")
    return printer.finish([result], snapshots=list(map(asdict, outcome.snapshots)))
