"""Ask apt which packages a list of names needs."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from urllib.parse import unquote

from proa.factory.debian import apt, archive
from proa.factory.debian.snapshot import Snapshot
from proa.wire.errors import UserError

# The name and the version of a binary package.
Choice = tuple[str, str]

_UNKNOWN = re.compile(r"^E: Unable to locate package (\S+)", re.MULTILINE)
_FILE = re.compile(r"^'.*' ([^_ ]+)_([^_ ]+)_[^_ ]+\.deb ", re.MULTILINE)


class Conflict(UserError):
    """The packages cannot be installed together. ``reason`` is apt's explanation."""

    def __init__(self, reason: str) -> None:
        hint = "check the names of the packages in the recipe, and that they do not conflict"
        super().__init__(f"cannot install the packages together:\n{reason}", hint=hint)
        self.reason = reason


class Solver:
    """Chooses among the packages of a snapshot and ``more``, which are stanzas of an index."""

    def __init__(self, work: Path, state: Snapshot, more: Sequence[str]) -> None:
        self._work = work
        self._architecture = state.architecture
        (work / "archives/partial").mkdir(parents=True)
        (work / "lists").mkdir()
        for file in (state.directory / "lists").iterdir():
            (work / "lists" / file.name).symlink_to(file.absolute())
        apt.write_local_index(work / "lists", more, state.architecture)
        # The backports that may be chosen are in ``more``.
        lines = (state.directory / "sources.list").read_text().splitlines(keepends=True)
        sources = "".join(line for line in lines if f" {archive.BACKPORTS} " not in line)
        (work / "sources.list").write_text(sources + apt.LOCAL_SOURCE)

    def solve(self, names: Iterable[str], banned: Collection[Choice]) -> set[Choice]:
        """Return these packages and all that they need, in the highest versions not ``banned``."""
        pins = (f"Package: {name}\nPin: version {at}\nPin-Priority: -1\n\n" for name, at in banned)
        (self._work / "preferences").write_text("".join(pins))
        settings: dict[str, str | Path] = {
            **apt.for_architecture(self._architecture),
            "Dir::Etc::preferences": self._work / "preferences",
            # With this file, only the first call reads the indices.
            "Dir::Cache::pkgcache": self._work / "pkgcache.bin",
        }
        command = ["apt-get", "install", "--print-uris", "--yes", "-q", *sorted({*names})]
        result = apt.run(command, self._work, settings)
        if unknown := _UNKNOWN.findall(result.stderr):
            raise UserError(
                f"Debian 13 has no package {', '.join(unknown)} in its component main",
                hint="check the names of the packages in the recipe",
            )
        if result.returncode != 0:
            unmet = result.stdout.partition("unmet dependencies:\n")[2]
            raise Conflict(apt.tail(unmet or result.stderr))
        return {(name, unquote(version)) for name, version in _FILE.findall(result.stdout)}
