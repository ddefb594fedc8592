"""Find the Debian mirrors to download packages from.

Proa uses the Debian mirrors of the host's apt, or else Debian's default ones.
:mod:`proa.factory.debian.snapshot` decides which state of the mirrors a build uses.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from proa.factory.debian import host_apt
from proa.factory.debian.host_apt import Source
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

SUITE = "trixie"
SUITES = (SUITE, f"{SUITE}-updates", f"{SUITE}-security")
BACKPORTS = f"{SUITE}-backports"
FIRMWARE = "non-free-firmware"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"

# Vendors use the names of Debian's releases too.
_RELEASE = "(bullseye|bookworm|trixie|forky|duke|sid|(old)*stable|testing|unstable)"
_DEBIANS_OWN = re.compile(r"https?://([^/]+\.)?debian\.org(/debian(-security)?)?")
_LOCAL = ("cdrom:", "file:", "copy:")


@dataclass(frozen=True)
class Mirrors:
    """Base URLs of the archive and of its security part; no trailing slash.

    ``firmware`` and ``backports`` are read only if they are needed, because mirrors can lack them.
    """

    archive: str
    security: str
    firmware: bool = False
    backports: bool = False
    architecture: str = HOST.name

    def suites(self) -> tuple[tuple[str, str], ...]:
        """Return the (base URL, suite) pairs that builds use packages from."""
        stable, updates, security = SUITES
        usual = (self.archive, stable), (self.archive, updates), (self.security, security)
        return (*usual, (self.archive, BACKPORTS)) if self.backports else usual

    def sources_list(self) -> str:
        """Return the one-line-style sources.list of :meth:`suites`."""
        components = f"main {FIRMWARE}" if self.firmware else "main"
        kind = "deb" if self.architecture == HOST.name else f"deb [arch={self.architecture}]"
        return "".join(f"{kind} {url} {suite} {components}\n" for url, suite in self.suites())


DEFAULT = Mirrors("http://deb.debian.org/debian", "http://deb.debian.org/debian-security")


def find_mirrors(environ: Mapping[str, str] = os.environ) -> Mirrors:
    """Return the mirrors in ``PROA_MIRROR``, those of the host's apt, or Debian's default ones."""
    security = environ.get("PROA_SECURITY_MIRROR", "").rstrip("/")
    if url := environ.get("PROA_MIRROR", "").rstrip("/"):
        return Mirrors(url, security or f"{url}-security")
    sources = host_apt.sources(HOST.name)
    if environ.get("PROA_MIRROR_KEYRING"):  # a mirror with its own key can have its own origin
        sources = [
            replace(source, origin="") if source.origin != "Debian" else source
            for source in sources
        ]
    mirrors = choose_mirrors(sources)
    return Mirrors(mirrors.archive, security or mirrors.security)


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


def choose_mirrors(sources: Sequence[Source]) -> Mirrors:
    """Return the mirrors among these sources that are most certainly Debian's, or the default."""
    signs = {
        source: _signs(source, sources)
        for source in sources
        if re.fullmatch(_RELEASE, source.suite) and source.origin in ("", "Debian")
    }
    best = max(signs, key=signs.__getitem__, default=None)
    if best is None or not any(signs[best]):
        return DEFAULT
    securities = (
        source.url
        for source in sources
        if re.fullmatch(f"{_RELEASE}-security", source.suite)
        and source.origin in ("", "Debian")
        and (_is_from_debian(source) or source.file == best.file or source.site == best.site)
    )
    return Mirrors(best.url, next(securities, DEFAULT.security))


def _signs(source: Source, sources: Sequence[Source]) -> tuple[bool, bool, bool]:
    """Return the signs that a source is a mirror of Debian, the strongest first."""
    updates = {
        (source.url, source.suite) for source in sources if source.suite.endswith("-updates")
    }
    # An installer's disc is from Debian too, but has only one release.
    is_remote = not source.url.startswith(_LOCAL)
    # Vendors add files of their own. Another distribution, such as Ubuntu, would have updates.
    is_the_systems = source.file == "sources.list" or source.file.startswith("debian.")
    return (
        (source.url, f"{source.suite}-updates") in updates,
        is_remote and _is_from_debian(source),
        is_remote and is_the_systems and not updates,
    )


def _is_from_debian(source: Source) -> bool:
    return source.origin == "Debian" or bool(_DEBIANS_OWN.fullmatch(source.url))


def apt_options() -> list[str]:
    """Return the settings with which apt reads the mirrors, as ``Key "value";`` lines."""
    # Proa checks the dates itself: some commands only warn about expired lists.
    return [*host_apt.transport(), 'Acquire::Check-Valid-Until "false";']
