"""Read the real Debian archive that the lab's mirror starts from."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from pathlib import Path

from proa.factory import atomic, cache, digest
from proa.factory.debian import apt, archive, snapshot
from proa.lab.services.repack import field
from proa.wire.errors import UserError

SECURITY = archive.SUITES[-1]


@dataclass(frozen=True)
class Binary:
    """A binary package: its entry in an index, and the mirror that has it."""

    stanza: str
    mirror: str

    @property
    def name(self) -> str:
        return field(self.stanza, "Package")

    @property
    def source(self) -> tuple[str, str]:
        """The name and the version of its source package."""
        name, _, version = (field(self.stanza, "Source") or self.name).partition(" ")
        return name, version.strip("()") or field(self.stanza, "Version")


class Upstream:
    """The host's Debian mirrors at one time."""

    def __init__(self, caches: Path) -> None:
        self.mirrors = archive.find_mirrors()
        self._shared = caches / "downloads/apt"
        # A cache remembers the snapshot of one mirror, and builds will use the lab's.
        self._caches = caches / "mirror"
        self._lists = snapshot.current(self.mirrors, self._caches).directory / "lists"

    def index(self, suite: str) -> str:
        """Return the package index of a suite. apt keeps no file for an empty one."""
        return "".join(file.read_text() for file in self._lists.glob(f"*_{suite}_main_*Packages"))

    def date(self, suite: str) -> int:
        """Return when a suite was released, in seconds since 1970."""
        release = next(self._lists.glob(f"*_{suite}_InRelease")).read_text()
        return int(parsedate_to_datetime(field(release, "Date")).timestamp())

    def binaries(self, source: str) -> list[Binary]:
        """Return the binary packages of the newest version of ``source``."""
        matching = [
            binary
            for url, suite in self.mirrors.suites()
            for stanza in self.index(suite).split("\n\n")
            if f": {source}" in stanza and (binary := Binary(stanza, url)).source[0] == source
        ]
        if not matching:
            raise UserError(f"Debian 13 has no source package {source}")
        newest = matching[0].source[1]
        for version in {binary.source[1] for binary in matching}:
            newest = version if _is_newer(version, newest) else newest
        return list(
            {package.name: package for package in matching if package.source[1] == newest}.values()
        )

    def download(self, binary: Binary) -> Path:
        """Return the file of a package. Download it unless a cache has it."""
        path = field(binary.stanza, "Filename")
        sha256 = field(binary.stanza, "SHA256")
        target = self._caches / "downloads/apt" / Path(path).name
        for file in (self._shared / target.name, target):
            if file.exists() and atomic.digest(file).sha256 == sha256:
                return file
        with cache.scratch(self._caches) as work:
            file = work / target.name
            output = apt.download([(f"{binary.mirror}/{path}", file, sha256)], self.mirrors, work)
            if not file.exists() or digest.of_file(file) != sha256:
                message = f"cannot download {target.name}:\n{apt.tail(output)}"
                raise UserError(message, hint=snapshot.FETCH_HINT)
            target.parent.mkdir(parents=True, exist_ok=True)
            # For a mirror on this host, apt only makes a link.
            atomic.write(target, file.read_bytes())
            return target


def _is_newer(one: str, other: str) -> bool:
    command = ["dpkg", "--compare-versions", one, "gt", other]
    return subprocess.run(command, check=False).returncode == 0
