"""Read ``.dockerignore``, so that a build context is sent without what Docker leaves out."""

from __future__ import annotations

import posixpath
import re
from dataclasses import dataclass

_TOKEN = re.compile(r"\*\*/?|\[[^\]]+\]|\\.|.")
_WILDCARDS = {"**/": "(.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


@dataclass(frozen=True)
class _Rule:
    pattern: re.Pattern[str]
    is_exception: bool
    fixed_start: str
    """The part of the pattern before its first wildcard."""


class Ignored:
    """The rules of a ``.dockerignore`` file. Paths are relative to the build context."""

    def __init__(self, text: str) -> None:
        lines = (line.strip() for line in text.splitlines() if not line.startswith("#"))
        self._rules = [_rule(line) for line in lines if line.removeprefix("!")]

    def __contains__(self, path: str) -> bool:
        matching = [rule for rule in self._rules if rule.pattern.fullmatch(path)]
        return bool(matching) and not matching[-1].is_exception

    def has_exception_in(self, directory: str) -> bool:
        """Return whether an ignored directory may contain a file that is not ignored."""
        inside = f"{directory}/"
        return any(
            rule.fixed_start.startswith(inside) or inside.startswith(rule.fixed_start)
            for rule in self._rules
            if rule.is_exception
        )


def _rule(line: str) -> _Rule:
    pattern = posixpath.normpath(line.removeprefix("!").strip()).lstrip("/")
    expression = "".join(map(_translate, _TOKEN.findall(pattern)))
    try:
        compiled = re.compile(f"{expression}(/.*)?", re.DOTALL)
    except re.error:  # Docker reports it during the build
        compiled = re.compile(re.escape(pattern))
    return _Rule(compiled, line.startswith("!"), re.split(r"[*?\[\\]", pattern)[0])


def _translate(token: str) -> str:
    if token.startswith("[") and len(token) > 1:
        return token
    return _WILDCARDS.get(token) or re.escape(token[-1])
