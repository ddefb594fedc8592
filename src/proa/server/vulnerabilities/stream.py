"""Read a large JSON object of objects, and keep only one inner value in memory at a time."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any

_MAX_VALUE = 1 << 20
_SPACE = re.compile(r"[ \t\r\n]*")
_INCOMPLETE = "the JSON is incomplete or damaged"


def members(chunks: Iterable[bytes]) -> Iterator[tuple[str, str, Any]]:
    """Yield the outer key, the inner key and the value. Raise ValueError for invalid JSON."""
    reader = _Reader(codecs.iterdecode(chunks, "utf-8-sig", "replace"))
    if (first := reader.peek()) != "{":
        kinds = {"": "empty", "<": "a web page, not JSON"}
        raise ValueError(f"it is {kinds.get(first, 'not a JSON object')}")
    for outer in reader.keys():  # noqa: SIM118 - not a dictionary
        if reader.peek() not in ("{", ""):
            raise ValueError("the JSON is not in the tracker's format")
        for inner in reader.keys():  # noqa: SIM118
            yield outer, inner, reader.value()
    if reader.peek():
        raise ValueError(_INCOMPLETE)


class _Reader:
    def __init__(self, chunks: Iterator[str]) -> None:
        self._chunks = chunks
        self._text = ""
        self._at = 0
        self._decode = json.JSONDecoder().raw_decode

    def peek(self) -> str:
        """Return the next character that is not a space, or "" at the end."""
        while True:
            self._at = _SPACE.match(self._text, self._at).end()  # type: ignore[union-attr]
            if self._at < len(self._text) or not self._fill():
                return self._text[self._at : self._at + 1]

    def keys(self) -> Iterator[str]:
        """Yield the keys of an object. The caller reads each value."""
        self._take("{")
        if self.peek() == "}":
            self._take("}")
            return
        while True:
            if not isinstance(key := self.value(), str):
                raise ValueError(_INCOMPLETE)
            self._take(":")
            yield key
            if self._take(",", "}") == "}":
                return

    def value(self) -> Any:
        self.peek()
        while True:
            try:
                value, self._at = self._decode(self._text, self._at)
                return value
            except (ValueError, RecursionError):
                if len(self._text) - self._at > _MAX_VALUE or not self._fill():
                    raise ValueError(_INCOMPLETE) from None

    def _take(self, *expected: str) -> str:
        if (character := self.peek()) not in expected:
            raise ValueError(_INCOMPLETE)
        self._at += 1
        return character

    def _fill(self) -> bool:
        chunk = next(self._chunks, "")
        self._text = self._text[self._at :] + chunk
        self._at = 0
        return bool(chunk)
