"""Read tests/parts.toml, whose first lines describe its format."""

from __future__ import annotations

import fnmatch
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.wire.errors import ErrorKind, UserError

FILE = "tests/parts.toml"

TEST_CODE = ("tests", "benchmarks", "src/proa/lab")
"""A part exercises the files below these that it imports, without listing them."""


@dataclass(frozen=True)
class Part:
    """Tests that run together. All paths are relative to the checkout."""

    name: str
    minutes: int
    tests: tuple[str, ...]
    paths: tuple[str, ...] = ()
    """What it exercises, with the named sets expanded."""
    shared: tuple[str, ...] = ()
    """What it may load without exercising it."""
    always: bool = False
    """Every change touches it."""
    alone: bool = False
    """No other part may run beside it."""

    def unlisted(self, loaded: Iterable[str]) -> list[str]:
        """Return those of the ``loaded`` files that this part should list, but does not."""
        if self.always:
            return []
        return sorted(file for file in loaded if not matches(file, (*self.paths, *self.shared)))


def load(checkout: Path) -> list[Part]:
    """Return all parts, in the order of the file."""
    document = tomllib.loads((checkout / FILE).read_text())
    sets = document["sets"]
    parts = []
    for name, table in document["parts"].items():
        expanded = {
            "tests": tuple(f"tests/{test}" for test in table["tests"]),
            "paths": _expand(["@every-part", *table.get("paths", ())], sets),
            "shared": _expand(["@shared"], sets),
        }
        parts.append(Part(name, **(table | expanded)))
    return parts


def _expand(entries: Iterable[str], sets: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
    patterns: list[str] = []
    for entry in entries:
        if not entry.startswith("@"):
            patterns.append(entry)
        elif entry[1:] in sets:
            patterns += _expand(sets[entry[1:]], sets)
        else:
            raise UserError(f"{FILE} has no set {entry[1:]!r}", hint="Add it to [sets].")
    return tuple(patterns)


def named(parts: Sequence[Part], names: Iterable[str]) -> list[Part]:
    """Return the parts with these names."""
    by_name = {part.name: part for part in parts}
    for name in names:
        if name not in by_name:
            hint = f"Choose one of: {', '.join(by_name)}."
            raise UserError(f"there is no part {name!r}", hint=hint, kind=ErrorKind.USAGE)
    return [by_name[name] for name in dict.fromkeys(names)]


def matches(file: str, patterns: Iterable[str]) -> bool:
    """Return whether a pattern matches a file, or a directory above it."""
    return any(fnmatch.fnmatchcase(f"{file}/", f"{pattern}/*") for pattern in patterns)
