"""Recognise scalars that YAML reads differently from what their author meant."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

# Lines that must end where they do: in scripts, units and PEM files.
_WHOLE_LINE = r"#.*|.* \\|.*<<-? ?['\"]?[A-Z]+['\"]?|\[[A-Za-z]+\]|-----BEGIN [A-Z ]+-----"
# One of these may start a line that was folded on purpose, but two in a row are separate lines.
_ONE_PER_LINE = (
    r"[A-Za-z_][\w.-]*(=\S*| = .*)",  # settings
    r"[a-z_][\w.-]*:[^\s/]\S*",  # passwords
    r"(sudo )?(cd|chmod|chown|cp|curl|echo|export|mkdir|mv|rm|sed|set|sleep|systemctl|touch) .*",
)


def pitfall(event: Any, lines: Sequence[str]) -> str:
    """Return a warning about a scalar event of PyYAML, to follow its key; usually none."""
    text: str = event.value
    start = event.start_mark
    end = event.end_mark
    if not event.style and end.line < len(lines):
        after = lines[end.line][end.column : end.column + 3]
        is_open = text.count('"') % 2 or text.count("'") % 2
        is_password = "passw" in lines[start.line][max(start.column - 12, 0) : start.column]
        if after.startswith(" #") and (
            is_open or (after[2:].strip() and (is_password or not text))
        ):
            return 'ends at " #", which starts a comment in YAML; quote the value'
        if event.anchor and not text:
            return "is empty, because & starts an anchor in YAML; quote the value"
        if event.tag == "!":
            return 'loses its "!", which starts a tag in YAML; quote the value'
    if event.style == "|" or end.line == start.line:
        return ""
    first, second = _joined_lines(event, lines)
    if not event.style and second.startswith("- "):
        return "continues with the next item; indent all items of a list equally"
    if second and _needs_line_break(first, second, text):
        return 'is joined into one line by YAML; start it with "|" to keep the line breaks'
    return ""


def _joined_lines(event: Any, lines: Sequence[str]) -> tuple[str, str]:
    """Return the first two lines of a scalar if YAML joined them, or empty strings."""
    start = event.start_mark
    at, column = (start.line + 1, 0) if event.style == ">" else (start.line, start.column)
    if at + 1 >= len(lines):
        return "", ""
    first = lines[at][column:].strip().lstrip("\"'")
    second = lines[at + 1].strip().rstrip("\"'")
    return (first, second) if event.value.startswith(f"{first} {second}") else ("", "")


def _needs_line_break(first: str, second: str, text: str) -> bool:
    if first.endswith(("&", "|", ";")):
        return False
    if re.match(r"(\w+=[^\s'\"]* )+[\w./-]+(\s|$)", text):  # variables, and then their command
        return False
    return re.fullmatch(_WHOLE_LINE, first) is not None or any(
        re.fullmatch(kind, first) and re.fullmatch(kind, second) for kind in _ONE_PER_LINE
    )
