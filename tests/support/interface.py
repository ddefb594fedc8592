"""Print the commands, flags and routes of the package ``proa`` in PYTHONPATH, one on each line.

This also runs with the code of released commits.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import re
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import proa
from proa.cli import main


def parser_of(module, arguments) -> argparse.ArgumentParser:
    """Return the parser of a program, which is stopped before it does anything."""
    stop = mock.patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True)
    with stop as parse, contextlib.suppress(SystemExit):
        parse.side_effect = SystemExit
        module.main(arguments)
    return parse.call_args.args[0]


def usages(command: str, parser: argparse.ArgumentParser) -> Iterator[str]:
    yield command
    position = 0
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, child in action.choices.items():
                yield from usages(f"{command} {name}", child)
        elif not isinstance(action, argparse._HelpAction):
            position += not action.option_strings
            for flag in action.option_strings or [f"ARGUMENT-{position}"]:
                takes_value = action.option_strings and action.nargs != 0
                yield f"{command} {flag}{' VALUE' if takes_value else ''}"
                yield from (f"{command} {flag} {choice}" for choice in action.choices or ())


def lines() -> Iterator[str]:
    for name in main.COMMANDS:
        yield from usages("proa", parser_of(main, [name]))
    (rootfs,) = Path(proa.__file__).parent.glob("factory/**/rootfs.py")
    for program, name in re.findall(r'"usr/bin/(\S+)": "(proa\S+)"', rootfs.read_text()):
        module = importlib.import_module(name)
        if program == "coreos-cloudinit":  # it parses flags like Go
            yield from (f"{program} -{flag}" for flag in module._FLAGS)
        else:
            yield from usages(program, parser_of(module, []))
        if program == "locksmithctl":
            yield from (f"{program} {command}" for command in module._COMMANDS)

    is_old = (Path(proa.__file__).parent / "server" / "app.py").exists()
    app = importlib.import_module("proa.server.app" if is_old else "proa.server.web.app")
    for route in app.create(mock.MagicMock()).routes:
        path = re.sub("{.*?}", "*", route.path)
        yield from (f"{method} {path}" for method in getattr(route, "methods", ()))


if __name__ == "__main__":
    print(*sorted(set(lines())), sep="\n")
