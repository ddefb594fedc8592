"""Parse a document into a tree of texts with their lines, or raise :class:`Refused`.

Scalars stay as their author wrote them, and the reader of each key converts them. So
``permissions: 0644``, ``reboot-strategy: off`` and ``hostname: 0123`` mean what they look like,
unlike in YAML 1.1.

Everything is limited: bytes, depth, and the weight of the tree with its aliases expanded.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Iterable, Iterator
from typing import Any

from proa.machine.cloudconfig.document import INVISIBLE, ODD_SPACES, Problem, Refused, printable
from proa.machine.cloudconfig.document.yaml_pitfalls import pitfall
from proa.wire.record import dataclass, replace

MAX_DEPTH = 32
MAX_WEIGHT = 100_000
"""Nodes of the expanded tree, plus one for each 100 characters of text (about 10 MB of text)."""

_IN, _OUT = 1 << 16, 1 << 20
"""Most bytes of gzip data to decompress at once, and most bytes of the result."""

# The characters that YAML 1.1 does not allow in a stream (§4.1), but for the surrogates, which no
# UTF-8 has. In two sets: one that holds many and reaches far takes 3 ms to compile, at each boot.
_UNPRINTABLE = "[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x84\x86-\x9f]|[\ufffe\uffff]"


@dataclass(frozen=True)
class Place:
    """Where a text is in the document that contains it.

    ``name`` is the part of the document, "" for the whole. ``before`` is the number of lines before
    the text, and ``at`` the line on which the part begins. If the text was ``encoded``, its lines
    are not lines of the document.
    """

    name: str = ""
    before: int = 0
    at: int = 0
    encoded: bool = False

    def inside(self, name: str, before: int | None, at: int) -> Place:
        """Return the place of a part of this text, on line ``at`` and after ``before`` lines.

        ``before`` is ``None`` if the part is encoded.
        """
        name = f"{self.name}, {name}" if self.name else name
        at = self.at if self.encoded else self.before + at
        if self.encoded or before is None:
            return Place(name, 0, at, encoded=True)
        return Place(name, self.before + before, at)

    def locate(self, problem: Problem) -> Problem:
        """Return a problem of this text as a problem of the document."""
        name = self.name
        line = problem.line
        column = problem.column
        line += self.before if line else 0
        if self.encoded or not line:
            name = f"{name}, line {line}" if line else name
            line = self.at
            column = 0
        message = f"{name}: {problem.message}" if name else problem.message
        return replace(problem, message=message, line=line, column=column)


WHOLE = Place()


@dataclass(frozen=True, slots=True)
class Text:
    """A scalar. ``plain`` means unquoted; ``binary`` holds the bytes of a ``!!binary``.

    ``repeats`` is the line on which the mapping first used this key.
    """

    text: str
    line: int
    column: int
    weight: int = 1
    plain: bool = False
    binary: bytes | None = None
    repeats: int = 0
    place: Place = WHOLE
    key: str = ""
    pitfall: str = ""
    """A warning if YAML made something else of it than its author seems to mean."""

    @property
    def null(self) -> bool:
        return self.plain and self.text in ("", "~", "null", "Null", "NULL")


@dataclass(frozen=True, slots=True)
class Items:
    """A sequence."""

    items: tuple[Node, ...]
    line: int
    column: int
    weight: int = 1
    place: Place = WHOLE
    key: str = ""


@dataclass(frozen=True, slots=True)
class Table:
    """A mapping. Keys are as written; :func:`canonical` gives the name they are looked up by."""

    entries: tuple[tuple[Text, Node], ...]
    line: int
    column: int
    weight: int = 1
    place: Place = WHOLE
    key: str = ""


Node = Text | Items | Table
"""A node that was translated from another format has the ``key`` that its author wrote, such as
``storage.files[0].path``. Problems are reported under that name."""


def canonical(key: str) -> str:
    """Return the name of a key, in which ``-`` and ``_`` are the same."""
    return key.replace("-", "_")


# Bytes.


def decode(data: bytes) -> str:
    """Decode UTF-8 with any line ends; raise :class:`Refused` with the line if it is invalid."""
    check_not_utf16(data)
    try:
        text = data.removeprefix(b"\xef\xbb\xbf").decode("utf-8")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise Refused("this is not UTF-8 text; save it as UTF-8", line) from None
    text = text.replace("\r\n", "\n")
    if match := re.search(_UNPRINTABLE, text):
        line = text.count("\n", 0, match.start()) + 1
        column = match.start() - text.rfind("\n", 0, match.start())
        raise Refused(f"the character U+{ord(match[0]):04X} is not allowed in YAML", line, column)
    return text


def check_not_utf16(data: bytes) -> None:
    """Raise :class:`Refused` for what PowerShell's ``>`` and Notepad's "Unicode" write."""
    if data.startswith((b"\xff\xfe", b"\xfe\xff")) or (data[1:8:2] == bytes(4) and data[0]):
        raise Refused("this is UTF-16; save it as UTF-8", 1, 1)


def gunzip(data: bytes, limit: int) -> bytes:
    """Decompress gzip data of at most ``limit`` bytes, or raise :class:`Refused`."""
    unpacked = bytearray()
    for piece in decompress((data,)):
        unpacked += piece
        if len(unpacked) > limit:
            raise Refused(f"the decompressed data is larger than {limit // 1024} KiB")
    return bytes(unpacked)


def decompress(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Decompress gzip data (RFC 1952) of one or more members."""
    import zlib  # few documents are compressed

    stream = zlib.decompressobj(wbits=31)
    # Short pieces, because the end of each member costs a copy of the rest of its piece.
    short = (piece[at : at + _IN] for piece in pieces for at in range(0, len(piece), _IN))
    try:
        for piece in short:
            while piece:
                if stream.eof:
                    piece = piece.lstrip(b"\0")
                    if not piece:
                        break
                    stream = zlib.decompressobj(wbits=31)
                yield stream.decompress(piece, _OUT)
                piece = stream.unused_data or stream.unconsumed_tail
        while not stream.eof:
            rest = stream.decompress(b"", _OUT)  # still buffered
            if not rest:
                raise Refused("the gzip data is truncated")
            yield rest
    except zlib.error:
        raise Refused("the gzip data is corrupt") from None


