"""The errors and exit statuses of commands that change a repository."""

from __future__ import annotations

from pathlib import Path

from proa.factory.payload import file as payload_file
from proa.wire.errors import UserError

# Exit status of commands that publish; documented in docs/reference/repository.md. 3 is KEYS_EXIT.
RELEASE_EXIT = payload_file.RELEASE_EXIT
TAKEN_EXIT = 5
LOCKED_EXIT = 6
UNKNOWN_EXIT = 7
REPOSITORY_EXIT = 8
PAYLOAD_EXIT = payload_file.PAYLOAD_EXIT
WRITE_EXIT = payload_file.WRITE_EXIT


class PublishError(UserError):
    """A release or a repository cannot be used. ``code`` is one of the exit statuses above."""


def damaged(path: Path, reason: str) -> PublishError:
    return PublishError(
        f"cannot use {path}: {reason}",
        hint="Restore the repository from a backup. Nothing was changed.",
        code=REPOSITORY_EXIT,
    )
