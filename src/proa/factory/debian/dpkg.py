"""Read dpkg's database in a directory: installed packages, and the package of each file."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.wire.manifest import Package

_STATUS = "var/lib/dpkg/status"
_INFO = "var/lib/dpkg/info"
_BUILT_USING = ("Built-Using", "Static-Built-Using")
_MERGED = ("/bin/", "/sbin/", "/lib/", "/lib64/")


@dataclass(frozen=True)
class Details:
    """A package with additional fields for the SBOM."""

    package: Package
    maintainer: str
    homepage: str
    description: str
    licences: tuple[str, ...] = ()


def packages(tree: Path) -> tuple[Details, ...]:
    """Return the packages that are installed in ``tree``, sorted by name."""
    result = []
    for fields in _paragraphs((tree / _STATUS).read_text()):
        if not fields.get("Status", "").endswith(" installed"):
            continue
        result.append(_details(fields))
    return tuple(sorted(result, key=lambda details: details.package.name))


def details(text: str) -> Details:
    """Return the package that a control file describes, with its details."""
    return _details(next(_paragraphs(text), {}))


def _details(fields: Mapping[str, str]) -> Details:
    texts = (fields.get(name, "") for name in ("Maintainer", "Homepage", "Description"))
    maintainer, homepage, description = texts
    return Details(package_of(fields), maintainer, homepage, description)


def control(text: str) -> Package:
    """Return the package that a control file describes."""
    return package_of(next(_paragraphs(text), {}))


def package_of(fields: Mapping[str, str]) -> Package:
    """Return the package of a stanza in a control file, a package index or dpkg's database."""
    # "Source: glibc (2.41-12)", or without a version if it is the same as the package's.
    source, _, version = fields.get("Source", fields["Package"]).partition(" ")
    used = ",".join(fields.get(name, "") for name in _BUILT_USING)
    return Package(
        name=fields["Package"],
        version=fields["Version"],
        architecture=fields["Architecture"],
        source=source,
        source_version=version.strip("()") or fields["Version"],
        built_using=tuple(sorted(set(re.findall(r"([^\s,(]+)\s*\(=\s*([^\s)]+)\s*\)", used)))),
    )


def closure(tree: Path, names: Collection[str]) -> set[str]:
    """Return these packages and all that they depend on, as far as they are installed."""
    installed = {p["Package"]: p for p in _paragraphs((tree / _STATUS).read_text())}
    providers: dict[str, list[str]] = {}
    for name, fields in installed.items():
        for virtual in _names(fields.get("Provides", "")):
            providers.setdefault(virtual[0], []).append(name)
    visited: set[str] = set()
    waiting = [*names]
    while waiting:
        name = waiting.pop()
        if name in visited:
            continue
        visited.add(name)
        for field in ("Depends", "Pre-Depends"):
            for alternatives in _names(installed[name].get(field, "")):
                candidates = (
                    [alternative] if alternative in installed else providers.get(alternative, [])
                    for alternative in alternatives
                )
                waiting += next(filter(None, candidates), [])
    return visited


def users(tree: Path, name: str) -> set[str]:
    """Return the installed packages that depend on this one directly."""
    return {
        fields["Package"]
        for fields in _paragraphs((tree / _STATUS).read_text())
        if any(name in alternatives for alternatives in _names(fields.get("Depends", "")))
    }


def _names(relation: str) -> Iterator[list[str]]:
    """Yield the names in each part of a field like "a (>= 1) | b, c:any"."""
    for part in filter(None, relation.split(",")):
        yield [alternative.split()[0].partition(":")[0] for alternative in part.split("|")]


def owners(tree: Path) -> dict[str, str]:
    """Return the package of each file. Paths are relative to ``/``: ``usr/bin/bash``."""
    result: dict[str, str] = {}
    for listing in sorted((tree / _INFO).glob("*.list")):
        package = listing.name.removesuffix(".list").partition(":")[0]
        for line in listing.read_text().splitlines():
            path = f"/usr{line}" if line.startswith(_MERGED) else line
            result[path.lstrip("/")] = package
    return result


def _paragraphs(text: str) -> Iterator[dict[str, str]]:
    """Yield the stanzas of a control file, with only the first line of most long fields."""
    for block in text.split("\n\n"):
        fields = {}
        key = ""
        for line in block.splitlines():
            if line and not line[0].isspace():
                key, _, value = line.partition(":")
                fields[key] = value.strip()
            elif key in _BUILT_USING:
                fields[key] += line
        if fields:
            yield fields
