"""Lock, read and write the files of a repository."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tuf.api.exceptions import RepositoryError as TufError
from tuf.api.metadata import (
    Metadata,
    Root,
    Snapshot,
    TargetFile,
    Targets,
    Timestamp,
)

from proa import file_locks, paths
from proa.factory import atomic
from proa.factory.signing import keys
from proa.factory.signing.errors import PublishError, damaged
from proa.wire.errors import ErrorKind


@dataclass(frozen=True)
class State:
    """The current metadata of a repository. ``signers`` are the keys that signed ``targets``."""

    root: Root
    targets: Targets
    snapshot: Snapshot
    timestamp: Timestamp
    signers: frozenset[str]


@contextlib.contextmanager
def locked(repository: Path, seconds: float = 30, *, must_exist: bool = False) -> Iterator[None]:
    # Locking creates the directory.
    if must_exist and not paths.is_dir(repository / "metadata"):
        raise _missing(repository)
    busy = PublishError(
        f"another command is changing {repository}",
        hint="Retry when it has finished. Nothing was changed.",
        kind=ErrorKind.LOCKED,
    )
    try:
        with file_locks.held(repository / ".lock", mode=0o600, busy=busy, timeout=seconds):
            yield
    except OSError as error:
        raise PublishError(
            f"cannot write {repository}: {error.strerror or error}",
            hint="Fix the cause and repeat the command. The repository is unchanged.",
            kind=ErrorKind.CANNOT_WRITE,
        ) from None


def find(repository: Path, pattern: str) -> list[Path]:
    """Return the matching paths of a repository. Raises PublishError if some cannot be listed."""
    try:
        return paths.glob(repository, pattern)
    except OSError as error:
        raise PublishError(
            f"cannot read the repository {repository}: {error.filename}: {error.strerror}",
            hint="Check its disk and its permissions, and repeat the command.",
            kind=ErrorKind.REPOSITORY,
        ) from None


def load_state(repository: Path, trusted: Sequence[Metadata[Root]] | None) -> State | None:
    """Read and verify the current metadata. Return None if nothing was published yet.

    The repository's roots must match those in ``trusted``, if given.
    """
    folder = repository / "metadata"
    root: Root | None = None
    while paths.exists(path := folder / f"{root.version + 1 if root else 1}.root.json"):
        root = keys.load_root(path, root).signed
        if trusted is not None and (
            len(trusted) < root.version or trusted[root.version - 1].signed != root
        ):
            raise PublishError(
                f"{repository} was created with other keys: root {root.version} does not match",
                hint="Pass the keys that it was created with (--keys), or choose another --repo.",
                kind=ErrorKind.OTHER_REPOSITORY,
            )
    if not paths.exists(folder / "timestamp.json"):
        return None
    if root is None:
        raise damaged(folder / "1.root.json", "it is missing")
    # After an interrupted rotation, signatures can be from the new root, which is not published.
    roots = [root] if trusted is None else [root, trusted[-1].signed]
    timestamp = _read(folder / "timestamp.json", Timestamp, roots).signed
    number = timestamp.snapshot_meta.version
    snapshot = _read(folder / f"{number}.snapshot.json", Snapshot, roots).signed
    number = snapshot.meta["targets.json"].version
    targets = _read(folder / f"{number}.targets.json", Targets, roots)
    return State(root, targets.signed, snapshot, timestamp, signers_of(targets, roots))


def signers_of(metadata: Metadata[Targets], roots: Sequence[Root]) -> frozenset[str]:
    """Return the IDs of the targets keys in ``roots`` whose signatures are valid."""
    data = metadata.signed_bytes
    signatures = metadata.signatures
    results = (root.get_verification_result("targets", data, signatures) for root in roots)
    return frozenset(key_id for result in results for key_id in result.signed)


def _read[Role: (Root, Snapshot, Targets, Timestamp)](
    path: Path, kind: type[Role], roots: Sequence[Root]
) -> Metadata[Role]:
    try:
        metadata = Metadata[Role].from_bytes(path.read_bytes())
    except (OSError, TufError) as error:
        raise damaged(path, str(error)) from None
    if not isinstance(metadata.signed, kind):
        raise damaged(path, f"it is not {kind.type} metadata")
    for root in roots:
        with contextlib.suppress(TufError):
            root.verify_delegate(kind.type, metadata.signed_bytes, metadata.signatures)
            return metadata
    raise damaged(path, "it is not signed by the keys in the root")


def current_state(repository: Path, trusted: Sequence[Metadata[Root]] | None = None) -> State:
    if (state := load_state(repository, trusted)) is None:
        raise _missing(repository)
    return state


def _missing(repository: Path) -> PublishError:
    return PublishError(
        f"there is no repository in {repository}",
        hint="Create one with `proa publish RELEASE --repo DIR`, or set its path with --repo.",
        kind=ErrorKind.REPOSITORY,
    )


def write_metadata(repository: Path, files: Sequence[tuple[str, bytes]]) -> None:
    folder = repository / "metadata"
    folder.mkdir(parents=True, exist_ok=True)
    for name, data in files:
        atomic.write(folder / name, data)


def target_path(repository: Path, target: TargetFile) -> Path:
    """Return the file of a target in the repository."""
    name, _, file = target.path.partition("/")
    return repository / "targets" / name / f"{target.hashes['sha256']}.{file}"


def copy_target(source: Path, target: TargetFile, repository: Path) -> None:
    """Copy a file into the repository, unless an interrupted publish already did."""
    expected = target.hashes["sha256"]
    path = target_path(repository, target)
    path.parent.mkdir(parents=True, exist_ok=True)
    if paths.exists(path) and atomic.digest(path).sha256 == expected:
        return

    def accept(copied: atomic.Digest) -> None:
        if copied.sha256 != expected:
            raise PublishError(
                f"{source} changed while it was being published",
                hint="Stop what writes to it, and publish again. Nothing was published.",
                kind=ErrorKind.INVALID_RELEASE,
            )

    atomic.copy(source, path, accept=accept)
