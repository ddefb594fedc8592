"""Read the examples in docs/reference/cloud-config-examples.md."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/reference/cloud-config-examples.md"

_BLOCK = re.compile(r"^```(\w+)(?: ([a-z-]+))?\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_HEADING = re.compile(r"^## (\d+)\. (.*)$", re.MULTILINE)
_MAKES = re.compile(r"^\*\*Changes:\*\* (.*)\.$", re.MULTILINE)


@dataclass(frozen=True)
class Example:
    """An example of the guide.

    It has the files on its ``cidata`` disk, the changes that the page lists, and commands with
    their output (``console``).
    """

    number: int
    title: str
    files: dict[str, str]
    changes: tuple[str, ...]
    commands: tuple[tuple[str, str], ...]


def examples() -> tuple[Example, ...]:
    text = PAGE.read_text()
    pieces = _HEADING.split(text)
    common_files = {name: body for _, name, body in _BLOCK.findall(pieces[0]) if name}
    return tuple(
        _example(int(number), title, body, common_files)
        for number, title, body in zip(pieces[1::3], pieces[2::3], pieces[3::3], strict=True)
    )


def _example(number: int, title: str, body: str, common_files: dict[str, str]) -> Example:
    blocks = _BLOCK.findall(body)
    files = {name: content for _, name, content in blocks if name}
    listed_changes = _MAKES.search(body)
    consoles = "".join(content for language, _, content in blocks if language == "console")
    return Example(
        number,
        title,
        {**common_files, **files},
        tuple(re.findall(r"`([^`]+)`", listed_changes[1])) if listed_changes else (),
        tuple(_commands(consoles)),
    )


def _commands(text: str) -> list[tuple[str, str]]:
    commands: list[tuple[str, str]] = []
    for chunk in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
        command, _, output = chunk.partition("\n")
        commands.append((command, output.rstrip("\n")))
    return commands
