"""The store: the package files of releases, kept after Debian has dropped them.

    SHA256.deb         a package
    SHA256.file        a file that a recipe takes from a URL or a path
    locks/SHA256.lock  a lock that needs packages; its time stamp is its last use
    users.json         the lock of each lock file, and the last lock of each recipe

:func:`needed` is the rule for what stays.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa import file_locks, paths
from proa.factory import atomic, cache
from proa.factory.debian import lock
from proa.factory.debian.lock import Lock, Locked
from proa.wire.errors import UserError
from proa.wire.manifest import USR

# The store's directory in PROA_HOME.
DIRECTORY = "packages"

KEEP_LOCKS = 10
KEEP_DAYS = 30


@dataclass(frozen=True)
class KeptLock:
    """A lock in the store. ``used`` is in seconds since 1970."""

    sha256: str
    used: float
    lock: Lock


def path(directory: Path, locked: Locked) -> Path:
    """Return the file of a package in the store ``directory``."""
    return directory / f"{locked.sha256}.deb"


def file_path(directory: Path, sha256: str) -> Path:
    """Return where the store has a file that is not from Debian."""
    return directory / f"{sha256}.file"


@contextlib.contextmanager
def opened(directory: Path) -> Iterator[None]:
    """Let only this process change the store. All functions below need this."""
    with file_locks.held(directory / ".lock"):
        (directory / "locks").mkdir(exist_ok=True)
        yield


def keep(directory: Path, content: Lock, users: Sequence[Path] = ()) -> None:
    """Record that a lock was used now. Its packages stay at least while one of ``users`` exists."""
    data = lock.dump(content)
    sha256 = hashlib.sha256(data).hexdigest()
    file = directory / f"locks/{sha256}.lock"
    if file.exists() and file.read_bytes() == data:
        cache.used(file)
    else:
        atomic.write(file, data)
    if users:
        lock_by_user = _users(directory) | {os.path.realpath(user): sha256 for user in users}
        present = {name: lock_by_user[name] for name in sorted(lock_by_user) if _may_exist(name)}
        atomic.write(directory / "users.json", json.dumps(present, indent=1).encode())


def kept(directory: Path, sources: Collection[str]) -> list[Locked]:
    """Return the packages in the store that were built from these source packages."""
    entries = _entries(directory) if sources else []
    by_hash = {package.sha256: package for entry in entries for package in entry.lock.everything}
    packages = (by_hash[sha256] for sha256 in sorted(by_hash))
    return [
        package
        for package in packages
        if package.source in sources and path(directory, package).exists()
    ]


def prune(directory: Path, now: float | None = None) -> None:
    """Remove the locks and packages that are not :func:`needed`."""
    now = time.time() if now is None else now
    atomic.sweep(directory)
    files = list(directory.glob("locks/*.lock"))
    # Reading all locks takes too long for each build, and nothing can be removed before this.
    if len(files) <= KEEP_LOCKS or all(_is_recent(file.stat().st_mtime, now) for file in files):
        return
    try:
        in_use = _in_use(directory)
    except PermissionError:  # a release in another user's repository may need any lock
        return
    entries = _entries(directory)
    staying = needed(entries, in_use, now)
    for entry in entries:
        if entry not in staying:
            (directory / f"locks/{entry.sha256}.lock").unlink()
    # A lock that cannot be read, such as one of a later Proa, may need any package.
    if len(entries) == len(files):
        packages = {
            path(directory, package) for entry in staying for package in entry.lock.everything
        }
        hashes = {locked.sha256 for entry in staying for locked in entry.lock.all_files}
        others = {file_path(directory, sha256) for sha256 in hashes}
        for file in {*directory.glob("*.deb"), *directory.glob("*.file")} - packages - others:
            file.unlink()


def needed(entries: Sequence[KeptLock], in_use: Collection[str], now: float) -> list[KeptLock]:
    """Return the locks that stay: those in use, the recent ones, and those with held packages."""
    latest = sorted(entries, key=lambda entry: entry.used, reverse=True)
    staying = [
        entry
        for number, entry in enumerate(latest)
        if number < KEEP_LOCKS or _is_recent(entry.used, now) or entry.sha256 in in_use
    ]
    # A hold also covers the packages of an extension that the latest builds left out.
    holds = {hold for entry in staying for hold in entry.lock.holds.items()}
    present = {package for entry in staying for package in _held(entry.lock, holds)}
    for entry in latest:
        if more := _held(entry.lock, holds) - present:
            staying.append(entry)
            present |= more
    return staying


def _held(content: Lock, holds: Collection[tuple[str, str]]) -> set[str]:
    return {
        package.sha256
        for package in content.everything
        if (package.source, package.source_version) in holds
    }


def _is_recent(used: float, now: float) -> bool:
    return now - used < KEEP_DAYS * 24 * 3600


def _in_use(directory: Path) -> set[str]:
    """Return the locks of the users that exist, and of the releases in the repository."""
    lock_files = paths.glob(directory.parent, f"repository/targets/*/*.{lock.FILE}")
    # A removed release keeps its lock file, but not its image.
    published = (file for file in lock_files if paths.glob(file.parent, f"*.{USR}"))
    users = (sha256 for name, sha256 in _users(directory).items() if _may_exist(name))
    return {*users, *(file.name.partition(".")[0] for file in published)}


def _may_exist(name: str) -> bool:
    try:
        Path(name).stat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError | NotADirectoryError)
    return True


def _users(directory: Path) -> dict[str, str]:
    file = directory / "users.json"
    try:
        users: Mapping[str, str] = json.loads(file.read_bytes())
        return {**users}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError):
        hint = f"restore it, or remove it and lose packages that were not used for {KEEP_DAYS} days"
        raise UserError(f"{file} is damaged", hint=hint) from None


def _entries(directory: Path) -> list[KeptLock]:
    entries = []
    for file in sorted(directory.glob("locks/*.lock")):
        with contextlib.suppress(UserError):
            entries.append(KeptLock(file.stem, file.stat().st_mtime, lock.read(file)))
    return entries
