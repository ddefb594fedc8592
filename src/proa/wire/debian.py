"""Debian's order of versions, and the names under which it tracks vulnerabilities."""

from __future__ import annotations

import functools
import re

from proa.wire.manifest import Package

KERNEL = "linux"

_Part = tuple[tuple[tuple[int, ...], int], ...]


@functools.lru_cache(maxsize=8192)
def order(version: str) -> tuple[int, _Part, _Part]:
    """Return a key that sorts versions as dpkg does. See deb-version(7)."""
    epoch = 0
    rest = version
    if match := re.fullmatch(r"([0-9]{1,9}):(.*)", version):
        epoch = int(match[1])
        rest = match[2]
    upstream, _, revision = rest.rpartition("-") if "-" in rest else (rest, "", "")
    return epoch, _part(upstream), _part(revision)


def _part(text: str) -> _Part:
    # The last match is empty. It sorts after "~" and before any other continuation.
    pairs = re.findall(r"([^0-9]*)([0-9]{0,100})", text or "0")
    return tuple(((*map(_weight, letters), 0), int(digits or 0)) for letters, digits in pairs)


def _weight(character: str) -> int:
    if character == "~":
        return -1
    return ord(character) if character.isalpha() else ord(character) + 256


def is_backport(version: str) -> bool:
    """Return whether a version is a rebuild for Debian's backports."""
    return "~bpo" in version


def original(version: str) -> str:
    """Return the version that a backport is a rebuild of. Other versions stay as they are."""
    return version.partition("~bpo")[0]


def tracked(package: Package) -> tuple[str, str]:
    """Return the source package and version under which Debian tracks a package."""
    if package.source.startswith("linux-signed-"):
        # This source has only signatures. Its packages have the version of the kernel's source.
        return KERNEL, re.sub(r"\+b[0-9]+$", "", package.version)
    return package.source, package.source_version
