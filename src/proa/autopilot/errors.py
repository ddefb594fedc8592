"""Report which part of a step has failed, in one line and with an exit status of the autopilot."""

from __future__ import annotations

import contextlib
import re
import textwrap
from collections.abc import Iterator

from proa.wire.errors import ErrorKind, UserError

# The exit statuses of other kinds mean something else for `proa autopilot`.
_KEPT_KINDS = (
    ErrorKind.KEYS,
    ErrorKind.MISSING_PACKAGE,
    ErrorKind.DENIED,
    ErrorKind.UNREACHABLE,
    ErrorKind.MIRROR,
)
_MAX_LENGTH = 600


class StepError(UserError):
    """Locking, building, publishing, fetching or pruning has raised the error ``cause``."""

    def __init__(self, summary: str, cause: UserError) -> None:
        self.cause = cause
        self.reason = _in_one_line(cause)
        kind = cause.kind if cause.kind in _KEPT_KINDS else ErrorKind.FAILED
        super().__init__(f"{summary}: {self.reason}", kind=kind)


@contextlib.contextmanager
def explained(summary: str) -> Iterator[None]:
    """Turn a :class:`UserError` into a :class:`StepError` that starts with ``summary``."""
    try:
        yield
    except UserError as error:
        raise StepError(summary, error) from None


def _in_one_line(error: UserError) -> str:
    lines = f"{error.message}\n{error.hint}" if error.hint else error.message
    separated = re.sub(r"(?<![.:,;\s])\n", "; ", lines)
    return textwrap.shorten(separated, _MAX_LENGTH)
