"""``proactl apps``: show and change the applications that ``proa deploy`` has brought here."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, NoReturn

from proa.machine.commands import app_backups
from proa.machine.commands.progress import log
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire import app_actions

if TYPE_CHECKING:
    from proa.machine.apps.store import App
    from proa.wire.apps import Outcome, Task

EPILOG = """\
examples:
  proactl apps
  proactl apps logs shop web --follow
  proactl apps logs shop --since 03:00 --until 04:00
  sudo proactl apps restart shop web
  sudo proactl apps run shop cleanup   run a scheduled job now
  sudo proactl apps schedule shop      run its scheduled jobs here; use --off on the other machines
  sudo proactl apps exec shop db psql -U postgres
  proactl apps history shop
  sudo proactl apps rollback shop      return to the previous revision; data stays as it is
  sudo proactl apps rollback shop --with-data
  sudo proactl apps cancel shop        end a deployment or a job that hangs
  sudo proactl apps backup shop        make a backup now, and list the backups
  sudo proactl apps drill shop         restore the newest backup into a copy, and check it
  sudo proactl apps restore shop --snapshot 4f1c09be
  sudo proactl apps remove shop        stop it; its volumes stay

With --from, set RESTIC_PASSWORD and the other variables that restic needs.
`cancel` exits with 0 once no change of the application runs, and with 1 if it must not interrupt
the change.
"""

_LINES = 100


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``apps`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "apps",
        help="show the applications, and roll back or remove them",
        description="Show and change the applications of this machine.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    for name, action in app_actions.add(parser).items():
        if name not in app_actions.WITHOUT_JSON:
            action.add_argument(
                "--json", action="store_true", default=argparse.SUPPRESS, help="print JSON"
            )


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl apps ACTION``."""
    from proa.wire.apps import Action, Task

    if options.action in (None, "list"):
        return _list(system, options)
    if options.action in ("backup", "restore", "drill"):
        return app_backups.show(app_backups.run(options, _in_unit), options, _print_table)
    if options.action == "cancel":  # a first deployment may have no revision yet
        return _cancel(options)
    app = _existing(system, options.app)
    match options.action:
        case "history":
            return _history(app, options)
        case "logs":
            return _logs(app, options)
        case "restart" | "run" | "schedule":
            return _operate(app, options)
        case "exec":
            _check_services(app, [options.service])
            _keep_data(app)
            words = options.words[1:] if options.words[:1] == ["--"] else options.words
            flags = [] if sys.stdin.isatty() else ["--no-TTY"]
            _become_compose(app, "exec", *flags, options.service, *(words or ["sh"]))
    task = Task(action=Action(options.action), name=app.name, revision=getattr(options, "to", 0))
    if getattr(options, "with_data", False):
        task = replace(task, action=Action.ROLLBACK_WITH_DATA)
    return _perform(task, options)


def _logs(app: App, options: argparse.Namespace) -> int:
    from proa.machine.apps import kept_logs

    current = app.current()
    running = current.services if current else {}
    gone = {file.service for file in kept_logs.find(app)} - running.keys()
    if not gone or not gone.issuperset(options.services):
        _check_services(app, [name for name in options.services if name not in gone])
    has_times = options.timestamps or options.since or options.until or sys.stdout.isatty()
    # Scripts get what they got from 0.3.0, unless that could not have been their application.
    if current and not (has_times or current.settings.schedule or gone & set(options.services)):
        lines = _LINES if options.lines is None else options.lines
        flags = [f"--tail={lines}", *["--follow"] * options.follow]
        _become_compose(app, "logs", *flags, *options.services)
    _print_logs(app, options)
    return 0


def _print_logs(app: App, options: argparse.Namespace) -> None:
    import math
    import select
    import signal

    from proa.machine.apps import logs

    def show(line: logs.Line) -> None:
        sys.stdout.write(f"{logs.render(app, line)}\n")
        if options.follow:
            sys.stdout.flush()

    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # `head` may close the pipe
    now = app.system.now()
    lines = _LINES if options.lines is None and not options.since else options.lines
    selection = logs.Selection(
        services=options.services,
        since=app_actions.moment(options.since, now) if options.since else 0,
        until=app_actions.moment(options.until, now) if options.until else math.inf,
        lines=None if lines is None or lines < 0 else lines,
    )
    for line in logs.read(app, selection):
        if not options.follow or line.time <= now:
            show(line)
    if options.follow:
        closed = select.poll()
        closed.register(sys.stdout, 0)  # errors and hangups are always reported
        later = replace(selection, since=max(selection.since, now))
        logs.follow(app, later, show, lambda: not closed.poll(0))


def _operate(app: App, options: argparse.Namespace) -> int:
    from proa.wire import apps
    from proa.wire.text import printable

    services = tuple(getattr(options, "services", ()))
    task = apps.Task(action=apps.Action(options.action), name=app.name, services=services)
    task = replace(task, confirmed=getattr(options, "force", False))
    if task.action is apps.Action.SCHEDULE:
        machine = "" if options.off else os.uname().nodename
        task = replace(task, assignment=apps.Assignment(is_here=not options.off, machine=machine))
    outcome = _in_unit(task)
    lines = (apps.operation_summary(task.action, outcome), *outcome.output, outcome.hint)
    if options.json:
        shown = ("name", "revision", "verdict", "reason", "changes", "output")
        print(json.dumps({name: getattr(outcome, name) for name in shown}, indent=1))
    else:
        (print if outcome.is_good else log)("\n  ".join(map(printable, filter(None, lines))))
    return 0 if outcome.is_good else 1


