"""Read JSON and YAML metadata from untrusted services.

Errors are added to a list of problems; nothing raises an exception.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from proa.machine.cloudconfig.document import MAX_BYTES, Problem, Refused, printable
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.document.parse import (
    Items,
    Node,
    Table,
    Text,
    canonical,
    decode,
    gunzip,
    load,
    unbase64,
)
from proa.wire.record import fields

MAX_KEYS = 256
"""Most SSH keys from metadata."""
MAX_TEXT = 256
"""Longest name, ID or address in metadata, in characters."""

_BOOLEANS = {"true": True, "True": True, "false": False, "False": False}
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")


def json_object(data: bytes | None, what: str, problems: list[Problem]) -> dict[str, Any]:
    """Parse a JSON object; return an empty one if it is invalid."""
    import json

    if not data or not data.strip():
        return {}
    try:
        content = json.loads(data)
        if b"\\u" in data:  # half a surrogate pair cannot be encoded later
            json.dumps(content, ensure_ascii=False).encode()
    except (ValueError, RecursionError):
        problems.append(Problem("error", f"{what} is not JSON; ignored"))
        return {}
    if not isinstance(content, dict):
        problems.append(Problem("error", f"{what} is not a JSON object; ignored"))
        return {}
    return content


def yaml_table(data: bytes, what: str, problems: list[Problem]) -> Table | None:
    """Parse a YAML mapping (or JSON); return ``None`` if it is invalid."""
    try:
        if len(data) > MAX_BYTES:
            raise Refused(f"larger than {MAX_BYTES // 1024} KiB")
        root = load(decode(data))
    except Refused as refused:
        problem = refused.problem
        message = f"{what}: {problem.message}; ignored"
        problems.append(Problem("error", message, problem.line, problem.column))
        return None
    if root is not None and not isinstance(root, Table):
        problems.append(Problem("error", f"{what} is not a mapping; ignored", root.line))
        return None
    return root


def tree(data: bytes | None) -> Any:
    """Parse optional YAML or JSON; return ``None`` if it is invalid."""
    try:
        return plain(load(decode(data or b"")))
    except Refused:
        return None


def plain(node: Node | None) -> Any:
    """Convert a tree to JSON values."""
    if isinstance(node, Text):
        if node.null:
            return None
        if node.plain and _INTEGER.fullmatch(node.text):
            return int(node.text)
        return _BOOLEANS.get(node.text, node.text) if node.plain else node.text
    if isinstance(node, Items):
        return [plain(item) for item in node.items]
    return {key.text: plain(value) for key, value in node.entries} if node else None


def members(node: Node | None) -> dict[str, Node]:
    """Return the entries of a mapping by canonical name; none for other nodes."""
    if not isinstance(node, Table):
        return {}
    return {canonical(key.text): value for key, value in node.entries}


def node_text(node: Node | None) -> str:
    return node.text if isinstance(node, Text) and not node.null else ""


def node_texts(node: Node | None) -> Iterator[str]:
    """Return the strings in a list or in the values of a mapping, which EC2 nests."""
    if isinstance(node, Text) and not node.null:
        yield node.text
    elif isinstance(node, Items):
        for item in node.items:
            yield from node_texts(item)
    elif isinstance(node, Table):
        for _, value in node.entries:
            yield from node_texts(value)


def at(value: Any, *path: str | int) -> Any:
    """Return the value at a path of keys and indices in JSON, or ``None``."""
    for step in path:
        if isinstance(step, str):
            value = value.get(step) if isinstance(value, dict) else None
        else:
            value = value[step] if isinstance(value, list) and len(value) > step else None
    return value


def text(value: Any) -> str:
    """Return a JSON string or integer as one short printable line, or ""."""
    if isinstance(value, int) and not isinstance(value, bool) and abs(value) < 1 << 128:
        value = str(value)
    return printable(value.strip(), MAX_TEXT) if isinstance(value, str) else ""


def line(data: bytes | None) -> str:
    """Return a value of EC2's metadata service as one short printable line."""
    return text((data or b"").decode("utf-8", "replace"))


def filled(value: Any) -> bytes | None:
    """Return a JSON string as a document, or ``None`` if it is blank."""
    return value.encode() if isinstance(value, str) and value.strip() else None


def keys(value: Any, inside: str = "") -> tuple[str, ...]:
    """Return the SSH keys in a JSON list, in the values of an object, or in the lines of a string.

    With ``inside``, each item is an object that has the key under this name.
    """
    if isinstance(value, str):
        value = value.splitlines()
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    texts = (at(item, inside) if inside else item for item in items)
    return tuple(key for key in texts if isinstance(key, str) and key.strip())[:MAX_KEYS]


def addresses(
    private_ipv4: Any = "", public_ipv4: Any = "", public_ipv6: Any = "", private_ipv6: Any = ""
) -> dict[str, str]:
    """Return the valid addresses. They replace variables like ``$private_ipv4`` in the owner's
    document, so other text must be removed."""
    values = {"private_ipv4": private_ipv4, "public_ipv4": public_ipv4}
    values |= {"private_ipv6": private_ipv6, "public_ipv6": public_ipv6}
    if not any(values.values()):
        return {}
    import socket  # not always needed

    valid = {}
    for name, value in values.items():
        family = socket.AF_INET6 if name.endswith("ipv6") else socket.AF_INET
        # The first of several lines is the machine's own address.
        address = value.split()[0] if isinstance(value, str) and value.split() else ""
        try:
            socket.inet_pton(family, address)
        except (OSError, ValueError):
            continue
        valid[name] = address
    return valid


def merged(first: Metadata, second: Metadata) -> Metadata:
    """Return ``first``, with the values that it lacks from ``second``."""
    values = {f.name: getattr(first, f.name) or getattr(second, f.name) for f in fields(first)}
    values["addresses"] = {**second.addresses, **first.addresses}
    values["raw"] = {**second.raw, **first.raw}
    return Metadata(**values)


def unpack(data: bytes, encoding: str, what: str, problems: list[Problem]) -> bytes | None:
    """Decode base64 and gzip as ``encoding`` says; return ``None`` if that fails."""
    steps = encoding.strip().lower().replace("base64", "b64").replace("gzip", "gz")
    if steps not in ("", "b64", "gz", "gz+b64"):
        message = f"{what}: unknown encoding {printable(encoding)}; ignored"
        problems.append(Problem("error", message))
        return None
    unpacked = unbase64(data.decode("ascii", "replace")) if "b64" in steps else data
    if unpacked is None:
        problems.append(Problem("error", f"{what} is not base64; ignored"))
    elif "gz" in steps:
        try:
            return gunzip(unpacked, MAX_BYTES)
        except Refused as refused:
            problems.append(Problem("error", f"{what}: {refused.problem.message}; ignored"))
            return None
    return unpacked
