"""The error of a task, and how a task reports what it is doing."""

from __future__ import annotations

from dataclasses import dataclass

from proa.machine.system import CommandFailed
from proa.machine.system.files import FileProblem
from proa.machine.system.progress import Report
from proa.wire.errors import UserError

FAILURES = (UserError, FileProblem, CommandFailed, OSError)
"""The errors that end a task."""

_LAST_LINES = 20


class AppError(UserError):
    """An error with the ``output`` of a program. Only the output can contain secrets."""

    def __init__(self, message: str, *, hint: str | None = None, output: str = "") -> None:
        super().__init__(message, hint=hint)
        self.output = tuple(line[:1000] for line in output.strip().splitlines()[-_LAST_LINES:])


class Unavailable(AppError):
    """A registry does not answer, or the disk is full. The revision is not to blame."""


class Cancelled(UserError):
    """The owner has cancelled the change. It is no AppError, so that no fallback hides it."""


@dataclass(frozen=True)
class Reporter:
    """Where a task sends texts for the owner. They contain no secrets."""

    progress: Report
    """Receives what the task is doing now."""
    note: Report
    """Receives what the owner should know, even if the task succeeds."""
