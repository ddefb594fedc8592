"""What ``proa deploy`` and ``proa apps`` do and print about backups."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from proa import paths
from proa.cli.common import app_output, machine_options, options, progress
from proa.wire import app_backups
from proa.wire.apps import Action, Outcome, Task
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

if TYPE_CHECKING:
    from proa.deploy.backups import Vault
    from proa.deploy.rolling import Result
    from proa.ssh.machines import Address, Machine


def before_deployment(
    machines: Sequence[Machine],
    app: str,
    given: object,
    args: argparse.Namespace,
    printer: app_output.Printer,
) -> list[Result]:
    """Open the repository that the option or the file has ``given``. Return the failure, if any."""
    from proa.deploy import backups

    vault = _vault(app)
    task = backups.task_for(Action.OPEN_BACKUPS, vault, given) if given else None
    if task is None or not task.repository:
        return []
    task = replace(task, confirmed=bool(args.backup), skip_backup=args.skip_backup)
    return _open(
        machines, backups.inspect(machines, app, printer.note), task, printer, may_fail=True
    )


def _vault(app: str) -> Vault:
    from proa.deploy.backups import Vault

    return Vault(paths.data_dir(), app)


def _open(
    machines: Sequence[Machine],
    answers: Sequence[Outcome],
    task: Task,
    printer: app_output.Printer,
    *,
    may_fail: bool = False,
) -> list[Result]:
    from proa.deploy import backups

    vault = _vault(task.name)
    opened = backups.open_repository(machines, answers, task, vault, printer, may_fail=may_fail)
    if not isinstance(opened, backups.Opened):
        return [opened]
    if opened.new_password:
        printer.show(
            f"The password of the backups of {task.name} is: {opened.new_password}",
            f"It is saved in {vault.password_file}.",
            "Keep a copy elsewhere: without it, nobody can restore them.",
        )
    elif opened.is_newly_kept:  # not shown again, because this may be the log of a CI job
        printer.show(f"The password of the backups is saved in {vault.password_file}.")
    return []


def backup(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    """Run ``proa apps backup``."""
    from proa.deploy import backups, rolling
    from proa.ssh import machines

    if args.repository and not args.list:
        hint = "`proa deploy --backup REPOSITORY` changes where backups go"
        raise UserError("--from needs --list", hint=hint, kind=ErrorKind.USAGE)
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    results: list[Result] = []
    listed: list[Result] = []
    with machines.connected(addresses) as connected:
        answers = backups.inspect(connected, args.app, printer.note)
        pairs = list(zip(connected, answers, strict=True))
        for machine, answer in () if args.list else pairs:
            failed = []
            if answer.repository:
                task = backups.task_for(Action.OPEN_BACKUPS, _vault(args.app), answer.repository)
                failed = _open([machine], [answer], task, printer)
            task = Task(action=Action.BACKUP, name=args.app)
            results += failed or [rolling.perform(machine, task, printer)]
        for machine, answer in pairs if app_output.exit_status(results) == 0 else ():
            task = _task(Action.LIST_BACKUPS, args, answer)
            listed.append(rolling.perform(machine, task, printer))
    found = {snapshot for result in listed for snapshot in result.outcome.snapshots}
    snapshots = sorted(found, key=lambda snapshot: snapshot.time, reverse=True)
    status = app_output.exit_status([*results, *listed])
    if args.json:
        document = printer.as_document([*results, *listed])
        options.show_json({**document, "snapshots": list(map(asdict, snapshots))})
    elif snapshots:
        rows = (list(map(printable, snapshot.cells())) for snapshot in snapshots)
        print(options.table(app_backups.HEADINGS, rows))
    elif status == 0:
        print(f"There are no backups of {args.app} yet.")
    return status


def drill(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    """Run ``proa apps drill``."""
    from proa.deploy import rolling
    from proa.ssh import machines

    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    task = Task(action=Action.DRILL, name=args.app)
    with machines.connected(addresses) as connected:
        results = [rolling.perform(machine, task, printer) for machine in connected]
    if args.json:
        options.show_json(printer.as_document(results))
    return app_output.exit_status(results)


def _task(action: Action, args: argparse.Namespace, answer: Outcome) -> Task:
    """Return a task for the named repository, or the machine's, or the last one used here."""
    from proa.deploy import backups

    vault = _vault(args.app)
    repository = args.repository or answer.repository or vault.last_repository()
    return backups.task_for(action, vault, repository)


