"""Read and place the files of locked packages."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from proa.factory.debian import apt
from proa.factory.debian.lock import Locked
from proa.wire.errors import UserError


def file_name(package: Locked) -> str:
    """Return the name under which apt looks for a downloaded package."""
    return f"{package.name}_{package.version.replace(':', '%3a')}_{package.architecture}.deb"


def is_intact(file: Path, package: Locked) -> bool:
    """Return whether ``file`` exists and has the locked size and hash."""
    try:
        with file.open("rb") as content:
            digest = hashlib.file_digest(content, "sha256").hexdigest()
            return (content.tell(), digest) == (package.size, package.sha256)
    except FileNotFoundError:
        return False


def place(source: Path, target: Path) -> None:
    """Make ``target`` a hard link to ``source``, or a copy where that is not possible."""
    temporary = target.with_name(f".new-{target.name}")
    temporary.unlink(missing_ok=True)
    try:
        try:
            os.link(source.resolve(), temporary)
        except OSError:
            shutil.copyfile(source, temporary)
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)


def decompress(source: Path, target: Path) -> None:
    """Copy a package, and store its files without compression. See deb(5) and ar(5)."""
    with source.open("rb") as packed, target.open("wb", buffering=0) as plain:
        plain.write(packed.read(8))
        while (header := packed.read(60)) and not header.startswith(b"data.tar"):
            size = int(header[48:58])
            plain.write(header + packed.read(size + size % 2))
        position = plain.tell()
        plain.write(header)
        command = ["dpkg-deb", "--fsys-tarfile", str(source)]
        result = subprocess.run(command, stdout=plain, stderr=subprocess.PIPE, errors="replace")
        if result.returncode != 0:
            raise UserError(f"cannot decompress the package {source}:\n{apt.tail(result.stderr)}")
        size = plain.tell() - position - len(header)
        plain.seek(position)
        plain.write(b"%-16s%s%-10d`\n" % (b"data.tar", header[16:48], size))


def built_at(file: Path) -> int:
    """Return when a package was built, in seconds since 1970: the time in its ar header."""
    with file.open("rb") as content:
        return int(content.read(36)[24:])


def stanzas(files: Mapping[Locked, Path]) -> list[str]:
    """Return the entries of a package index for these files."""
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(_stanza, files, files.values()))


def _stanza(package: Locked, file: Path) -> str:
    result = subprocess.run(
        ["dpkg-deb", "--field", file], capture_output=True, encoding="utf-8", errors="replace"
    )
    if result.returncode != 0:
        raise UserError(f"cannot read the package {package.name}:\n{apt.tail(result.stderr)}")
    if not {f"Package: {package.name}", f"Version: {package.version}"} <= {
        *result.stdout.splitlines()
    }:
        raise UserError(
            f"the lock names {package.name} {package.version}, but has another package's hash",
            hint="do not edit lock files; to choose a version, use `proa lock --hold`",
        )
    size = file.stat().st_size  # it may be a decompressed copy
    place = f"Filename: {file_name(package)}\nSize: {size}\nSHA256: {package.sha256}"
    return f"{result.stdout.rstrip()}\n{place}"
