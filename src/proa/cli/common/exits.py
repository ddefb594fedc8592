"""The table of exit statuses at the end of a command's help."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from typing import Any

from proa.wire.errors import ErrorKind

_WIDTH = 100


def usual(*kinds: ErrorKind) -> dict[Any, str]:
    """Return the rows for errors that need no explanation from the command."""
    return {kind: kind.meaning for kind in kinds}


def table(meanings: Mapping[Any, str]) -> str:
    """Return a table for the help. The keys are kinds of errors, or the statuses of results."""
    rows = {0: "success", ErrorKind.USAGE.exit_status: ErrorKind.USAGE.meaning}
    for key, meaning in meanings.items():
        rows[key.exit_status if isinstance(key, ErrorKind) else key] = meaning
    lines = (
        textwrap.fill(meaning, _WIDTH, initial_indent=f"{status:4}  ", subsequent_indent=" " * 6)
        for status, meaning in sorted(rows.items())
    )
    return "exit status:\n" + "\n".join(lines) + "\n"
