"""Rewrite the files of a project so that Compose 2.26 reads them as today's Compose does.

Lines keep their numbers, and anchors their values: a key that must go becomes an ``x-`` key.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from proa.wire.compose.files import Files, find, listed
from proa.wire.compose.syntax import Edit, Keys
from proa.wire.errors import ErrorKind, UserError

_WITHOUT_MEANING = ("develop", "attach", "pull_refresh_after", "build.provenance", "build.sbom")
"""The keys of a service that change nothing on a server."""
_ONLY_IF_USED = (
    *("models", "pre_start", "provider", "pull_policy", "use_api_socket", "volumes"),
    *("build.no_cache_filter", "build.ssh", "networks.*.interface_name"),
)
"""Compose would reject these, or a part of them, also in a service that does not run."""
_PERIODS = re.compile(r"refresh|daily|weekly|every_\w+")


def translate(files: Files, directory: Path) -> dict[Path, str]:
    """Return the text of the files that change, and of new ones, which are in ``directory``."""
    edits = {file: set(parsed.edits) for file, parsed in files.parsed.items()}
    services = files.services().values()
    used = {id(part.keys) for parts in services for part in parts}
    for file, parsed in files.parsed.items():
        for _, service in find(parsed.documents, ("*", "services", "*")):
            edits[file].update(*(_hide(service, key) for key in _WITHOUT_MEANING))
            if id(service) not in used:
                edits[file].update(*(_hide(service, key) for key in _ONLY_IF_USED))
        edits[file].update(_hide(parsed.documents, "*.models"))  # they matter only to a service
        edits[file].update(_quote_ports(parsed.documents))
        # Through an anchor, a service that runs may share a key with one that does not.
        for part in (part for parts in services for part in parts if part.file == file):
            edits[file].difference_update(*(_hide(part.keys, key) for key in _ONLY_IF_USED))
    new: dict[Path, str] = {}
    for parts in services:
        for part in parts:
            if part.keys.get("use_api_socket") is False:
                edits[part.file].update(_hide(part.keys, "use_api_socket"))
            if _PERIODS.fullmatch(part.text(part.keys.get("pull_policy"))):
                # A machine pulls only for a deployment, which must get the newest image.
                edits[part.file].update(_set(part.keys, "pull_policy", "always"))
        for part, entry in listed(parts, "env_file"):
            if isinstance(entry, dict) and part.text(entry.get("format")) == "raw":
                edits[part.file].update(_set(entry, "format", ""))
                if (content := files.read(part.path(entry.get("path")))) is not None:
                    copy = directory / f".proa-env-{len(new)}"
                    new[copy] = _quoted(content, part.text(entry["path"]))
                    edits[part.file].update(_set(entry, "path", str(copy)))
    return new | {file: _apply(files.texts[file], edits[file]) for file in edits if edits[file]}


def _hide(value: object, pattern: str) -> Iterator[Edit]:
    *parents, name = pattern.split(".")
    for _, keys in find(value, parents):
        for key, _ in keys.nodes if isinstance(keys, Keys) else ():
            if key.value == name:
                yield Edit(key.start_mark.index, key.end_mark.index, f"x-proa-{name}")


def _quote_ports(documents: object) -> Iterator[Edit]:
    """Compose accepts no number as a key."""
    for _, keys in find(documents, ("*", "x-proa", "share")):
        for key, _ in keys.nodes if isinstance(keys, Keys) else ():
            if str(key.value).isdecimal():
                yield Edit(key.start_mark.index, key.end_mark.index, json.dumps(key.value))


def _set(keys: object, name: str, text: str) -> Iterator[Edit]:
    nodes = [pair for pair in keys.nodes if pair[0].value == name] if isinstance(keys, Keys) else []
    for _, value in nodes[:1]:
        # An anchor before the value stays.
        start = value.start_mark.index
        anchor = re.compile(r"(&\S+\s+)?").match(value.start_mark.buffer or "", start)
        yield Edit(anchor.end() if anchor else start, value.end_mark.index, json.dumps(text))


def _apply(text: str, edits: Iterable[Edit]) -> str:
    pieces = []
    position = 0
    for edit in sorted(edits):
        if edit.start >= position:  # services that share an entry each have an edit for it
            pieces += [text[position : edit.start], edit.text]
            position = edit.end
    return "".join((*pieces, text[position:]))


def _quoted(content: bytes, name: str) -> str:
    """Return a raw file of variables in the usual format, in which quotes and ``$`` are special."""
    lines = []
    for number, line in enumerate(content.decode("utf-8-sig", "replace").split("\n"), 1):
        variable, equals, value = line.removesuffix("\r").lstrip().partition("=")
        if variable.startswith("#") or not (variable or equals):
            continue
        if not re.fullmatch(r"[\w.\[\]-]+", variable):
            raise UserError(f"{name}:{number}: expected NAME=VALUE", kind=ErrorKind.USAGE)
        escaped = re.sub(r'[\\"$]', r"\\\g<0>", value)
        lines.append(f'{variable}="{escaped}"\n' if equals else f"{variable}\n")
    return "".join(lines)