def restore(args: argparse.Namespace, addresses: Sequence[Address]) -> int:
    """Run ``proa apps restore``."""
    from proa.deploy import backups, rolling
    from proa.ssh import machines

    if len(addresses) != 1:
        hint = f"name one, such as --on {addresses[0].name}"
        raise UserError("each machine is restored by itself", hint=hint, kind=ErrorKind.USAGE)
    printer = app_output.Printer([addresses[0].name], as_json=args.json)
    with machines.connected(addresses) as connected:
        (answer,) = backups.inspect(connected, args.app, printer.note)
        task = _task(Action.RESTORE, args, answer)
        task = replace(task, snapshot=args.snapshot, confirmed=args.yes)
        result = rolling.perform(connected[0], task, printer)
        if result.outcome.question:
            snapshot = result.outcome.snapshots[0].id
            progress.warn(printable(f"{result.machine}: {result.outcome.question}"))
            confirm(args, "Restore it?", f"to restore it, add --snapshot {snapshot} --yes")
            task = replace(task, snapshot=snapshot, confirmed=True)
            result = rolling.perform(connected[0], task, printer)
    outcome = result.outcome
    serving: list[str] = []
    if outcome.repository:
        credentials = app_backups.in_keys(outcome.keys)[outcome.repository]
        _vault(args.app).keep(outcome.repository, credentials)
        if name := app_backups.temporary_login(credentials):
            printer.note(f"the login in {name} expires; deploy with --backup and a permanent key")
        if not answer.previous:
            serving = _remember_restored(args, addresses[0], printer)
    if args.json:
        snapshots = list(map(asdict, outcome.snapshots))
        options.show_json({**printer.as_document([result]), "snapshots": snapshots})
    elif outcome.is_good and outcome.urls and not answer.previous and not serving:
        print(f"It serves {', '.join(outcome.urls)}. Let DNS point to {result.machine}.")
    return app_output.exit_status([result])


def _remember_restored(
    args: argparse.Namespace, restored: Address, printer: app_output.Printer
) -> list[str]:
    """Let deployments go to a restored machine, unless others still run it. Return these."""
    from proa.deploy import backups
    from proa.ssh import machines

    serving = []
    earlier = [a for a in machine_options.last(args, args.app) if not a.is_same_machine(restored)]
    for address in earlier:
        with contextlib.suppress(UserError), machines.connected([address]) as connected:
            if backups.inspect(connected, args.app, printer.note)[0].previous:
                serving.append(address.name)
    machine_options.remember(args.app, [restored], is_copy=bool(serving))
    if serving:
        printer.note(
            f"{args.app} still runs on {', '.join(serving)}, and deployments still go there;"
            f" to change that, deploy to {restored.name} by name"
        )
        return serving
    if earlier:
        printer.note(f"deployments of {args.app} now go to {restored.name}")
    if paths.fleet_file():
        from proa.cli.common import fleet_deploy

        fleet_deploy.after_restore(args.app, [restored])
    return []


def confirm(args: argparse.Namespace, prompt: str, hint: str) -> None:
    """Raise :class:`UserError` unless the owner agrees on a terminal."""
    if not args.json and sys.stdin.isatty():
        print(f"{prompt} [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    raise UserError("nothing was changed", hint=hint, kind=ErrorKind.WOULD_LOSE_DATA)
