"""One form for the configs of all versions and spellings, and the way back from it to nodes."""

from __future__ import annotations

import re
from collections.abc import Mapping

from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.types import FLAG
from proa.wire.record import replace


class ConfigEntry:
    """A config, or an item of one of its lists, without nulls.

    Mappings in it are flattened: a file has the value ``contents.source``.
    """

    def __init__(self, at: Value, values: Mapping[str, Value] | None = None) -> None:
        self.at = at
        self.values = dict(values or {})
        self.lists: dict[str, list[ConfigEntry]] = {}

    def __getitem__(self, name: str) -> Value:
        return self.values.get(name) or self.at.below(None, name)

    def __contains__(self, name: str) -> bool:
        return name in self.values

    def text(self, name: str) -> str:
        return self[name].text() or ""

    def flag(self, name: str) -> bool | None:
        return FLAG.read(self[name])

    def each(self, name: str) -> list[ConfigEntry]:
        return self.lists.setdefault(name, [])

    def put(self, name: str, part: ConfigEntry) -> None:
        """Add a mapping."""
        self.values |= {name: part.at} | {f"{name}.{k}": v for k, v in part.values.items()}
        self.lists |= {f"{name}.{k}": v for k, v in part.lists.items()}

    def take(self, name: str) -> ConfigEntry:
        """Remove a mapping and return it."""
        part = ConfigEntry(self.values.pop(name, self.at))
        start = f"{name}."
        for key in [key for key in self.values if key.startswith(start)]:
            part.values[key.removeprefix(start)] = self.values.pop(key)
        for key in [key for key in self.lists if key.startswith(start)]:
            part.lists[key.removeprefix(start)] = self.lists.pop(key)
        return part


def is_empty(node: Node | None) -> bool:
    """Return whether a value is empty at all levels, as Go writes missing values."""
    if isinstance(node, Table):
        return all(is_empty(value) for _, value in node.entries)
    return node is None or (not node.items if isinstance(node, Items) else node.null)


def number(value: Value, most: int = 2**32 - 2) -> int | None:
    """Return an integer of JSON or YAML. By default, ``most`` is the largest user or group ID."""
    text = value.word.replace("_", "") if value.plain else ""
    if not re.fullmatch("0x[0-9a-f]{1,9}|0b[01]{1,33}|0o?[0-7]{1,12}|0|[1-9][0-9]{0,9}", text):
        quotes = ", without quotes" if value.word and not value.plain else ""
        value.reject(f"must be a whole number{quotes}")
        return None
    result = int(text, 8 if text.isdigit() and text.startswith("0") else 0)
    if result > most:
        value.reject(f"is larger than {most}")
        return None
    return result


def made(at: Value, data: object) -> Value:
    """Return a new value whose problems are reported at ``at``, under the author's key."""
    return Value(at.problems, _node(at, data), at.key)


def _node(at: Value, data: object) -> Node | None:
    """Convert Python data. Values in it keep their own positions, and missing ones are left out."""
    if isinstance(data, Value):
        return data.node and replace(data.node, key=data.key)
    if data is None or at.node is None:
        return None
    line = at.node.line
    column = at.node.column
    place = at.node.place
    text = Text("", line, column, place=place, key=at.key)
    if isinstance(data, dict):
        pairs = ((replace(text, text=name), _node(at, item)) for name, item in data.items())
        return Table(tuple((k, n) for k, n in pairs if n), line, column, place=place, key=at.key)
    if isinstance(data, list):
        nodes = (_node(at, item) for item in data)
        return Items(tuple(filter(None, nodes)), line, column, place=place, key=at.key)
    if isinstance(data, bytes):
        return replace(text, binary=data)
    return replace(text, text=str(data), plain=not isinstance(data, str))
