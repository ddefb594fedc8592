"""Read the nodes of a document as the types that keys need, and collect problems.

A value that cannot be used is an *error*, which rejects the whole document, or it is skipped with
a *warning*. A cloud-config is rejected only for the keys where skipping a value would be dangerous.

Texts taken from the document are quoted in a problem only where they cannot be a secret.
"""

from __future__ import annotations

import re

from proa.machine.cloudconfig.absent import Survey
from proa.machine.cloudconfig.document import Level, Problem, printable
from proa.machine.cloudconfig.document.parse import Items, Node, Table, Text

MAX_PROBLEMS = 100
"""Most problems to report; more are only counted."""


class Problems:
    """The problems of one document. If it is ``strict``, every invalid value rejects it.

    With ``strict_translations``, that holds for the values that come from another format.
    """

    def __init__(self, strict: bool = False, strict_translations: bool = False) -> None:
        self.strict = strict
        self.strict_translations = strict_translations
        self.problems: list[Problem] = []
        self.omitted = 0
        self.worst_omitted: Level = "warning"
        self.survey = Survey()
        """What the document uses and brings, to warn about things that Proa lacks."""
        self.unpacked = 0
        """Bytes that were decompressed so far. The limit is for the whole document."""

    def add(self, node: Node, problem: Problem) -> None:
        if len(self.problems) < MAX_PROBLEMS:
            self.problems.append(node.place.locate(problem))
            return
        self.omitted += 1
        if problem.level == "error":
            self.worst_omitted = "error"

    def sorted_problems(self) -> tuple[Problem, ...]:
        """Return the problems by line, and the number of others."""
        problems = sorted(dict.fromkeys(self.problems), key=lambda p: (p.line, p.column))
        if self.omitted:
            problems.append(Problem(self.worst_omitted, f"and {self.omitted} more problems"))
        return tuple(problems)


class Value:
    """A node with its full key. The node of a missing value is ``None``: it has no problems."""

    rejected = False
    misspelt = False

    def __init__(
        self, problems: Problems, node: Node | None, key: str = "", strict: bool = False
    ) -> None:
        self.problems = problems
        self.node = node
        self.key = node.key if node and node.key else key
        self.strict = (
            strict or problems.strict or (problems.strict_translations and self.translated)
        )
        if isinstance(node, Text) and node.pitfall:
            self.advise(node.pitfall)

    @property
    def null(self) -> bool:
        return self.node is None or (isinstance(self.node, Text) and self.node.null)

    @property
    def translated(self) -> bool:
        """Whether its author wrote it in another format, such as Ignition."""
        return bool(self.node and self.node.key)

    @property
    def plain(self) -> bool:
        """Whether this is a scalar without quotes."""
        return isinstance(self.node, Text) and self.node.plain

    @property
    def word(self) -> str:
        """A scalar in lower case, to compare it with keywords. It is empty for other nodes."""
        return self.node.text.lower() if isinstance(self.node, Text) and not self.null else ""

    @property
    def quoted(self) -> str:
        """A scalar as messages show it: without the login and the query of a URL."""
        if not isinstance(self.node, Text):
            return ""
        scheme, slashes, rest = self.node.text.partition("://")
        _, at, rest = rest.rpartition("@")
        rest, query, _ = rest.partition("?")
        shown = f"{scheme}{slashes}{at and '…@'}{rest}{query and '?…'}"
        return f'"{printable(shown)}"'

    # Each of these reports a node of another type, and then returns nothing.

    def text(self) -> str | None:
        if isinstance(self.node, Text):
            return None if self.node.null else self.node.text
        self.reject(f"must be a string{colon_hint(self.node)}")
        return None

    def items(self) -> list[Value]:
        if isinstance(self.node, Items):
            nodes = enumerate(self.node.items)
            return [Value(self.problems, n, f"{self.key}[{i}]", self.strict) for i, n in nodes]
        if not self.null:
            self.reject(f"must be a list{self._list_hint()}")
        return []

    def _list_hint(self) -> str:
        node = self.node
        first = node.entries[0][0] if isinstance(node, Table) and node.entries else node
        has_dash = isinstance(first, Text) and re.match("-[A-Za-z/[]", first.text)
        return "; add a space after the dash" if has_dash else ""

    def entries(self) -> tuple[tuple[Text, Node], ...]:
        if isinstance(self.node, Table):
            return self.node.entries
        if not self.null:
            self.reject("must be a mapping (key: value)")
        return ()

    def pairs(self) -> list[tuple[Value, Value]]:
        """Return the keys and values of a mapping whose keys the author chooses."""
        return [
            (self.part(word.text, word), self.below(node, printable(word.text)))
            for word, node in self.entries()
        ]

    def below(self, node: Node | None, name: str, strict: bool = False) -> Value:
        """Return the value of a key in this mapping."""
        if isinstance(node, Text) and node.null:  # as in {root:PASSWORD}, which is only a key
            name = re.sub("(?<=[:=]).+", "…", name)
        key = f"{self.key}.{name}" if self.key else name
        return Value(self.problems, node, key, self.strict or strict)

    def part(self, text: str, at: Node | None = None) -> Value:
        """Return a piece of this value, such as one word, to read it with a type."""
        at = at or self.node
        node = Text(text, at.line, at.column, place=at.place, key=at.key) if at else None
        return Value(self.problems, node, self.key, self.strict)

    # A reason follows the key; a message is complete.

    def reject(self, reason: str) -> None:
        self.error(f"{self.key or 'the document'} {reason}")

    def advise(self, reason: str) -> None:
        self.warn(f"{self.key} {reason}")

    def error(self, message: str) -> None:
        """Report that the value cannot be used. If it is strict, this rejects the document."""
        self.rejected = True
        if not self.strict:
            self.warn(f"{message}; ignored")
        elif node := self.node:
            self.problems.add(node, Problem("error", message, node.line, node.column, self.key))

    def warn(self, message: str, suggestion: str = "") -> None:
        if node := self.node:
            problem = Problem("warning", message, node.line, node.column, self.key, suggestion)
            self.problems.add(node, problem)


def colon_hint(node: Node | None) -> str:
    """Return a hint for a string that YAML reads as a mapping."""
    if not isinstance(node, Table) or len(node.entries) != 1:
        return ""
    key, value = node.entries[0]
    in_braces = key.column > node.column and isinstance(value, Text) and value.null
    return "; quote values that " + ("start with {" if in_braces else 'contain ": "')
