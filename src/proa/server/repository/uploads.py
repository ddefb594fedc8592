"""Files that workstations upload in chunks, until a publication moves them into the repository.

They are in the repository's directory, which all server nodes share. The length of a file is how
much of it has arrived. Its content is verified when it is published.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from datetime import datetime, timedelta
from pathlib import Path

from proa import file_locks
from proa.server.repository.metadata import REPAIR, Unreadable
from proa.wire import publication
from proa.wire.errors import ErrorKind, UserError
from proa.wire.publication import MAX_DRAFT, SHA256, UPLOADS, Draft

KEPT_FOR = timedelta(days=1)
# The database and renewed signatures may need the same disk.
_RESERVE = 16 << 20


def append(repository: Path, sha256: str, size: int, offset: int, data: bytes) -> int:
    """Add ``data`` to an upload if it has ``offset`` bytes. Return how many it has afterwards."""
    path = _path(repository, sha256)
    if not 0 <= offset <= offset + len(data) <= size:
        raise UserError(f"the chunk is outside the {size} bytes of the file", kind=ErrorKind.USAGE)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab", buffering=0) as file:
            file_locks.lock(file.fileno())
            received = file.seek(0, os.SEEK_END)
            if received < size and size - received + _RESERVE > shutil.disk_usage(path).free:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            os.utime(path)
            return received + file.write(data) if received == offset else received
    except OSError as error:
        raise UserError(
            f"the server cannot store the upload in {repository}: {error.strerror}",
            hint="Fix the cause and repeat the command. The repository is unchanged.",
            kind=ErrorKind.CANNOT_WRITE,
        ) from None


def read_draft(repository: Path, sha256: str) -> Draft:
    """Return an uploaded draft."""
    path = _path(repository, sha256)
    try:
        with path.open("rb") as file:
            return publication.load(file.read(MAX_DRAFT))
    except FileNotFoundError:
        raise UserError(
            "the draft was not uploaded", hint="Repeat the command.", kind=ErrorKind.USAGE
        ) from None
    except OSError as error:
        raise Unreadable(repository, error, REPAIR) from None
    except (ValueError, RecursionError) as error:
        discard(repository, sha256)
        raise UserError(
            f"invalid draft: {error}", hint="Repeat the command.", kind=ErrorKind.USAGE
        ) from None


def discard(repository: Path, sha256: str) -> None:
    """Delete an upload."""
    _path(repository, sha256).unlink(missing_ok=True)


def clean(repository: Path, now: datetime) -> None:
    """Delete the uploads that nobody has continued for a day."""
    for path in (repository / UPLOADS).glob("*"):
        with contextlib.suppress(OSError):  # another node was faster
            if path.stat().st_mtime < (now - KEPT_FOR).timestamp():
                path.unlink()


def _path(repository: Path, sha256: str) -> Path:
    if not SHA256.fullmatch(sha256):
        raise UserError(
            "an upload must be named by its sha256, in lower-case hex digits", kind=ErrorKind.USAGE
        )
    return repository / UPLOADS / sha256