# YAML.


def load(text: str, place: Place = WHOLE) -> Node | None:
    """Parse a YAML document; return ``None`` if it is empty.

    Raise :class:`Refused` with the line if it is invalid. If no-break spaces and the like damage
    its structure, they are all read as spaces: otherwise a key such as ``permissions`` would be
    lost, and its file written without it.
    """
    cleaned = text if text.isascii() else _cleaned(text)
    if cleaned == text:
        return _load(text, place)
    try:
        root = _load(text, place)
    except Refused:
        return _load(cleaned, place)
    try:
        return _load(cleaned, place) if isinstance(root, Text) or _has_odd_key(root) else root
    except Refused:
        return root


def _cleaned(text: str) -> str:
    return text.translate(str.maketrans(ODD_SPACES, " " * len(ODD_SPACES), INVISIBLE))


def _has_odd_key(node: Node | None) -> bool:
    if isinstance(node, Table):
        return any(
            (key.plain and _cleaned(key.text) != key.text) or _has_odd_key(value)
            for key, value in node.entries
        )
    return isinstance(node, Items) and any(map(_has_odd_key, node.items))


def _load(text: str, place: Place) -> Node | None:
    from proa.machine.cloudconfig.document.pyyaml import yaml  # most boots parse nothing

    try:
        loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
        return _build(yaml.parse(text, Loader=loader), place, text.splitlines())
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 0
        # libyaml's problem texts name rules, never the content: safe to print.
        rule = error.problem or error.context or "not understood"
        hint = _cause(text.split("\n"), line, rule) or _HINTS.get(rule)
        message = f"YAML: {rule}; {hint}" if hint else f"YAML: {rule}"
        start = mark.index - mark.column if mark else len(text)
        if re.compile(r"[ -]*\t").match(text, start):
            message = "YAML: a tab indents this line; use spaces"
        elif text.startswith("```", start):
            message = FENCE
        elif rule == "exceeded maximum nesting depth":  # newer libyaml reads ahead to its own limit
            message = _TOO_DEEP
        raise Refused(message, line, mark.column + 1 if mark else 0) from None
    except (yaml.YAMLError, ValueError, OverflowError):
        raise Refused("YAML: not understood") from None


