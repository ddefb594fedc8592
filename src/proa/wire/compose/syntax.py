"""Parse YAML as Compose does, and remember where each key is in the text.

Its parser accepts more than PyYAML, and follows YAML 1.2, where ``on`` and ``22:22`` are text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import yaml

from proa.wire.errors import ErrorKind, UserError

_ANCHOR = re.compile(r"[&*]([^\s\0,:\[\]{}]+)")
_UNQUOTED = re.compile(r"\s*[\w.-]+: +(@|\*(?=[/ ]))")
"""The start of a schedule, such as ``@daily`` or ``*/15``."""
_CONSTANTS: dict[str, object] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}


class InvalidYaml(UserError):
    """A text is not YAML. ``line`` is 0 if it is unknown."""

    def __init__(self, message: str, line: int) -> None:
        super().__init__(message, kind=ErrorKind.USAGE)
        self.line = line


@dataclass(frozen=True, order=True)
class Edit:
    """Replaces a part of a text."""

    start: int
    end: int
    text: str


class Keys(dict[str, Any]):
    """A mapping. ``nodes`` has each key and its value, and also those that ``<<`` has hidden."""

    def __init__(self, *, is_override: bool) -> None:
        super().__init__()
        self.is_override = is_override
        self.nodes: list[tuple[yaml.Node, yaml.Node]] = []


class Replacement(list[Any]):
    """A list with ``!override`` or a value with ``!reset``. Earlier files add nothing to it."""


@dataclass(frozen=True)
class Parsed:
    """The content of a file."""

    documents: list[Any]
    edits: list[Edit]
    """They remove the syntax that the parser of Compose 2 lacks."""


def parse(text: str, name: str) -> Parsed:
    """Return the documents in a text, or raise :class:`InvalidYaml`."""
    loader = _Loader(text.replace("\t", " "))  # Compose accepts tabs between values
    documents = []
    try:
        while loader.check_node():
            documents.append(_value(loader.get_node(), {}))
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        unquoted = _UNQUOTED.match("".join(text.split("\n")[line - 1 : line]))
        problem = f"quote values that start with {unquoted[1]}" if unquoted else error.problem
        raise InvalidYaml(f"{name}:{line}: {problem}", line) from None
    except (ValueError, OverflowError, RecursionError):
        raise InvalidYaml(f"{name} is not a Compose file", 0) from None
    return Parsed(documents, loader.edits)


def mapping(value: object) -> Mapping[str, Any]:
    """Return a value if it is a mapping, or else an empty one."""
    return value if isinstance(value, dict) else {}


def entries(value: object) -> list[Any]:
    """Return a value that may be a list, a single entry or nothing as a list."""
    return value if isinstance(value, list) else [] if value is None else [value]


class _Loader(yaml.BaseLoader):
    ESCAPE_REPLACEMENTS: ClassVar = {**yaml.BaseLoader.ESCAPE_REPLACEMENTS, "'": "'"}  # type: ignore[misc]

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.edits: list[Edit] = []
        self._text = text
        self._is_in_plain = False

    def check_printable(self, data: str) -> None:
        """Leave that to Compose."""

    def compose_node(self, parent: Any, index: Any) -> Any:
        if not self.check_event(yaml.AliasEvent):
            self.anchors.pop(self.peek_event().anchor, None)  # type: ignore[no-untyped-call]
        return super().compose_node(parent, index)

    def compose_document(self) -> Any:
        anchors = self.anchors  # later documents can use them
        node = super().compose_document()
        self.anchors = anchors
        return node

    def scan_anchor(self, TokenClass: Any) -> Any:
        found = _ANCHOR.match(self._text, self.index)
        if found is None or re.fullmatch(r"[\w-]+", found[1], re.ASCII):
            return super().scan_anchor(TokenClass)  # type: ignore[no-untyped-call]
        self.edits.append(Edit(*found.span(1), found[1].encode().hex()))
        start = self.get_mark()
        self.forward(len(found[0]))
        return TokenClass(found[1], start, self.get_mark())

    def check_key(self) -> bool:
        return self.peek(1) in "\0 \r\n"

    def check_value(self) -> bool:
        follows_key = bool(self.flow_level) and not self.allow_simple_key
        return follows_key or self.peek(1) in "\0 \r\n"

    def check_plain(self) -> bool:
        return self.peek() in "?:" or super().check_plain()

    def scan_plain(self) -> Any:
        self._is_in_plain = True
        token: Any = super().scan_plain()
        self._is_in_plain = False
        if not token.value:
            raise yaml.MarkedYAMLError(None, None, "expected a value", token.start_mark)
        if self.flow_level and ("?" in token.value or token.value.startswith(":")):
            quoted = json.dumps(token.value, ensure_ascii=False)
            self.edits.append(Edit(token.start_mark.index, token.end_mark.index, quoted))
        return token

    def peek(self, index: int = 0) -> str:
        character: str = super().peek(index)
        # Between brackets, PyYAML would end a value at a question mark.
        return "_" if character == "?" and self._is_in_plain else character


def _value(node: Any, known: dict[int, Any]) -> Any:
    """Return the value of a node. ``known`` keeps aliases from being expanded many times."""
    if id(node) not in known:
        known[id(node)] = _new_value(node, known)
    return known[id(node)]


def _new_value(node: Any, known: dict[int, Any]) -> Any:
    if node.tag == "!reset":
        return Replacement()
    if isinstance(node, yaml.MappingNode):
        return _keys(node, known)
    if isinstance(node, yaml.SequenceNode):
        items = [_value(item, known) for item in node.value]
        return Replacement(items) if node.tag == "!override" else items
    if node.style is not None:
        return node.value
    if re.fullmatch(r"0|-?[1-9][0-9]{0,18}", node.value):
        return int(node.value)
    return _CONSTANTS.get(node.value, node.value)


def _keys(node: yaml.MappingNode, known: dict[int, Any]) -> Keys:
    keys = Keys(is_override=node.tag == "!override")
    for key, value in node.value:
        if key.value != "<<":
            keys[str(key.value)] = _value(value, known)
            keys.nodes.append((key, value))
            continue
        for merged in filter(lambda entry: isinstance(entry, Keys), entries(_value(value, known))):
            keys |= {name: merged[name] for name in merged if name not in keys}
            keys.nodes = list(dict.fromkeys([*keys.nodes, *merged.nodes]))
    return keys
