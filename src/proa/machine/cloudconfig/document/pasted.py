"""Warn about text that looks right to its author, but means something else to a program."""

from __future__ import annotations

import re
from collections.abc import Iterator

from proa.machine.cloudconfig.document import INVISIBLE, ODD_SPACES, Problem

_LOOKALIKES = (
    (f"[{ODD_SPACES}]", "replace it by a normal space"),
    (f"[{INVISIBLE}]", "remove it"),
    # Within prose, typographic quotes and dashes are intended.
    (r"(?:(?<=[:-] )|(?<=[\[=]))[\u2018\u201c\u201d\u201e]", "quote with \" or ' instead"),
    (r"(?:^|(?<=  ))[\u2013\u2014\u2212](?= )|(?<= )[\u2013\u2014\u2212](?=[a-z-])", 'use "-"'),
)
_VARIABLE = (
    r"\{[{%]-? *(?:if +|(?:set|for) +\w+ *(?:=|in) *)?"
    r"(?:(?:ds|v1)[.\[]|(?:local_hostname|instance_id|availability_zone|cloud_name)\b)"
)
"""Only the variables of cloud-init: Docker, Ansible and others use ``{{ … }}`` for their own."""


def lookalikes(text: str) -> Iterator[Problem]:
    """Yield a warning for each kind of character that web pages and word processors put in."""
    from unicodedata import name  # a large module, which templates do not need

    for pattern, advice in _LOOKALIKES:
        if match := _first(pattern, text):
            character, line, column = match
            what = f"{name(character).lower()} (U+{ord(character):04X})"
            yield Problem("warning", f"{what}, as in copied text; {advice}", line, column)


def unrendered(text: str) -> Iterator[Problem]:
    """Yield a warning if a text that is not a template uses the variables of one."""
    if match := _first(_VARIABLE, text):
        message = '{{ … }} is not replaced: the first line must be "## template: jinja"'
        yield Problem("warning", message, *match[1:])


def _first(pattern: str, text: str) -> tuple[str, int, int] | None:
    """Return the first match outside comment lines, with its line and column."""
    search = re.compile(pattern).search
    for number, line in enumerate(text.split("\n"), 1):
        is_comment = line.lstrip(" \t").startswith("#") and not line.startswith("#!")
        if not is_comment and (match := search(line)):
            return match[0], number, match.start() + 1
    return None
