"""Make the next version of a Debian package from the real one, without compiling it."""

from __future__ import annotations

import gzip
import hashlib
import io
import re
import subprocess
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

# The entries of a tar archive by path, such as "usr/bin/curl", with the content of files.
_Entries = dict[str, tuple[tarfile.TarInfo, bytes]]

_REBUILD = re.compile(r"\+b\d+$")


@dataclass(frozen=True)
class Upload:
    """A new version of ``source``: all its versions get ``suffix``.

    ``replaces`` has the versions of its real binary packages. ``changelog`` has the new entries.
    """

    source: str
    version: str
    suffix: str
    replaces: frozenset[str]
    changelog: str

    def next_version(self, version: str) -> str:
        """Return the version that follows the real ``version`` of a binary package."""
        return _REBUILD.sub("", version) + self.suffix


def field(stanza: str, name: str) -> str:
    """Return the first line of a field in a control file or an index, or "" if it is missing."""
    match = re.search(rf"^{name}: (.*)$", stanza, re.MULTILINE)
    return match[1] if match else ""


def repack(real: Path, upload: Upload, files: Mapping[str, bytes], pool: Path) -> str:
    """Write the next version of the package ``real`` to ``pool``; return its entry for the index.

    ``files`` are added or replaced.
    """
    control = _read(real, "--ctrl-tarfile")
    data = _read(real, "--fsys-tarfile")
    stanza = _next_control(control["control"][1].decode(), upload)
    name = field(stanza, "Package")
    _add_changelog(data, name, upload.changelog)
    for path, content in files.items():
        _put(data, path.lstrip("/"), content)
    _put(control, "control", stanza.encode())
    _put(control, "md5sums", _md5sums(data))
    package = _ar({"control.tar.gz": _tar(control), "data.tar.gz": _tar(data)})
    version = field(stanza, "Version").split(":")[-1]
    file = f"{name}_{version}_{field(stanza, 'Architecture')}.deb"
    (pool / file).write_bytes(package)
    return (
        f"{stanza.rstrip()}\nFilename: {pool.name}/{file}\nSize: {len(package)}\n"
        f"SHA256: {hashlib.sha256(package).hexdigest()}"
    )


def _next_control(stanza: str, upload: Upload) -> str:
    version = upload.next_version(field(stanza, "Version"))
    source = upload.source if version == upload.version else f"{upload.source} ({upload.version})"
    head = "" if source == field(stanza, "Package") else f"Source: {source}\n"
    stanza = re.sub(r"^Source: .*\n", "", stanza, flags=re.MULTILINE)
    stanza = re.sub(r"^Version: .*", f"{head}Version: {version}", stanza, flags=re.MULTILINE)
    for old in upload.replaces:
        stanza = stanza.replace(f"(= {old})", f"(= {upload.next_version(old)})")
    return stanza


def _add_changelog(data: _Entries, package: str, entries: str) -> None:
    directory = f"usr/share/doc/{package}"
    if directory in data and data[directory][0].issym():
        return
    data.pop(f"{directory}/changelog.Debian.amd64.gz", None)
    names = (f"{directory}/changelog.Debian.gz", f"{directory}/changelog.gz")
    path = next((name for name in names if name in data), names[0])
    if path in data and not data[path][0].isfile():
        return
    earlier = gzip.decompress(data[path][1]) if path in data else b""
    _put(data, path, gzip.compress(entries.encode() + earlier, compresslevel=1, mtime=0))


def _put(entries: _Entries, path: str, content: bytes) -> None:
    """Add or replace a file. A file that was executable stays so."""
    for parent in map(str, reversed(PurePosixPath(path).parents)):
        if parent not in entries:
            directory = tarfile.TarInfo(f"./{parent}")
            directory.type = tarfile.DIRTYPE
            directory.mode = 0o755
            entries[parent] = directory, b""
    entry = tarfile.TarInfo(f"./{path}")
    if path in entries and entries[path][0].isfile():
        entry = entries[path][0]
    if content.startswith(b"#!"):
        entry.mode |= 0o111
    entry.size = len(content)
    entries[path] = entry, content


def _md5sums(data: _Entries) -> bytes:
    return "".join(
        f"{hashlib.md5(content, usedforsecurity=False).hexdigest()}  {path}\n"
        for path, (entry, content) in data.items()
        if entry.isfile()
    ).encode()


def _read(package: Path, part: str) -> _Entries:
    output = subprocess.run(["dpkg-deb", part, package], check=True, capture_output=True).stdout
    entries: _Entries = {}
    with tarfile.open(fileobj=io.BytesIO(output)) as tar:
        for entry in tar:
            file = tar.extractfile(entry) if entry.isfile() else None
            entries[str(PurePosixPath(entry.name))] = entry, file.read() if file else b""
    return entries


def _tar(entries: _Entries) -> bytes:
    output = io.BytesIO()
    # dpkg does not read the PAX format.
    with tarfile.open(fileobj=output, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for entry, content in entries.values():
            tar.addfile(entry, io.BytesIO(content))
    return gzip.compress(output.getvalue(), compresslevel=1, mtime=0)


def _ar(members: Mapping[str, bytes]) -> bytes:
    parts = [b"!<arch>\n"]
    for name, content in {"debian-binary": b"2.0\n", **members}.items():
        header = f"{name:<16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(content):<10}`\n"
        parts += [header.encode(), content, b"\n" * (len(content) % 2)]
    return b"".join(parts)
