"""Redact the secrets in a document, so that it can be shown."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from proa.machine.cloudconfig.document.pyyaml import yaml

_HIDDEN = "(hidden)"
_SECRET_KEY = re.compile(
    r"(?!lock).*(passw|secret|token|private|credential|headers|api.?key|key.?file).*|join",
    re.IGNORECASE,
)
_OTHER_FORMATS = ("#!", "#cloud-boothook", "Content-Type:", "MIME-Version:")
_CONTENT_KEYS = ("content", "contents", "append", "source")
_PUBLIC_MODE = re.compile(r"0o?[0-7]{2,3}[4-7]|644|755|420|493")
_IN_TEXT = re.compile(r"(enrol[_-]token\W+[0-9a-f]{8}\.)[\w-]+|(://[^\s/:@]+:)[^\s/]+(?=@)")


def redact(document: str) -> list[str]:
    """Return the lines of a document without passwords, tokens and the content of private files.

    Of a document in another format, such as a script or a MIME message, everything is hidden.
    """
    try:
        root = yaml.compose(document, Loader=yaml.SafeLoader)
        is_config = isinstance(root, yaml.MappingNode) and not document.startswith(_OTHER_FORMATS)
        spans = set(_spans(root, set(), secret=not is_config))
    except (yaml.YAMLError, RecursionError):
        spans = {(0, len(document))}
    for start, end in sorted(spans, reverse=True):
        lines = document[start:end].splitlines(keepends=True)
        text = "".join(re.sub(r"\S(.*\S)?", _HIDDEN, line) for line in lines)
        document = document[:start] + text + document[end:]
    return _IN_TEXT.sub(rf"\1\2{_HIDDEN}", document).splitlines()


def has_secrets(document: str) -> bool:
    """Return whether a document has something that :func:`hidden` hides."""
    return redact(document) != document.splitlines()


def _spans(node: Any, seen: set[tuple[int, bool]], *, secret: bool) -> Iterator[tuple[int, int]]:
    """Yield where the secret values begin and end. Aliases may lead to a node many times."""
    if (id(node), secret) in seen:
        return
    seen.add((id(node), secret))
    if isinstance(node, yaml.ScalarNode) and secret:
        yield node.start_mark.index, node.end_mark.index
    elif isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from _spans(item, seen, secret=secret)
    elif isinstance(node, yaml.MappingNode):
        entries = [(_text(key), value) for key, value in node.value]
        private = any(_makes_private(key, _text(value)) for key, value in entries)
        for key, value in entries:
            is_secret = bool(_SECRET_KEY.fullmatch(key)) or (private and key in _CONTENT_KEYS)
            yield from _spans(value, seen, secret=secret or is_secret)


def _makes_private(key: str, value: str) -> bool:
    """Return whether an entry may keep other users from reading a file. "<<" adds any entries."""
    return key.startswith(("permission", "mode", "<<")) and not _PUBLIC_MODE.fullmatch(value)


def _text(node: Any) -> str:
    return str(node.value) if isinstance(node, yaml.ScalarNode) else ""
