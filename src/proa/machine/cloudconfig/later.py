"""Store changes for a later stage of the boot, and plans for the next boot.

The files can only be read by root. The format is JSON. A value that JSON does not have is a list
that starts with a mark:

    ["b", "aGVsbG8="]          bytes, as base64
    ["t", […]]                 a tuple
    ["d", [[key, value], …]]   a mapping
    ["changes.files.Link", …]  a record, such as one of the changes, by its class and fields
"""

from __future__ import annotations

import binascii
import contextlib
import importlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from proa.machine.cloudconfig.changes import ENVIRONMENT, Change, SetVariables
from proa.machine.cloudconfig.document import MAX_BYTES
from proa.machine.cloudconfig.document.values import digest
from proa.machine.cloudconfig.machine import Machine, root_ids
from proa.machine.system import files
from proa.wire import record

if TYPE_CHECKING:  # the final stage reads no source
    from proa.machine.cloudconfig.sources import Source

_MAX_FILE = 64 * MAX_BYTES


class LaterError(ValueError):
    """The file was not written by :func:`dump`."""


def save_changes(machine: Machine, path: str, changes: Sequence[Change]) -> None:
    files.make_directory(machine.root, path.rpartition("/")[0], 0o700, *root_ids())
    files.write(machine.root, path, dump(changes), 0o600, *root_ids())


def saved_changes(machine: Machine, path: str) -> tuple[Change, ...]:
    file = files.read(machine.root, path, _MAX_FILE)
    return load(file.content) if file else ()


def save_plan(
    machine: Machine,
    path: str,
    inputs: Mapping[str, str],
    source: Source,
    changes: Sequence[Change],
) -> None:
    """Save the changes for boots with the same inputs, unless they contain a password."""
    from proa.machine.cloudconfig.document.metadata import Metadata
    from proa.machine.cloudconfig.sources import Source

    for change in changes:
        if change.has_password:
            return
        if isinstance(change, SetVariables) and change.path == ENVIRONMENT:
            # the next boot reads what this one has written
            inputs = {**inputs, **dict(change.variables)}
    metadata = Metadata(source.metadata.instance_id)
    tried = tuple(record.replace(tried, seconds=0.0) for tried in source.tried)
    source = Source(source.name, metadata, None, source.problems, tried=tried)
    content = _with_digest(inputs, dump((source, *changes)))
    with contextlib.suppress(files.FileProblem, OSError):  # then the next boot makes a new plan
        files.write(machine.root, path, content, 0o600, *root_ids())


def _with_digest(inputs: Mapping[str, str], plan: bytes) -> bytes:
    """Return the plan after a checksum of the inputs and the plan."""
    return digest(json.dumps(inputs, sort_keys=True).encode() + plan).encode() + b"\n" + plan


def saved_plan(
    machine: Machine, path: str, inputs: Mapping[str, str]
) -> tuple[Source, Sequence[Change]] | None:
    """Return the plan that was saved for these inputs, unless it is damaged."""
    with contextlib.suppress(files.FileProblem, OSError, ValueError):
        file = files.read(machine.root, path, _MAX_FILE)
        plan = file.content.partition(b"\n")[2] if file else b""
        if file and file.content == _with_digest(inputs, plan):
            source, *changes = load(plan)
            return source, changes
    return None


def dump(records: Iterable[Any]) -> bytes:
    """Return the records as bytes, including any passwords in them."""
    return json.dumps([_encode(item) for item in records]).encode()


def load(data: bytes) -> tuple[Any, ...]:
    """Return the records, or raise :class:`LaterError`."""
    try:
        records = tuple(_decode(value) for value in json.loads(data))
        if not all(record.is_dataclass(item) for item in records):
            raise ValueError("it contains something other than records")
        return records
    except (ValueError, TypeError, ImportError, AttributeError, RecursionError) as error:
        raise LaterError(f"cannot read the changes for this stage: {error}") from None


def _encode(value: Any) -> Any:
    if record.is_dataclass(value) and not isinstance(value, type):
        fields = {f.name: _encode(getattr(value, f.name)) for f in record.fields(value)}
        return [_name(type(value)), fields]
    if isinstance(value, bytes):
        return ["b", binascii.b2a_base64(value, newline=False).decode()]
    if isinstance(value, tuple):
        return ["t", [_encode(item) for item in value]]
    if isinstance(value, Mapping):
        return ["d", [[_encode(key), _encode(item)] for key, item in value.items()]]
    if value is None or isinstance(value, str | int | float):
        return value
    raise TypeError(f"cannot store a {type(value).__name__}")


def _decode(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    mark, content = value
    if mark == "b":
        return binascii.a2b_base64(content, strict_mode=True)
    if mark == "t":
        return tuple(_decode(item) for item in content)
    if mark == "d":
        return {_decode(key): _decode(item) for key, item in content}
    return _kind(mark)(**{name: _decode(item) for name, item in content.items()})


_HERE = f"{__package__}."
_MODULES = r"changes\.[a-z]+|document(\.metadata|\.resource)?|sources\.source"
"""The modules of the classes that can be stored. Only those that a file names are loaded."""


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__name__}".removeprefix(_HERE)


def _kind(name: str) -> Any:
    module, _, word = name.rpartition(".")
    if not re.fullmatch(_MODULES, module):
        raise ValueError("unknown mark")
    kind = getattr(importlib.import_module(_HERE + module), word)
    if not isinstance(kind, type) or not record.is_dataclass(kind) or _name(kind) != name:
        raise ValueError("unknown mark")
    return kind
