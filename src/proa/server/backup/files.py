"""Choose the files of the repository and the online keys for a backup, and restore them."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from proa import file_locks, paths
from proa.server.backup import archive
from proa.server.backup.archive import ONLINE, REPOSITORY, Archive
from proa.server.repository import metadata
from proa.server.repository.metadata import TIMESTAMP, Current
from proa.wire import variant
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import CHANGELOGS, EXTENSIONS, MANIFEST

# Never the offline keys, even if the directory has them.
_ONLINE_KEY = re.compile(r"(snapshot|timestamp)[A-Za-z0-9-]*\.pem(\.next)?")


def of_repository(repository: Path, releases: bool) -> Iterator[tuple[str, Path | bytes]]:
    """Yield one state of a repository. Without ``releases``, its only targets are manifests.

    This needs no lock, because published files never change. They can only disappear.
    """
    for part in metadata.parts(repository).values():
        prefix = REPOSITORY / part.directory.relative_to(repository)
        yield from ((f"{prefix}/metadata/{name}", data) for name, data in part.files.items())
        target_paths = [
            path for path in part.targets if releases or variant.file_of(path) == MANIFEST
        ]
        files = [part.file(path) for path in target_paths]
        files += [part.file(f"{name}/{MANIFEST}", sha) for name, sha in part.retired.items()]
        records = ("*.lock", f"*.{CHANGELOGS}", f"*.*.{MANIFEST}")  # the last are of variants
        for name in part.retired:
            kept = metadata.children(part.directory / "targets" / name)
            files += (file for file in kept if any(map(file.match, records)))
        for file in filter(paths.is_file, files):
            yield f"{REPOSITORY}/{file.relative_to(repository)}", file


def of_keys(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the online keys in a directory, or in its subdirectory ``online``."""
    folder = directory / "online" if paths.is_dir(directory / "online") else directory
    for file in (*metadata.children(folder), *metadata.children(folder / "retired")):
        if _ONLINE_KEY.fullmatch(file.name):
            yield f"{ONLINE}/{file.relative_to(folder)}", file.read_bytes()


def unpack_metadata(backup: Archive, scratch: Path) -> dict[str, Current]:
    """Return the state of the backup's repository, after unpacking its metadata."""
    for name in backup.below(REPOSITORY):
        if not archive.signed_digest(name):
            (scratch / name).parent.mkdir(parents=True, exist_ok=True)
            (scratch / name).write_bytes(b"".join(backup.chunks(name)))
    return metadata.parts(scratch / REPOSITORY)


def check_same_keys(saved: dict[str, Current], repository: Path) -> None:
    """Raise an error if the repository belongs to other keys than the backup."""
    for name, part in saved.items():
        for file, data in part.files.items():
            path = _part(repository, name) / "metadata" / file
            if file.endswith(".root.json") and paths.exists(path) and path.read_bytes() != data:
                raise UserError(
                    f"{repository} has other keys than the backup: {path} differs",
                    hint="Move that directory away, or choose another --repo. Nothing was changed.",
                    kind=ErrorKind.REPOSITORY,
                )


def restore_repository(backup: Archive, saved: dict[str, Current], repository: Path) -> bool:
    """Add what the repository lacks. Return True if it was newer, and has kept its metadata."""
    for name in backup.below(REPOSITORY):
        path = repository / Path(name).relative_to(REPOSITORY)
        if (digest := archive.signed_digest(name)) and _digest(path) != digest:
            archive.write(path, backup.chunks(name))
    # Extensions come first, as in a publication.
    names = sorted(saved, reverse=True)
    were_newer = [_restore_metadata(saved[name], _part(repository, name)) for name in names]
    return any(were_newer)


def _restore_metadata(saved: Current, directory: Path) -> bool:
    present = None
    with contextlib.suppress(UserError):  # a damaged repository is replaced
        present = metadata.read(directory)
    if present and _versions(present) >= _versions(saved):
        return _versions(present)[0] > _versions(saved)[0]
    for name in sorted(saved.files, key=lambda name: name == TIMESTAMP):
        archive.write(directory / "metadata" / name, [saved.files[name]])
    return False


def _versions(part: Current) -> tuple[int, ...]:
    return tuple(part.signed[role]["version"] for role in ("targets", "root", "timestamp"))


def restore_keys(backup: Archive, directory: Path) -> None:
    """Add the backup's online keys. A different key in the directory may be newer, and stays."""
    if paths.is_dir(directory / "online"):
        directory /= "online"
    for name in sorted(backup.below(ONLINE), key=lambda name: name.count("/")):
        path = directory / Path(name).relative_to(ONLINE)
        data = b"".join(backup.chunks(name))
        if paths.exists(path) and path.read_bytes() != data:
            # Signing finds keys by their ID, also among the retired ones.
            role = re.split(r"[.-]", path.name)[0]
            path = directory / "retired" / f"{role}-backup-{backup.created:%Y%m%d%H%M%S}.pem"
        archive.write(path, [data], 0o600)


def locked(repository: Path) -> AbstractContextManager[None]:
    """Hold the lock of the commands that publish."""
    message = f"another command is changing {repository}"
    hint = "Retry when it has finished. Nothing was changed."
    busy = UserError(message, hint=hint, kind=ErrorKind.LOCKED)
    return file_locks.held(repository / ".lock", busy=busy)


def _part(repository: Path, extension: str) -> Path:
    return repository / EXTENSIONS / extension if extension else repository


def _digest(path: Path) -> str:
    if not paths.is_file(path):
        return ""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
