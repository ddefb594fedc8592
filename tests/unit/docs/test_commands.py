"""`proa` and `proactl` accept the commands that the documentation shows."""

import re
import shlex
from pathlib import Path

import pytest

from proa.cli import main
from proa.machine.commands import proactl

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]

_BLOCK = re.compile(r"(?ms)^```.*?^```$")
_IN_BLOCK = re.compile(r"(?m)^(?:\S*\$ | *)(?:sudo )?(?:\./)?(proa(?:ctl)? [^|>&\n]+)")
# Commands with placeholders, such as FILE or [--json], cannot be parsed.
_IN_TEXT = re.compile(r"`(?:sudo )?(?:\./)?(proa(?:ctl)? [a-z0-9 ./:%-]+)`")


@pytest.mark.parametrize("where", ["code blocks", "text"])
def test_commands_have_valid_arguments(where, capsys):
    text = "\n".join(page.read_text() for page in PAGES)
    if where == "text":
        commands = _IN_TEXT.findall(text)
    else:
        commands = _IN_BLOCK.findall("\n".join(_BLOCK.findall(text)))
    assert len(commands) > 50
    rejected = {}
    for command in set(commands):
        program, *words = shlex.split(command.replace("$n", "1"), comments=True)
        parser = main._parser(words) if program == "proa" else proactl._parser()
        try:
            parser.parse_args(words)
        except SystemExit as stop:
            error = capsys.readouterr().err.partition("error: ")[2]
            # A sentence may name a command or an option without its arguments.
            if stop.code and not (where == "text" and re.search("required|expected", error)):
                rejected[command] = error
    assert rejected == {}
