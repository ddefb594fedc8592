"""Read TOML files as people save them, and explain their mistakes."""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Any

from proa.wire.text import decode, plain


def text_of(content: bytes) -> str:
    """Return the text of a file in any common encoding, with the line ends of Unix."""
    return re.sub(r"\r\n?", "\n", decode(content))


def parse(text: str) -> dict[str, Any]:
    """Return the tables in a text, or raise :class:`ValueError` with the cause."""
    if "\0" in text:
        raise ValueError("it is not a text file")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        message = str(error)
    if at := re.search(r"\(at line (\d+),", message):
        line = text.split("\n")[int(at[1]) - 1]
        # Such characters cannot simply be replaced, because the content of a file may need them.
        if odd := odd_character(line):
            message += f": {odd}"
        elif line.lstrip().startswith("```"):
            message += ": remove the ``` of Markdown"
    raise ValueError(message)


def odd_character(line: str) -> str:
    """Describe a character of web pages and word processors in a line. Return "" if it has none."""
    odd = next((character for character in line if plain(character) != character), "")
    return odd and f"the line has a {unicodedata.name(odd).lower()}; type it again in ASCII"


def line_of(text: str, table: str, key: str) -> int:
    """Return the line of ``key`` in ``[table]``, or the line of the table if there is no key."""
    current = ""
    table_line = 1
    for number, line in enumerate(text.splitlines(), 1):
        if header := re.match(r"\s*\[\[?\s*([A-Za-z0-9_.-]+)\s*\]\]?", line):
            current = header.group(1)
            table_line = number if current == table else table_line
        elif current == table and re.match(rf"\s*[\"']?{re.escape(key)}[\"']?\s*=", line):
            return number
    return table_line


def unknown(kind: str, name: str, valid_keys: Sequence[str]) -> str:
    """Say that there is no key or table with this name, and which one was probably meant."""
    close = get_close_matches(name.lower(), valid_keys, 1)
    suggestion = (
        f"; did you mean {close[0]!r}?" if close else f"; known are {', '.join(valid_keys)}"
    )
    return f"no such {kind}{suggestion}"
