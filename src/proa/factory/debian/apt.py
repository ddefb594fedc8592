"""Run the host's apt with its state in a directory, and without the host's packages."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from proa.factory.debian import archive
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

# A source for packages that are on this host. Only its index exists: apt never downloads from it.
LOCAL_SOURCE = f"deb [trusted=yes] copy:/proa {archive.SUITE} main\n"

_CONNECTIONS = 4
"""How many processes download at once. Each one mostly waits for the mirror."""


def run(
    command: Sequence[str | Path], work: Path, settings: Mapping[str, str | Path]
) -> subprocess.CompletedProcess[str]:
    """Run one of apt's programs. It reads ``sources.list`` and ``lists`` in ``work``."""
    try:
        return subprocess.run(
            command,
            env=_environment(work, settings),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
        )
    except FileNotFoundError:
        hint = "build on Debian 12 or 13 or Ubuntu 24.04"
        raise UserError("apt-get is not installed", hint=hint) from None


def download(files: Sequence[tuple[str, Path, str]], mirrors: archive.Mirrors, work: Path) -> str:
    """Download files from these mirrors, and return apt's messages.

    Each file is given as its URL, its target and its sha256.
    """
    # apt resolves a URL such as mirror+file:/etc/apt/mirrors/debian.list only through its source.
    (work / "sources.list").write_text(mirrors.sources_list())
    environment = _environment(work, {})
    with contextlib.ExitStack() as cleanup:
        helpers = []
        for first in range(min(_CONNECTIONS, len(files))):
            command = ["/usr/lib/apt/apt-helper", "-qq", "download-file"]
            for url, target, sha256 in files[first::_CONNECTIONS]:
                command += [url, str(target), f"SHA256:{sha256}"]
            helper = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
            )
            cleanup.enter_context(helper)
            cleanup.callback(helper.kill)
            helpers.append(helper)
        return b"".join(helper.communicate()[1] for helper in helpers).decode(errors="replace")


def write_local_index(lists: Path, stanzas: Iterable[str], architecture: str) -> None:
    """Write the index of :data:`LOCAL_SOURCE` to the directory ``lists``."""
    suite = archive.SUITE
    index = "".join(f"{stanza}\n\n" for stanza in stanzas)
    release = f"Suite: {suite}\nCodename: {suite}\nArchitectures: {architecture}\n"
    (lists / f"_proa_dists_{suite}_Release").write_text(f"{release}Components: main\n")
    (lists / f"_proa_dists_{suite}_main_binary-{architecture}_Packages").write_text(index, "utf-8")


def for_architecture(name: str) -> dict[str, str]:
    """Return the settings with which apt sees only the packages of one architecture."""
    return {"APT::Architecture": name, "APT::Architectures": name}


def tail(output: str, lines: int = 8) -> str:
    """Return the last lines of a program's output, indented, and safe to show."""
    output = re.sub(r"://[^/@\s]*@", "://", output)  # apt prints the passwords in URLs
    shown = [line for line in output.splitlines() if line.strip()][-lines:]
    return "\n".join("  " + re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", line) for line in shown)


def _environment(work: Path, more: Mapping[str, str | Path]) -> dict[str, str]:
    settings: dict[str, str | Path] = {
        # The host's keys are not trusted. apt 3 would warn about Dir::Etc::trusted.
        "Dir::Etc": work,
        "Dir::Etc::main": "/dev/null",
        "Dir::Etc::parts": "/dev/null",
        "Dir::Etc::sourcelist": work / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::Etc::preferences": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "Dir::State": work,
        "Dir::State::status": "/dev/null",
        "Dir::Cache": work,
        # These large files are not needed.
        "Dir::Cache::pkgcache": "",
        "Dir::Cache::srcpkgcache": "",
        **for_architecture(HOST.name),
        "APT::Sandbox::User": "root",
        "Acquire::Languages": "none",
        "Acquire::Retries": "2",
        "APT::Install-Recommends": "false",
    }
    lines = [*_lines(settings), *archive.apt_options(), *_lines(more)]
    file = work / "apt.conf"
    file.write_text("\n".join(lines) + "\n")
    return {**os.environ, "APT_CONFIG": str(file), "LC_ALL": "C.UTF-8"}


def _lines(settings: Mapping[str, str | Path]) -> list[str]:
    return [f'{name} "{value}";' for name, value in settings.items()]
