"""Copy files to and from a server. Nothing appears there before it is complete."""

from __future__ import annotations

import hashlib
import io
import shlex
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath

from proa import paths
from proa.progress import Report
from proa.ssh.connection import Remote
from proa.wire.errors import UserError

Files = Mapping[str, Path | bytes]
"""Files, links or their content, by their relative paths."""

_UNPACK = """
set -e
rm -rf "$work/new" "$work/old"
mkdir -m 700 "$work/new"
tar -xpf "$work/tar" -C "$work/new" --touch
sync -f "$work"
[ ! -e "$target" ] || mv "$target" "$work/old"
mv "$work/new" "$target"
rm -rf "$work"
"""


def files_in(directory: Path, prefix: str = "") -> dict[str, Path]:
    """Return the files and links below a directory."""
    found = (path for path in paths.below(directory) if path.is_symlink() or paths.is_file(path))
    return {prefix + path.relative_to(directory).as_posix(): path for path in found}


def fingerprint(files: Files) -> str:
    """Return a hash of names and content."""
    total = hashlib.sha256()
    for name, source in sorted(files.items()):
        total.update(f"{name}\0".encode())
        if isinstance(source, bytes):
            total.update(hashlib.sha256(source).digest())
        elif source.is_symlink():
            total.update(bytes(source.readlink()))
        else:
            with source.open("rb") as file:
                total.update(hashlib.file_digest(file, "sha256").digest())
    return total.hexdigest()


def read(remote: Remote, path: str) -> str:
    """Return the text of a file, or "" if it does not exist."""
    return remote.run(f"[ ! -e {shlex.quote(path)} ] || cat {shlex.quote(path)}")


def write(remote: Remote, path: str, text: str, mode: int = 0o644) -> bool:
    """Replace a small file, and return whether it has changed."""
    if read(remote, path) == text.strip():
        return False
    target = PurePosixPath(path)
    new = target.with_name(f".{target.name}.new")
    content = text.encode()
    remote.run(
        f"umask 022 && mkdir -p {target.parent} && umask 077 && cat > {new}"
        f" && [ $(wc -c < {new}) = {len(content)} ]"
        f" && chmod {mode:o} {new} && sync {new} && mv {new} {target}",
        stdin=content,
    )
    return True


def has(remote: Remote, target: str, mark: str) -> bool:
    """Return whether :func:`send` has made a directory with this mark."""
    return read(remote, f"{target}/.mark") == mark


def send(remote: Remote, target: str, files: Files, mark: str, report: Report) -> None:
    """Replace a directory with one that only root can read. ``mark`` identifies its content."""
    work = PurePosixPath(target).with_name(f".{PurePosixPath(target).name}.new")
    remote.run(f"umask 077 && mkdir -p {work}")
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        archive = Path(directory, "files")
        with tarfile.open(archive, "w") as tar:
            for name, source in {**files, ".mark": mark.encode()}.items():
                _add(tar, name, source)
        remote.send(archive, f"{work}/tar", report)
    remote.run(f"work={work} target={target}{_UNPACK}", seconds=3600)


def _add(tar: tarfile.TarFile, name: str, source: Path | bytes) -> None:
    entry = tarfile.TarInfo(name)
    if isinstance(source, bytes):
        entry.size = len(source)
        entry.mode = 0o600
        tar.addfile(entry, io.BytesIO(source))
    elif source.is_symlink():
        entry.type = tarfile.SYMTYPE
        entry.linkname = str(source.readlink())
        tar.addfile(entry)
    else:
        entry.size = source.stat().st_size
        entry.mode = source.stat().st_mode & 0o755
        with source.open("rb") as file:
            tar.addfile(entry, file)


def receive(
    remote: Remote, source: str, selection: Sequence[str], target: Path, report: Report
) -> None:
    """Add regular files of a directory to ``target``. ``selection`` are arguments for tar."""
    command = remote.command(shlex.join(["tar", "-cC", source, "--hard-dereference", *selection]))
    failure = UserError(f"cannot copy {source} from {remote.target}", hint="repeat the command")
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as ssh:
        try:
            with tarfile.open(fileobj=ssh.stdout, mode="r|") as tar:
                for entry in tar:
                    if entry.size >> 20:
                        report(f"downloading: a file of {entry.size >> 20} MB")
                    _extract(tar, entry, target)
        except tarfile.TarError:
            raise failure from None
        ssh.communicate()
    if ssh.returncode not in (0, 1):  # with 1, a directory has changed meanwhile
        raise failure


def _extract(tar: tarfile.TarFile, entry: tarfile.TarInfo, target: Path) -> None:
    path = PurePosixPath(entry.name)
    if path.is_absolute() or ".." in path.parts:
        raise tarfile.TarError(entry.name)
    if entry.isfile() and (content := tar.extractfile(entry)):
        (target / path).parent.mkdir(parents=True, exist_ok=True)
        with (target / path).open("wb") as file:
            shutil.copyfileobj(content, file)
