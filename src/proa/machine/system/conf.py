"""Read ``KEY=value`` files that people write, however their editor has saved them.

A line either has the effect that its author meant, or is reported. Reports never repeat a value,
which may be a secret. For files that programs write, see ``assignments``.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from proa.machine.system.assignments import unquoted
from proa.wire.text import decode, plain

_LINE = r"(?ai)(?:export\s+)?([a-z_][\w-]*)\s*(?:=|:(?!//))(.*)"
# In a URL, "#" can be part of a password or a token, and a user can be DOMAIN\name.
_URL = r"""((?:[^\s"'#]*://|[\w.-]+(?=\\\S*@))(?:[^\s"'\\]|\\\w)*)(\s+#.*)?"""


def parse(content: bytes, valid_keys: Collection[str]) -> tuple[dict[str, str], list[str]]:
    """Return the values of ``valid_keys``, and a warning for each line that is ignored."""
    keys = {key.upper(): key for key in valid_keys}
    values = {}
    warnings = []
    for number, line in enumerate(map(str.strip, plain(decode(content)).splitlines()), 1):
        if not line or line.startswith(("#", ";")):
            continue
        if not (match := re.fullmatch(_LINE, line)):
            problem = "it is not KEY=value"
        elif (name := match[1].upper().replace("-", "_")) not in keys:
            from difflib import get_close_matches  # only for mistakes

            problem = f"Proa has no setting {match[1]}"
            if close := get_close_matches(name, keys, 1, 0.75):
                problem += f"; did you mean {keys[close[0]]}?"
        elif (value := _value(match[2])) is None:
            problem = f"the value of {keys[name]} has an unclosed quote"
        else:
            values[keys[name]] = value
            continue
        warnings.append(f"line {number} is ignored: {problem}")
    return values, warnings


def _value(text: str) -> str | None:
    text = text.strip().removesuffix(";")
    if url := re.fullmatch(_URL, text):
        return url[1]
    return unquoted(text)
