"""Find, merge and parse the documents that a machine is given.

This module describes their problems. Every boot needs that, but most need no parser.
"""

from __future__ import annotations

from typing import Literal

from proa.wire.record import dataclass

MAX_BYTES = 2 * 1024 * 1024
"""Largest document, unpacked. Clouds allow 16 to 64 KiB; a config drive has no limit of its own."""

Level = Literal["error", "warning"]

ODD_SPACES = "\u00a0\u2002\u2003\u2007\u2009\u202f\u3000"
INVISIBLE = "\u00ad\u200b\u200e\u2060\ufeff"
"""Characters in text that was copied from a web page, a chat or a PDF."""


@dataclass(frozen=True)
class Problem:
    """One thing wrong with a document. Lines and columns count from 1; 0 means the whole.

    ``suggestion`` is the key that was probably meant, where a key is not known.
    """

    level: Level
    message: str
    line: int = 0
    column: int = 0
    key: str = ""
    suggestion: str = ""

    def __str__(self) -> str:
        place = f"line {self.line}: " if self.line else ""
        return f"{place}{self.level}: {self.message}"


class Refused(Exception):
    """The document cannot be read at all."""

    def __init__(self, message: str, line: int = 0, column: int = 0) -> None:
        super().__init__(message)
        self.problem = Problem("error", message, line, column)


def printable(text: str, limit: int = 60) -> str:
    """Return a text for a console or log: without control characters, and not too long."""
    result = "".join(c if c.isprintable() else _stand_in(c) for c in text[: limit + 1])
    return result if len(result) <= limit else result[: limit - 1] + "…"


def _stand_in(character: str) -> str:
    return f"<U+{ord(character):04X}>" if character in ODD_SPACES + INVISIBLE else "\ufffd"