def _keep_data(app: App) -> None:
    """Keep a deployment on trial from taking back what a command writes."""
    from proa.machine.apps.data import snapshots

    with app.locked("return"):
        if app.state().is_replacing_data:
            raise MachineError(Code.UNEXPECTED, f"the data of {app.name} is being replaced")
        app.system.files.remove(app.directory / snapshots.PENDING_RESTORE)


def _existing(system: System, name: str) -> App:
    from proa.machine.apps import store

    by_name = {app.name: app for app in store.all_apps(system) if app.revisions()}
    if name not in by_name:
        hint = f"its applications are {', '.join(by_name)}" if by_name else None
        raise MachineError(Code.UNEXPECTED, f"this machine has no application {name!r}", hint)
    return by_name[name]


def _check_services(app: App, names: Sequence[str]) -> None:
    current = app.current()
    if current is None:
        hint = f"`proactl apps history {app.name}` shows why"
        raise MachineError(Code.UNEXPECTED, f"{app.name} does not run", hint)
    for name in names:
        if name not in current.services:
            hint = f"its services are {', '.join(current.services)}"
            raise MachineError(Code.USAGE, f"{app.name} has no service {name!r}", hint)


def _become_compose(app: App, *arguments: str) -> NoReturn:
    from proa.machine.apps.compose import PROGRAM

    os.chdir(app.directory / "revisions")  # Compose must find no file of another project
    os.execv(PROGRAM, [PROGRAM, "--ansi=never", "--project-name", app.name, *arguments])  # noqa: S606


def _list(system: System, options: argparse.Namespace) -> int:
    from proa.machine.apps import status

    views = status.gather(system)
    if options.json:
        print(json.dumps([asdict(view) for view in views], indent=1))
    elif not views:
        print("There are no applications.")
    else:
        rows = [(view.name, str(view.revision or "-"), view.health, view.detail) for view in views]
        _print_table([("APP", "REVISION", "HEALTH", ""), *rows])
    return 0


def _history(app: App, options: argparse.Namespace) -> int:
    from proa.machine.apps import status

    views = status.history(app)
    if options.json:
        print(json.dumps([asdict(view) for view in views], indent=1))
        return 0
    rows = [("REVISION", "TIME", "BY", "VERDICT", "")]
    for view in views:
        rows += [("", _local_time(i.time), "", i.kind, i.text) for i in view.incidents]
        number = f"{view.revision}{' (runs)' if view.current else ''}"
        detail = view.reason or "; ".join(view.changes)
        rows.append((number, _local_time(view.deployed), view.user, view.verdict, detail))
    _print_table(rows)
    return 0


def _local_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def _print_table(rows: Sequence[Sequence[str]]) -> None:
    from proa.wire.text import printable

    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        print(printable("  ".join(cells).rstrip()))


def _in_unit(task: Task) -> Outcome:
    """Let a unit do a task, so that Ctrl-C does not leave it half done."""
    from proa.machine.apps import submission

    return submission.perform(replace(task, user=os.environ.get("SUDO_USER", "root")), log)


def _cancel(options: argparse.Namespace) -> int:
    from proa.wire import apps
    from proa.wire.text import printable

    outcome = _in_unit(apps.Task(action=apps.Action.CANCEL, name=apps.check_name(options.app)))
    lines = filter(None, (apps.cancel_summary(outcome), outcome.hint))
    if options.json:
        shown = ("name", "revision", "verdict", "reason", "changes")
        print(json.dumps({name: getattr(outcome, name) for name in shown}, indent=1))
    else:
        (print if outcome.is_good else log)("\n  ".join(map(printable, lines)))
    return 0 if outcome.is_good else 1


def _perform(task: Task, options: argparse.Namespace) -> int:
    from proa.wire import apps
    from proa.wire.text import printable

    outcome = _in_unit(task)
    if outcome.question:
        app_backups.confirm(outcome, options, "Roll back?", "to roll back, add --yes")
        outcome = _in_unit(replace(task, snapshot=outcome.snapshots[0].id, confirmed=True))
    if options.json:
        shown = (
            "name",
            "revision",
            "previous",
            "verdict",
            "reason",
            "problem",
            "changes",
            "output",
            "snapshot",
            "has_data_returned",
        )
        print(json.dumps({name: getattr(outcome, name) for name in shown}, indent=1))
    elif outcome.is_good and task.action is apps.Action.REMOVE:
        print(f"{task.name} is removed", *outcome.changes, sep="\n  ")
    elif outcome.is_good:
        print(printable(apps.rollback_summary(outcome)))
        if outcome.has_snapshot:
            command = f"proactl apps rollback {task.name} --with-data --to {outcome.revision}"
            print(f"to get its earlier data back: sudo {command}")
        elif outcome.snapshot:
            command = f"proactl apps restore {task.name} --snapshot {outcome.snapshot}"
            print(f"to get its earlier data back: sudo {command}")
    else:
        lines = (apps.summary(outcome), *outcome.output, outcome.hint)
        log("\n  ".join(map(printable, filter(None, lines))))
    return 0 if outcome.is_good and not outcome.problem else 1
