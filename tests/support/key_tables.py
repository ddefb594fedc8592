"""Generate the tables of the reference pages, and the JSON Schema, from the keys' rows.

A page marks the place of a table with ``<!-- keys: MODULE.CLASS -->``. Run this file to update all.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from proa.machine.cloudconfig import schema
from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.types import keys_of

DOCS = Path(__file__).parents[2] / "docs"
PAGES = (DOCS / "reference/cloud-config-keys.md", DOCS / "reference/proa-section.md")
MARK = re.compile(r"<!-- keys: (\S+) -->\n(?:\n?(?:\||Ignored: ).*\n)*")


def _below(path: str, kind: Type) -> Iterator[tuple[str, type[Section]]]:
    for form, inner in kind.forms:
        if form == "section":
            yield path, inner
            for name, row in inner.rows.items():
                yield from _below(f"{path}.{name}".lstrip("."), row.type)
        elif isinstance(inner, Type):
            yield from _below(f"{path}[]" if form == "list" else f"{path}.NAME", inner)


SECTIONS = dict(_below("", keys_of(schema.AllKeys)))
"""The table for each path in a document, such as ``coreos.units[]``."""


def _own(section: type[Section], rows: dict) -> dict:
    inherited = {name for base in section.__bases__ for name in (*base.rows, *base.ignored)}
    return {name: row for name, row in rows.items() if name not in inherited}


TABLES = {
    f"{part.__module__.rpartition('.')[2]}.{part.__name__}": part
    for section in SECTIONS.values()
    for part in section.__mro__[:-2]
    if _own(part, part.rows | part.ignored)
}


def _type(kind: Type) -> str:
    names = []
    for form, inner in kind.forms:
        words = [f"`{word}`" for word in inner] if form == "string" else []
        names += words or ["mapping" if form == "section" else form]
    return ", ".join(dict.fromkeys(names))


def _default(row: Key) -> str:
    if row.required:
        return "required"
    if not isinstance(row.default, int | str | tuple) or row.default in ("", ()):
        return ""
    return f"`{row.default if isinstance(row.default, str) else json.dumps(row.default)}`"


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _supported(rows: dict[str, Key]) -> str:
    """Return a Markdown table. Keys that differ only in their name share a line."""
    alike: dict[tuple[str, str, str], list[str]] = {}
    for name, row in rows.items():
        cells = (_type(row.type), _default(row), row.help + " (**strict**)" * row.strict)
        alike.setdefault(cells, []).extend((name, *row.old))
    lines = [["key", "type", "default", "meaning"]]
    lines += [[_names(names), *cells] for cells, names in alike.items()]
    if not any(default for _, default, _ in alike):
        lines = [[key, kind, meaning] for key, kind, _, meaning in lines]
    head, *body = (f"| {' | '.join(line)} |\n" for line in lines)
    return "".join((head, "|---" * len(lines[0]) + "|\n", *body))


def table(section: type[Section]) -> str:
    """Return the table of a section's keys, and the names of those that it ignores."""
    rows, ignored = _own(section, section.rows), _own(section, section.ignored)
    parts = (rows and _supported(rows), ignored and f"Ignored: {_names(ignored)}.\n")
    return "\n".join(filter(None, parts))


def updated(page: Path) -> str:
    return MARK.sub(lambda m: f"<!-- keys: {m[1]} -->\n\n{table(TABLES[m[1]])}", page.read_text())


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(updated(page))
    (DOCS / "cloud-config.schema.json").write_text(schema.text())