FENCE = "this line is a code fence of Markdown (```); remove it"
_TOO_DEEP = f"nested deeper than {MAX_DEPTH} levels"

# What usually helps when libyaml reports these.
_HINTS = {
    "found character that cannot start any token": "quote values that start with @, ` or %",
    "mapping values are not allowed in this context": (
        'check the indentation, and quote values that contain ": "'
    ),
    "did not find expected '-' indicator": "check the indentation of the list",
    "did not find expected key": "check the indentation",
    "could not find expected ':'": (
        "indent the lines of a text more than its key, or add the missing key"
    ),
    "found unexpected end of stream": "a quote is not closed",
    "found unknown escape character": "use single quotes for values with a backslash",
}
# Lines that break a document. libyaml often notices that only in the next line.
_CAUSES = (
    (r" *(- )?[a-z_-]+:(?!//)\S", "add a space after the colon"),
    (r" *-[a-z][\w-]+[: ]", "add a space after the dash"),
    (r" *- +\[.*\] *[&|;]", "quote the command"),
    (r" *(- |[\w-]+: )(\"[^\"\\]*\"|'[^']*')(?!') *[^\s#:,\]}]", "quote the whole value"),
    (r" *%\{", "fill in the template with Terraform's templatefile()"),
)


def _cause(lines: list[str], reported: int, rule: str) -> str:
    """Return advice for the line with a syntax error, or for the one before it."""
    is_late = rule.startswith(("mapping values", "could not find"))
    for number in (reported, reported - 1) if is_late else (reported,):
        for pattern, advice in _CAUSES:
            if 0 < number <= len(lines) and re.match(pattern, lines[number - 1][:1000]):
                return advice if number == reported else f"on the line before, {advice}"
    return ""


class _Open:
    """A collection whose end has not been seen yet."""

    def __init__(self, event: Any) -> None:
        self.event = event
        self.children: list[Node] = []
        self.weight = 1

    def close(self, is_table: bool, place: Place) -> Node:
        start = self.event.start_mark
        children = self.children
        position = (start.line + 1, start.column + 1, self.weight, place)
        if not is_table:
            return Items(tuple(children), *position)
        return Table(_entries(list(zip(children[::2], children[1::2], strict=True))), *position)


def _build(events: Iterable[Any], place: Place, lines: list[str]) -> Node | None:
    """Return the tree of an event stream. An explicit stack avoids deep recursion."""
    from proa.machine.cloudconfig.document.pyyaml import yaml

    root: Node | None = None
    stack: list[_Open] = []
    anchors: dict[str, Node] = {}
    documents = 0
    for event in events:
        line = event.start_mark.line + 1
        column = event.start_mark.column + 1
        anchor = None
        if isinstance(event, yaml.DocumentStartEvent):
            documents += 1
            if documents > 1:
                raise Refused("only one YAML document is allowed", line, column)
            continue
        if isinstance(event, yaml.MappingStartEvent | yaml.SequenceStartEvent):
            if len(stack) >= MAX_DEPTH:
                raise Refused(_TOO_DEEP, line, column)
            is_table = isinstance(event, yaml.MappingStartEvent)
            _check_tag(event, ("map",) if is_table else ("seq",))
            stack.append(_Open(event))
            continue
        if isinstance(event, yaml.MappingEndEvent | yaml.SequenceEndEvent):
            closed = stack.pop()
            is_table = isinstance(event, yaml.MappingEndEvent)
            node = closed.close(is_table, place)
            anchor = closed.event.anchor
        elif isinstance(event, yaml.ScalarEvent):
            node = _scalar(event, place, lines)
            anchor = event.anchor
        elif isinstance(event, yaml.AliasEvent):
            if event.anchor not in anchors:
                inside = any(event.anchor == item.event.anchor for item in stack)
                recursive = "this alias refers to a value that contains it"
                undefined = "undefined alias; quote values that start with *"
                raise Refused(recursive if inside else undefined, line, column)
            node = anchors[event.anchor]
        else:
            continue
        if anchor is not None:
            anchors[anchor] = node
        if not stack:
            root = node
            continue
        stack[-1].children.append(node)
        stack[-1].weight += node.weight
        if stack[-1].weight > MAX_WEIGHT:
            raise Refused("too much content, including what aliases repeat", line, column)
    return None if isinstance(root, Text) and root.null else root


