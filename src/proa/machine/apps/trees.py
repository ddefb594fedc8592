"""The files that come with a deployment.

Each file or directory that a service mounts is kept as a *tree*, under the hash of its content. A
read-only mount uses the tree itself, so it changes and rolls back with its container. A writable
mount uses a copy below ``data``, which follows the tree until the application changes its files.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import stat
import tarfile
import zlib
from collections.abc import Collection, Iterator
from pathlib import Path, PurePosixPath
from typing import IO

from proa.machine.apps.errors import AppError
from proa.machine.system import disk, files
from proa.wire.apps import MAX_BYTES, MAX_FILES

_DIRECTORY = "directory"


def unpack(stream: IO[bytes], target: Path, count: int) -> None:
    """Write the ``count`` entries of a tar archive to an empty directory."""
    written = 0
    size = 0
    try:
        with tarfile.open(fileobj=stream, mode="r|*") as archive:
            for entry in archive:
                written += 1
                size += entry.size
                if written > MAX_FILES or size > MAX_BYTES:
                    raise AppError("the files of the application are too large")
                _unpack_entry(archive, entry, target)
    except (tarfile.TarError, EOFError, zlib.error):
        written = -1
    if written != count:
        raise AppError("the files did not arrive completely")


def _unpack_entry(archive: tarfile.TarFile, entry: tarfile.TarInfo, target: Path) -> None:
    relative = PurePosixPath(entry.name)
    path = target / relative
    is_outside = relative.is_absolute() or ".." in relative.parts
    if is_outside or path.resolve() != target.resolve() / relative:  # not through a link
        raise AppError(f"the archive has an invalid path: {entry.name!r}")
    path.parent.mkdir(parents=True, exist_ok=True)
    if entry.issym():
        path.symlink_to(entry.linkname)
    elif entry.isdir():
        path.mkdir(exist_ok=True)
    elif entry.isfile() and (content := archive.extractfile(entry)):
        with path.open("wb") as file:
            shutil.copyfileobj(content, file)
    else:
        raise AppError(f"{entry.name!r} is no file, directory or link")
    if os.geteuid() == 0:  # a container that runs as the owner of its files must be able to write
        os.lchown(path, entry.uid, entry.gid)
    if not entry.issym():
        path.chmod(entry.mode & 0o777)


def digest(source: Path) -> str:
    """Return the name of the tree with this file or directory."""
    entries = [
        (relative, _content(path), stat.S_IMODE(path.lstat().st_mode))
        for relative, path in _walk(source)
    ]
    return hashlib.sha256(json.dumps(entries).encode()).hexdigest()[:32]


def keep(source: Path, tree: Path) -> None:
    """Copy a file or directory to its tree, unless that exists."""
    if tree.exists():
        return
    tree.parent.mkdir(exist_ok=True)
    temporary = tree.with_name(".new")
    remove(temporary)
    for relative, path in _walk(source):
        _copy(path, tree.parent, str(PurePosixPath("/.new", relative)))
    disk.Files().move(temporary, tree)


def remove(path: Path) -> None:
    """Remove a file or directory, if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def remove_unused(trees: Path, needed: Collection[str]) -> None:
    """Remove the trees that no revision needs."""
    for tree in disk.listing(trees):
        if tree.name not in needed:
            remove(tree)


def conflict(copy: Path, tree: Path, deployed: Collection[Path]) -> str | None:
    """Return a file of a writable mount that the application has changed, if a deployment has it.

    Then the mount may be a database, and copying any other file into it could damage it.
    ``deployed`` are the trees of all revisions, and ``tree`` is the one to follow.
    """
    for relative in sorted({name for other in deployed for name, _ in _walk(other)}):
        path = copy / relative
        if not os.path.lexists(path):
            continue
        content = _content(path)
        if content == _DIRECTORY:
            is_in_the_way = _content_at(tree, relative) not in (None, _DIRECTORY)
            if is_in_the_way and disk.listing(path):
                return relative
        elif content not in (_content_at(other, relative) for other in deployed):
            return relative
    return None


def follow(copy: Path, tree: Path, root: Path, *, earlier: Collection[Path] = ()) -> None:
    """Copy a tree into a writable mount below ``root``. There must be no :func:`conflict`.

    Nothing is deleted. If all ``earlier`` trees have a file that is missing, the application has
    deleted it, and it does not return.
    """
    is_new = not os.path.lexists(copy)
    for relative, source in _walk(tree):
        new_content = _content(source)
        present = _content_at(copy, relative)
        had_it = bool(earlier) and all(_content_at(old, relative) == new_content for old in earlier)
        if present == new_content or (present is None and had_it and not is_new):
            continue
        if present == _DIRECTORY:
            (copy / relative).rmdir()  # Docker creates one for a missing file
        elif present is not None and new_content == _DIRECTORY:
            (copy / relative).unlink()
        _copy(source, root, f"/{(copy / relative).relative_to(root)}")


def remove_added(copy: Path, undone: Path, tree: Path) -> None:
    """Remove the files that only an ``undone`` tree has. There must be no :func:`conflict`."""
    for relative, source in _walk(undone):
        content = _content(source)
        is_added = content != _DIRECTORY and _content_at(tree, relative) is None
        if is_added and _content_at(copy, relative) == content:
            (copy / relative).unlink()


def _copy(source: Path, root: Path, target: str) -> None:
    """Copy one entry with its mode and owner. No link below ``root`` is followed."""
    status = source.lstat()
    mode = stat.S_IMODE(status.st_mode)
    if stat.S_ISLNK(status.st_mode):
        files.link(root, target, str(source.readlink()))
    elif stat.S_ISDIR(status.st_mode):
        files.make_directory(root, target, mode, status.st_uid, status.st_gid)
    else:
        with (
            source.open("rb") as old,
            files.replacing(root, target, mode, status.st_uid, status.st_gid) as new,
        ):
            shutil.copyfileobj(old, new)


def _walk(path: Path, relative: str = "") -> Iterator[tuple[str, Path]]:
    """Yield a file or directory and all that it contains, parents first."""
    if not os.path.lexists(path):
        return
    yield relative, path
    if not path.is_symlink() and path.is_dir():
        for child in disk.listing(path):
            yield from _walk(child, f"{relative}/{child.name}".removeprefix("/"))


def _content_at(top: Path, relative: str) -> str | None:
    path = top / relative
    return _content(path) if os.path.lexists(path) else None


def _content(path: Path) -> str:
    """Return a text that is the same for entries with the same content."""
    mode = path.lstat().st_mode
    if stat.S_ISLNK(mode):
        return f"link to {path.readlink()}"
    if stat.S_ISDIR(mode):
        return _DIRECTORY
    if not stat.S_ISREG(mode):
        return "special"
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
