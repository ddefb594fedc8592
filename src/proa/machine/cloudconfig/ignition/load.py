"""Load an Ignition or Butane config together with its children, the configs that it refers to."""

from __future__ import annotations

import json
import re

from proa.machine.cloudconfig.document import MAX_BYTES, Refused, printable
from proa.machine.cloudconfig.document.parse import (
    MAX_WEIGHT,
    WHOLE,
    Node,
    Place,
    Table,
    Text,
    decode,
    load,
)
from proa.machine.cloudconfig.document.parts import Fetch
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.ignition.content import content_of
from proa.machine.cloudconfig.ignition.entry import ConfigEntry
from proa.machine.cloudconfig.ignition.merge import merge
from proa.machine.cloudconfig.ignition.spec import entry_of
from proa.machine.cloudconfig.ignition.storage import check_modes
from proa.machine.cloudconfig.keys.write_files import SOURCE
from proa.machine.system import FetchError

_IGNITION = r"2\.[0-4]\.0|3\.[0-6]\.0"
_BUTANE = {"flatcar": ("1.0.0", "1.1.0"), "fcos": tuple(f"1.{minor}.0" for minor in range(8))}
_SPECIAL_BITS = ("3.6.0", "fcos 1.7.0")
"""The versions whose modes can have the setuid, setgid and sticky bits."""

MAX_CHILDREN = 32
"""Most configs that one may refer to, directly and indirectly."""
MAX_GENERATIONS = 5


class Loader:
    """Enforces the limits for all children together. Without a network, ``fetch`` is ``None``."""

    def __init__(self, fetch: Fetch | None) -> None:
        self.fetch = fetch
        self.needs_network = False
        """Some children are missing, because they cannot be downloaded yet."""
        self.downloads = False
        self.answers: dict[str, bytes | FetchError] = {}
        """By URL, so that nothing is downloaded twice."""
        self.children = 0
        self.weight = 0

    def complete(
        self, root: Value, butane: bool = False, generation: int = 0
    ) -> ConfigEntry | None:
        """Return a config of version 3 with its children; ``None`` for an unsupported version."""
        version = _butane_version(root) if butane else _ignition_version(root)
        if version is None:
            return None
        form = "butane" if butane else version[0]
        references = entry_of(find(root, "ignition", "config"), form, "config")
        if replacement := self._child(references.take("replace"), generation):
            return replacement
        config = entry_of(root, form)
        check_modes(config, butane=butane, special_bits=version in _SPECIAL_BITS)
        if form == "2":
            from proa.machine.cloudconfig.ignition.version2 import upgrade  # most configs are newer

            upgrade(config)
        for reference in references.each("append" if form == "2" else "merge"):
            if child := self._child(reference, generation):
                merge(config, child)
        return config

    def _child(self, reference: ConfigEntry, generation: int) -> ConfigEntry | None:
        """Return a child, which is empty until it can be downloaded; ``None`` if there is none."""
        at = reference.at
        content = content_of(reference)
        if content is None or at.node is None:
            return None
        self.children += 1
        if generation >= MAX_GENERATIONS or self.children > MAX_CHILDREN:
            at.reject("exceeds the limit for nested configs")
            return None
        data = content if isinstance(content, bytes) else self.download(content)
        if data is None:
            return ConfigEntry(at) if self.needs_network else None
        try:
            if len(data) > MAX_BYTES:
                raise Refused(f"it is larger than {MAX_BYTES // 1024} KiB")
            tree = load_json(decode(data), at.node.place.inside(at.key, None, at.node.line))
        except Refused as refused:
            line = f"line {refused.problem.line}: " if refused.problem.line else ""
            at.reject(f"cannot be read: {line}{refused.problem.message}")
            return None
        self.weight += tree.weight
        if self.weight > MAX_WEIGHT:
            at.reject("is too large")
            return None
        return self.complete(Value(at.problems, tree), generation=generation + 1)

    def download(self, at: Value) -> bytes | None:
        """Return a child or a key; ``None`` after a problem, or until there is a network."""
        self.downloads = True
        source = SOURCE.read(at)
        if source is None:
            return None
        if source.headers:
            at.reject("is not supported: it would be downloaded without its headers")
            return None
        if self.fetch is None:
            self.needs_network = True
            return None
        if source.url not in self.answers:
            try:
                self.answers[source.url] = self.fetch(source.url)
            except FetchError as error:
                self.answers[source.url] = error
        data = self.answers[source.url]
        if isinstance(data, FetchError):
            at.reject(f"could not be fetched: {printable(str(data), 200)}")
            return None
        try:
            return source.content(data, MAX_BYTES)
        except Refused as refused:
            at.reject(f"is invalid: {refused.problem.message}")
            return None


def find(value: Value, *names: str) -> Value:
    """Return a value in nested mappings, and report no problem."""
    for name in names:
        entries = value.node.entries if isinstance(value.node, Table) else ()
        value = value.below(next((node for key, node in entries if key.text == name), None), name)
    return value


def _butane_version(root: Value) -> str | None:
    variant = find(root, "variant")
    version = find(root, "version")
    if not variant.word or not version.word:
        root.reject("is not a Butane config: it has no variant and version")
    elif variant.word not in _BUTANE:
        variant.reject(f"{variant.quoted} is not supported; use {' or '.join(_BUTANE)}")
    elif version.word not in _BUTANE[variant.word]:
        instead = f"use one of {', '.join(_BUTANE[variant.word])}"
        version.reject(f"{version.quoted} of {variant.word} is not supported; {instead}")
    else:
        return f"{variant.word} {version.word}"
    return None


def _ignition_version(root: Value) -> str | None:
    version = find(root, "ignition", "version")
    first = find(root, "ignitionVersion")
    if re.fullmatch(_IGNITION, version.word):
        return version.word
    if version.word:
        version.reject(f"{version.quoted} is not supported; use 2.0.0 to 2.4.0 or 3.0.0 to 3.6.0")
    elif first.word:
        instead = 'rewrite the config in Butane, or with "ignition": {"version": "3.6.0"}'
        first.reject(f"belongs to Ignition 1, which is not supported; {instead}")
    elif isinstance(root.node, Table):
        root.reject("is not an Ignition config: it has no ignition.version")
    else:
        root.reject("must be a JSON object")
    return None


# JSON.


def load_json(text: str, place: Place = WHOLE) -> Node:
    """Parse one JSON value; raise :class:`Refused` with line and column if it is invalid."""
    try:
        json.loads(text, parse_int=str, parse_float=str, parse_constant=_reject)
    except json.JSONDecodeError as error:
        raise Refused(f"JSON: {error.msg}", error.lineno, error.colno) from None
    except RecursionError:
        pass  # the YAML parser reports where it is nested too deeply
    return load(_as_yaml(text), place) or Text("null", 1, 1, plain=True, place=place)


def _reject(word: str) -> None:
    raise json.JSONDecodeError(f"{word} is not allowed", word, 0)


_LINE_END_BEFORE_COLON = re.compile(r'"( *+\n[ \n]*+):')
_SURROGATES = re.compile(r"\\(?:u[dD][89abAB]..\\u[dD][c-fC-F]..|.)")
_SPECIAL = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")


def _as_yaml(text: str) -> str:
    """Rewrite the few things in valid JSON that libyaml reads differently; lines stay the same."""
    text = text.replace("\t", " ").replace("\r", " ")
    text = _LINE_END_BEFORE_COLON.sub(r'":\1', text)
    text = _SURROGATES.sub(lambda m: json.loads(f'"{m[0]}"') if len(m[0]) > 2 else m[0], text)
    return _SPECIAL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