def _check_tag(event: Any, allowed: tuple[str, ...]) -> None:
    tag: str = event.tag or "!"
    name = tag.removeprefix("tag:yaml.org,2002:")
    if tag != "!" and (name == tag or name not in allowed):
        mark = event.start_mark
        message = f"the tag {printable(tag)} is not supported"
        if getattr(event, "value", None) == "":  # the whole value, which may be a password
            message = "! starts a tag in YAML; quote the value"
        raise Refused(message, mark.line + 1, mark.column + 1)


def _scalar(event: Any, place: Place, lines: list[str]) -> Text:
    _check_tag(event, ("str", "int", "float", "bool", "null", "binary"))
    text: str = event.value
    line = event.start_mark.line + 1
    column = event.start_mark.column + 1
    if not text.isascii() and any("\ud800" <= c <= "\udfff" for c in text):
        raise Refused("invalid character (half of a surrogate pair)", line, column)
    binary = None
    if event.tag and event.tag.endswith(":binary"):
        binary = unbase64(text)
        if binary is None:
            raise Refused("!!binary must be followed by valid base64", line, column)
    plain = event.implicit[0] and not event.style  # libyaml says "", Python None
    weight = 1 + len(text) // 100
    return Text(
        text, line, column, weight, plain, binary, place=place, pitfall=pitfall(event, lines)
    )


def unbase64(text: str) -> bytes | None:
    """Decode base64 with white space anywhere; return ``None`` if it is invalid."""
    try:
        return binascii.a2b_base64("".join(text.split()), strict_mode=True)
    except (binascii.Error, ValueError):
        return None


JOINED = ("coreos", "units", "drop_ins", "write_files", "ssh_authorized_keys")
"""Keys of coreos-cloudinit, which applied both values if a key was there twice. Of other keys, the
last one applies, as with cloud-init."""


def _entries(pairs: list[tuple[Node, Node]]) -> tuple[tuple[Text, Node], ...]:
    """Check the entries of a mapping, and add those of ``<<`` that it does not have."""
    written: dict[str, tuple[Text, Node]] = {}
    merged: list[tuple[Text, Node]] = []
    for key, value in pairs:
        if not isinstance(key, Text):
            braces = '; for {{ … }} the first line must be "## template: jinja"'
            hint = braces if isinstance(key, Table) else ""
            raise Refused(f"a key must be a string{hint}", key.line, key.column)
        if key.plain and key.text == "<<":
            for source in value.items if isinstance(value, Items) else (value,):
                if not isinstance(source, Table):
                    raise Refused('"<<" must be followed by a mapping', key.line, key.column)
                merged += source.entries
            continue
        name = canonical(key.text)
        if name in written:
            first, old_value = written[name]
            key = replace(key, repeats=first.line)
            if name in JOINED:
                value = _joined(old_value, value)
        written[name] = (key, value)
    for key, value in merged:
        written.setdefault(canonical(key.text), (key, value))
    return tuple(written.values())


def _joined(first: Node, second: Node) -> Node:
    if isinstance(first, Items) and isinstance(second, Items):
        return replace(second, items=(*first.items, *second.items))
    if isinstance(first, Table) and isinstance(second, Table):
        return replace(second, entries=_entries([*first.entries, *second.entries]))
    return second
