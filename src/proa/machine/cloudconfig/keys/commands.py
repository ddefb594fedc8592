"""Commands of the owner: a string is a line for /bin/sh, and a list is a program's arguments."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.absent import shell
from proa.machine.cloudconfig.document.parse import Table, Text
from proa.machine.cloudconfig.document.reader import Value, colon_hint
from proa.machine.cloudconfig.document.table import Type
from proa.machine.cloudconfig.document.types import MAX_LINE, TEXT, accepts, list_of

Command = tuple[str, ...] | str

_OPERATORS = frozenset((">", ">>", "|", "&&", "||"))


@accepts(TEXT)
def _argument(value: Value) -> str:
    if value.null:
        value.advise(f"{value.quoted} is null in YAML, so the argument is empty; quote it")
    return value.text() or ""


ARGUMENTS = list_of(_argument)


def _command(value: Value) -> Command | None:
    if isinstance(value.node, Table):
        value.reject(f"must be a string or a list of strings{colon_hint(value.node)}")
        return None
    if isinstance(value.node, Text):
        return value.text()
    words = ARGUMENTS.read(value)
    if words and len(words) == 1 and " " in words[0]:
        hint = "separate arguments with commas, or quote a command that starts with ["
        value.advise(f"is a list with one item, which is the name of the program; {hint}")
    if words and words[0] != "eval" and (operators := _OPERATORS.intersection(words[1:-1])):
        reason = f'passes "{min(operators)}" to the program as an argument'
        value.advise(f"{reason}; for the shell, write the command as one string")
    return words


def _on_host(value: Value, command: Command) -> Command:
    """Read a command that runs in no container, so that Proa must have its programs."""
    if isinstance(command, str):
        value.problems.survey.script(value.advise, command)
        if command.startswith(("source ", "[[ ", "if [[ ")):
            value.advise('needs bash, but /bin/sh runs it; write "." for source and [ for [[')
    else:
        value.problems.survey.command(value.advise, command)
    return command


COMMAND: Type[Command] = Type(_command, *TEXT.forms, *ARGUMENTS.forms)
HOST_COMMAND: Type[Command] = COMMAND.then(_on_host)


def fits_shell(value: Value, command: Command) -> Command:
    """Check that a string can be one argument of /bin/sh."""
    if isinstance(command, str) and ("\0" in command or len(command) > 16 * MAX_LINE):
        value.reject("is not a command")
    return command


@list_of(HOST_COMMAND).then
def SCRIPT(_: Value, commands: tuple[Command, ...]) -> bytes | None:
    """Read commands as one script. As with cloud-init, a failure does not stop it."""
    lines = [
        command if isinstance(command, str) else " ".join(map(quote, command))
        for command in commands
    ]
    return "\n".join(("#!/bin/sh", *lines, "")).encode() if lines else None


@SCRIPT.then
def EARLY_SCRIPT(value: Value, script: bytes) -> bytes:
    if b"curl" in script or b"pull" in script:
        for program, *arguments in shell.commands(script.decode()):
            if program == "curl" or (program, *arguments[:1]) == ("docker", "pull"):
                value.advise(f"uses {program}, but runs before the network is up; use runcmd")
    return script


def uses_compose(script: str) -> bool:
    """Return whether a script calls docker compose, which is an extension in some releases."""
    # The words may be quoted. A name such as docker-compose.yaml does not count.
    return re.search(r"""\bdocker(-|['"]? ['"]?)compose\b(?![.-])""", script) is not None


def quote(word: str) -> str:
    """Quote a word for /bin/sh."""
    return "'" + word.replace("'", "'\\''") + "'"
