"""Split MIME messages (RFC 2045 and 2046) into their parts, each with its line.

The standard library parses the headers. It does not parse the structure, because its parser does
not report line numbers and does not limit the nesting.
"""

from __future__ import annotations

import binascii
import re
from collections.abc import Iterator

from proa.machine.cloudconfig.document import Problem, Refused, printable
from proa.machine.cloudconfig.document.parse import unbase64
from proa.wire.record import dataclass, field, replace

MAX_NESTING = 4
"""Most multiparts inside one another."""
MAX_HEAD = 16 * 1024
"""Most bytes of headers in a message or part."""

_FIRST_LINE = re.compile(rb"From |[!-9;-~]{1,76}:")
_MIME_HEADER = re.compile(rb"^(?:mime-version|content-type)[ \t]*:", re.IGNORECASE | re.MULTILINE)
_END_OF_HEAD = re.compile(rb"^\r?\n", re.MULTILINE)
_PLAIN_ENCODINGS = ("", "7bit", "8bit", "binary")


@dataclass(frozen=True)
class Leaf:
    """A part that contains no others.

    ``head_line`` is the line on which the part begins, counted from 1. ``lines_before`` is the
    number of lines before the content; ``None`` if the content was encoded, because its lines are
    not lines of the message. With an ``error``, the content could not be decoded.
    """

    content_type: str
    name: str
    head_line: int
    lines_before: int | None = None
    content: bytes = field(default=b"", repr=False)
    merge_type: str = ""
    launch_index: str = ""
    error: Refused | None = None


def is_mime(data: bytes) -> bool:
    """Return whether ``data`` begins with MIME headers, perhaps after mbox's From line."""
    if not _FIRST_LINE.match(data):
        return False
    head = data[:MAX_HEAD]
    end = _END_OF_HEAD.search(head)
    return _MIME_HEADER.search(head[: end.start()] if end else head) is not None


def _head(text: str, line: int) -> tuple[Leaf, str, bytes]:
    """Return a part without its content, its encoding and its boundary."""
    from email.parser import HeaderParser  # needs 1 MB of memory

    try:
        head = HeaderParser().parsestr(text)
        leaf = Leaf(
            head.get_content_type() if "content-type" in head else "",
            printable(head.get_filename("")),
            line,
            merge_type=_word(head.get("merge-type") or head.get("x-merge-type") or ""),
            launch_index=_word(head.get("launch-index", "")),
        )
        encoding = _word(head.get("content-transfer-encoding", "")).lower()
        return leaf, encoding, str(head.get_boundary("")).encode("utf-8", "replace")
    except Exception:  # the library raises many kinds for unusual headers
        raise Refused("the headers of this part are invalid", line) from None


def split(data: bytes, before: int = 0, around: tuple[bytes, ...] = ()) -> Iterator[Leaf | Problem]:
    """Yield the parts of a message, and warnings; raise :class:`Refused` if it is malformed.

    For a message in another one, ``before`` is the number of lines before it, and ``around`` has
    the boundaries.
    """
    end = _END_OF_HEAD.search(data, 0, MAX_HEAD)
    if end is None:
        raise Refused("an empty line is missing after the headers of this part", before + 1)
    line = before + 1
    leaf, encoding, boundary = _head(data[: end.start()].decode("utf-8", "replace"), line)
    before += data.count(b"\n", 0, end.end())
    content = data[end.end() :]
    if not leaf.content_type.startswith("multipart/"):
        if around:  # the line end before a boundary belongs to the boundary (RFC 2046, 5.1.1)
            content = content.removesuffix(b"\n").removesuffix(b"\r")
        lines_before = before if encoding in _PLAIN_ENCODINGS else None
        try:
            leaf = replace(leaf, content=_decoded(content, encoding, before + 1))
        except Refused as refused:  # no matter, if the part is skipped
            leaf = replace(leaf, error=refused)
        yield replace(leaf, lines_before=lines_before)
        return
    if not boundary:
        raise Refused("the multipart header has no boundary", line)
    if boundary in around:
        raise Refused("this part has the same boundary as the part around it", line)
    if len(around) >= MAX_NESTING:
        raise Refused(f"multiparts are nested deeper than {MAX_NESTING} levels", line)
    yield from _split_body(content, before, (*around, boundary))


def _split_body(body: bytes, before: int, around: tuple[bytes, ...]) -> Iterator[Leaf | Problem]:
    mark = re.compile(rb"^--" + re.escape(around[-1]) + rb"(--)?[ \t]*(?:\r?\n|\Z)", re.MULTILINE)
    start = -1
    line = before
    counted = 0
    for at in mark.finditer(body):
        if start >= 0:
            yield from split(body[start : at.start()], line, around)
        line += body.count(b"\n", counted, at.end())
        start = counted = at.end()
        if at[1]:
            return
    if start < 0:
        raise Refused("the boundary of this multipart does not occur in it", before + 1)
    last = before + body.count(b"\n") + (not body.endswith(b"\n"))
    yield Problem("warning", "the closing boundary is missing or malformed", last)
    rest = body[start:]
    before_last, _, last_line = rest.rstrip().rpartition(b"\n")
    if around[-1] in last_line:
        rest = before_last
    if rest.strip():
        yield from split(rest, line, around)


def _decoded(content: bytes, encoding: str, line: int) -> bytes:
    if encoding in _PLAIN_ENCODINGS:
        return content
    if encoding == "base64":
        decoded = unbase64(content.decode("ascii", "replace"))
        if decoded is None:
            raise Refused("the content of this part is not valid base64", line)
        return decoded
    if encoding == "quoted-printable":
        return binascii.a2b_qp(content)
    raise Refused(f'unknown transfer encoding "{printable(encoding)}"', line)


def _word(value: object) -> str:
    return str(value).strip()[:1000]
