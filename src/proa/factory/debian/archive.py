"""Find the Debian mirrors to download packages from.

Proa uses the mirrors and the proxy of the host's apt. :mod:`proa.factory.debian.snapshot` decides
which state of the mirrors a build uses.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.wire.errors import UserError

SUITE = "trixie"
SUITES = (SUITE, f"{SUITE}-updates", f"{SUITE}-security")
ARCHITECTURE = "amd64"
FIRMWARE = "non-free-firmware"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"

# Suites that only Debian mirrors have.
_DEBIAN = re.compile(
    r"(bullseye|bookworm|trixie|forky|sid|stable|oldstable|testing|unstable)(-updates)?"
)
_SECURITY = re.compile(r"[a-z]+(-security|/updates)")

# The host's apt settings that Proa uses too.
_INHERITED = (
    "Acquire::http::Proxy",
    "Acquire::https::Proxy",
    "Acquire::Check-Valid-Until",
    "Acquire::Check-Date",
)


@dataclass(frozen=True)
class Mirrors:
    """Base URLs of the archive and of its security part; no trailing slash.

    The component with ``firmware`` is read only if it is needed, because mirrors can lack it.
    """

    archive: str
    security: str
    firmware: bool = False

    def suites(self) -> tuple[tuple[str, str], ...]:
        """Return the (base URL, suite) pairs that builds use packages from."""
        stable, updates, security = SUITES
        return (self.archive, stable), (self.archive, updates), (self.security, security)

    def sources_list(self) -> str:
        """Return the one-line-style sources.list of :meth:`suites`."""
        components = f"main {FIRMWARE}" if self.firmware else "main"
        return "".join(f"deb {url} {suite} {components}\n" for url, suite in self.suites())


def find_mirrors(environ: Mapping[str, str] = os.environ) -> Mirrors:
    """Return the mirrors in ``PROA_MIRROR``, or those of the host's apt.

    Raises :class:`UserError` if the host's apt has no Debian mirror, for example on Ubuntu.
    """
    if url := environ.get("PROA_MIRROR", "").rstrip("/"):
        security = environ.get("PROA_SECURITY_MIRROR", "").rstrip("/")
        return Mirrors(url, security or f"{url}-security")
    return choose_mirrors(_configured_sources())


def own_keyring(environ: Mapping[str, str] = os.environ) -> bytes:
    """Return the keys in ``PROA_MIRROR_KEYRING``, which are trusted in addition to Debian's."""
    name = environ.get("PROA_MIRROR_KEYRING")
    try:
        return Path(name).read_bytes() if name else b""
    except OSError as error:
        raise UserError(
            f"cannot read the keyring {name}: {error.strerror}",
            hint="set PROA_MIRROR_KEYRING to a file from `gpg --export`, or unset it",
        ) from None


def choose_mirrors(sources: Iterable[tuple[str, str]]) -> Mirrors:
    """Return the first mirror of each kind among (URL, suite) pairs."""
    archive = security = ""
    for url, suite in sources:
        if _SECURITY.fullmatch(suite) and "debian" in url:
            security = security or url.rstrip("/")
        elif _DEBIAN.fullmatch(suite):
            archive = archive or url.rstrip("/")
    if not archive:
        raise UserError(
            "apt on this machine has no Debian mirror",
            hint="choose one: export PROA_MIRROR=http://deb.debian.org/debian"
            " (and PROA_SECURITY_MIRROR, unless it has the same URL with '-security' added)",
        )
    return Mirrors(archive, security or f"{archive}-security")


def _configured_sources() -> list[tuple[str, str]]:
    # apt would take a second to read all its package lists.
    unread = ["--no-release-info", "-oDir::State::lists=/nonexistent"]
    unread += ["-oDir::State::status=/dev/null", "-oDir::Cache=/nonexistent"]
    lines = _lines("apt-get", "indextargets", *unread, "--format", "$(REPO_URI) $(RELEASE)")
    return [(fields[0], fields[1]) for line in lines if len(fields := line.split()) == 2]


def apt_options() -> list[str]:
    """Return the host's apt settings for its mirrors, as ``Key "value";`` lines."""
    return [line for line in _lines("apt-config", "dump") if line.split(" ", 1)[0] in _INHERITED]


def _lines(*command: str) -> list[str]:
    """Return the lines that a command of apt prints, or none if it fails."""
    try:
        return subprocess.run(
            command, check=True, capture_output=True, text=True
        ).stdout.splitlines()
    except (FileNotFoundError, subprocess.CalledProcessError):
        return []
