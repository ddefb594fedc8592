"""Read the sources and the settings of the host's apt. Nothing here uses the network."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

# How apt reaches a mirror. Its keys ignore case, and can be limited to one program.
_TRANSPORT = re.compile(
    r"(Binary::apt-get::)?(Acquire::(https?|ftp|tor|ForceIPv[46]|EnableSrvRecords|By-Hash"
    r"|Queue-Mode|Check-Date|Max-FutureTime)(::| ).*)",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class Source:
    """A suite with the component ``main`` in a repository. ``url`` has no trailing slash.

    ``file`` is the name of the file that lists it. ``origin`` is its publisher, and empty until
    ``apt-get update`` has read it.
    """

    url: str
    suite: str
    file: str
    origin: str

    @property
    def site(self) -> str:
        """The server in the URL, or "" if it has none."""
        return self.url.partition("//")[2].partition("/")[0]


def sources(architecture: str) -> list[Source]:
    """Return the enabled sources of binary packages, in apt's order."""
    # apt would take a second to read all its package lists.
    unread = ["--no-release-info", "-oDir::State::lists=/nonexistent"]
    unread += ["-oDir::State::status=/dev/null", "-oDir::Cache=/nonexistent"]
    fields = "$(REPO_URI)\t$(RELEASE)\t$(SOURCESENTRY)\t$(FILENAME)"
    only = ["Identifier: Packages", "Component: main", f"Architecture: {architecture}"]
    lines = _lines("apt-get", "indextargets", *unread, "--format", fields, *only)
    lists = Path(_paths("Dir::State::lists").get("Dir::State::lists", "/nonexistent"))
    result = []
    for url, suite, entry, index in (line.split("\t") for line in lines if line.count("\t") == 3):
        prefix = lists / Path(index).name.rpartition("main_binary-")[0]
        file = Path(entry.rpartition(":")[0]).name
        result.append(Source(url.rstrip("/"), suite, file, _origin(prefix)))
    return result


def _origin(prefix: Path) -> str:
    for name in ("InRelease", "Release"):
        with contextlib.suppress(OSError):
            text = Path(f"{prefix}{name}").read_text("utf-8", "replace")
            origin = re.search(r"^Origin: *(.+)", text, re.MULTILINE)
            return origin[1].strip() if origin else "unnamed"
    return ""


def transport() -> list[str]:
    """Return the settings for proxies, certificates and passwords, as ``Key "value";`` lines."""
    matches = filter(None, map(_TRANSPORT.fullmatch, _lines("apt-config", "dump")))
    # The settings for apt-get come last, because they override the general ones.
    ordered = sorted(matches, key=lambda match: bool(match[1]))
    lines = [match[2] for match in ordered if not match[2].endswith(' "";')]
    passwords = _paths("Dir::Etc::netrc", "Dir::Etc::netrcparts")
    return [*lines, *(f'{key} "{path}";' for key, path in passwords.items())]


def _paths(*keys: str) -> dict[str, str]:
    """Return the absolute path that each of these settings names."""
    pairs = (word for number, key in enumerate(keys) for word in (str(number), f"{key}/f"))
    lines = (line.partition("=") for line in _lines("apt-config", "shell", *pairs))
    return {keys[int(number)]: "".join(shlex.split(path)) for number, _, path in lines}


def _lines(*command: str) -> list[str]:
    """Return the lines that a command of apt prints, or none if it fails."""
    try:
        return subprocess.run(
            command, check=True, capture_output=True, encoding="utf-8", errors="replace"
        ).stdout.splitlines()
    except (FileNotFoundError, subprocess.CalledProcessError):
        return []
