"""``proactl apps backup``, ``drill`` and ``restore``."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

from proa.machine.commands.progress import log
from proa.machine.system.errors import Code, MachineError

if TYPE_CHECKING:
    from proa.wire.apps import Outcome, Task


def run(options: argparse.Namespace, perform: Callable[[Task], Outcome]) -> Outcome:
    """Do the tasks of a command, and return the last outcome."""
    from proa.wire import app_backups
    from proa.wire.apps import Action, Task, check_name

    if options.action == "drill":
        return perform(Task(action=Action.DRILL, name=check_name(options.app)))
    try:
        repository, login = app_backups.split(options.repository)
    except ValueError as error:
        raise MachineError(Code.USAGE, f"--from: {error}") from None
    task = Task(
        action=Action.LIST_BACKUPS,
        name=check_name(options.app),
        repository=repository,
        credentials={**app_backups.from_environment(repository, os.environ, _read), **login},
    )
    if options.action == "restore":
        task = replace(
            task, action=Action.RESTORE, snapshot=options.snapshot, confirmed=options.yes
        )
        return _restore(task, options, perform)
    if not options.list:
        if repository:
            raise MachineError(Code.USAGE, "--from needs --list")
        made = perform(replace(task, action=Action.BACKUP))
        return replace(perform(task), snapshot=made.snapshot) if made.is_good else made
    return perform(task)


def _restore(
    task: Task, options: argparse.Namespace, perform: Callable[[Task], Outcome]
) -> Outcome:
    outcome = perform(task)
    if not outcome.question:
        return outcome
    snapshot = outcome.snapshots[0].id
    confirm(outcome, options, "Restore it?", f"to restore it, add --snapshot {snapshot} --yes")
    return perform(replace(task, snapshot=snapshot, confirmed=True))


def confirm(outcome: Outcome, options: argparse.Namespace, prompt: str, hint: str) -> None:
    """Without ``--yes``, ask a question. Raise :class:`MachineError` unless the owner agrees."""
    from proa.wire.text import printable

    if options.yes:
        return
    log(printable(outcome.question))
    if not options.json and sys.stdin.isatty():
        print(f"{prompt} [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    raise MachineError(Code.USAGE, "nothing was changed", hint)


def _read(file: str) -> str:
    return Path(file).read_text()


def show(
    outcome: Outcome,
    options: argparse.Namespace,
    print_table: Callable[[list[tuple[str, ...]]], None],
) -> int:
    """Print the result of :func:`run`, and return the exit status."""
    from proa.wire import app_backups, apps
    from proa.wire.text import printable

    has_list = options.action == "backup"
    sentence = apps.backup_summary(apps.Action(options.action), outcome)
    if options.json:
        shown = ("name", "revision", "verdict", "reason", "output", "snapshot", "snapshots")
        print(json.dumps({name: asdict(outcome)[name] for name in shown}, indent=1))
    elif not outcome.is_good:
        lines = (sentence, *outcome.output, *outcome.hint.splitlines())
        log("\n  ".join(map(printable, lines)))
    elif not has_list or outcome.snapshot:
        print(printable(sentence))
    if outcome.is_good and has_list and not options.json:
        rows = [snapshot.cells() for snapshot in reversed(outcome.snapshots)]
        print_table([app_backups.HEADINGS, *rows])
    return 0 if outcome.is_good else 1
