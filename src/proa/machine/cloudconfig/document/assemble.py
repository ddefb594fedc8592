"""Combine user-data and vendor-data into one tree, a list of scripts, and configs in other formats.

Templates are rendered, CoreOS's address variables are replaced, and all cloud-configs are merged,
with user-data over vendor-data. Nothing is interpreted or run here.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any

from proa.machine.cloudconfig.document import Problem, Refused
from proa.machine.cloudconfig.document.merge import FIRST_WINS, losses, merge, split_settings, table
from proa.machine.cloudconfig.document.metadata import NO_METADATA, Metadata
from proa.machine.cloudconfig.document.parse import (
    Node,
    Place,
    Table,
    Text,
    canonical,
    decode,
    load,
)
from proa.machine.cloudconfig.document.parts import Fetch, Frequency, Part, Splitter
from proa.machine.cloudconfig.document.substitute import substitute
from proa.wire.record import dataclass, field, replace

_OWN_SCRIPTS = ("bootcmd", "runcmd", "power-condition")
"""Names of scripts made from the keys of a cloud-config. No other script gets one of them."""

HEADER = "#cloud-config"
VENDOR = "vendor-data"
NOTHING: Mapping[str, Any] = MappingProxyType({})


@dataclass(frozen=True)
class Script:
    """A program that begins with ``#!``. Its unique name stays the same if the documents do."""

    content: bytes = field(repr=False)
    name: str
    frequency: Frequency


@dataclass(frozen=True)
class ConfigText:
    """The text of an Ignition or Butane config."""

    text: str = field(repr=False)
    place: Place


@dataclass(frozen=True)
class Assembled:
    """The combined documents. If a problem is an error, they are rejected."""

    root: Node | None = field(default=None, repr=False)
    scripts: tuple[Script, ...] = ()
    """In the order to run them: those of vendor-data first."""
    boothooks: tuple[Script, ...] = ()
    ignition: ConfigText | None = None
    butane: ConfigText | None = None
    problems: tuple[Problem, ...] = ()
    needs_network: bool = False
    """Something has to be downloaded first, so this is incomplete."""
    may_lack_access: bool = False
    """A part of the user-data was skipped that may have been meant to grant access."""
    once: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """Downloaded documents to pass as ``kept`` at later boots of this instance."""


def assemble(
    user_data: bytes | None,
    vendor_data: bytes | None = None,
    metadata: Metadata = NO_METADATA,
    environment: Mapping[str, str] = NOTHING,
    fetch: Fetch | None = None,
    *,
    kept: Mapping[str, bytes] = NOTHING,
    version: str = "",
) -> Assembled:
    """Combine all documents for this machine. Never raises, whatever the bytes are.

    ``environment`` has ``COREOS_PRIVATE_IPV4`` and similar variables, for addresses that are not in
    the metadata. ``fetch`` downloads included documents; it is ``None`` without a network.
    ``version`` is the running release, for templates.

    An error in vendor-data is only a warning, and all vendor-data is ignored, because the owner did
    not write it and cannot fix it.
    """

    def render(source: str) -> tuple[str, tuple[Problem, ...]]:
        from proa.machine.cloudconfig.document import template  # rarely needed

        return template.render(source, template.instance_data(metadata, version))

    user = _Collector(Splitter(render, fetch, kept), metadata, environment)
    user.read(user_data or b"")
    enabled, user.root = _wants_vendor_data(user.root)
    vendor = _Collector(Splitter(render, fetch, kept), metadata, environment)
    vendor.names |= user.names
    if enabled and vendor_data:
        vendor.read(vendor_data, VENDOR, "vendor-")
    root = user.root or vendor.root
    if user.root is not None and vendor.root is not None:
        try:
            root = merge(user.root, vendor.root, FIRST_WINS)
        except Refused as refused:
            vendor.problems.append(refused.problem)
    problems = vendor.problems
    if any(problem.level == "error" for problem in problems):
        problems = [_as_warning(problem) for problem in problems]
        root = user.root
        vendor = _Collector(Splitter(render, fetch, kept), metadata, environment)
    return Assembled(
        root=root,
        scripts=tuple(vendor.scripts + user.scripts),
        boothooks=tuple(vendor.boothooks + user.boothooks),
        ignition=user.others.get("ignition"),
        butane=user.others.get("butane"),
        problems=(*user.problems, *problems),
        needs_network=user.splitter.needs_network or vendor.splitter.needs_network,
        may_lack_access=user.splitter.may_lack_access,
        once={**vendor.splitter.once, **user.splitter.once},
    )


def _as_warning(problem: Problem) -> Problem:
    if problem.level == "warning":
        return problem
    message = f"{problem.message}; all vendor-data is ignored"
    if not message.startswith(VENDOR):
        message = f"{VENDOR}: {message}"
    return replace(problem, level="warning", message=message)


def _wants_vendor_data(root: Node | None) -> tuple[bool, Node | None]:
    """Return whether the owner wants vendor-data, and the tree without that setting."""
    if not isinstance(root, Table):
        return True, root
    entries = {canonical(key.text): (key, value) for key, value in root.entries}
    _, setting = entries.pop("vendor_data", (None, None))
    if not isinstance(setting, Table):
        return True, root
    settings = {canonical(key.text): value for key, value in setting.entries}
    enabled = settings.pop("enabled", None)
    off = isinstance(enabled, Text) and enabled.text.lower() in ("false", "no", "off", "n", "0")
    # Unknown settings stay in the tree and are reported when it is read.
    return not off, root if settings else table(list(entries.values()), root)


class _Collector:
    """Collects the parts of user-data or of vendor-data."""

    def __init__(
        self, splitter: Splitter, metadata: Metadata, environment: Mapping[str, str]
    ) -> None:
        self.splitter = splitter
        self.metadata = metadata
        self.environment = environment
        self.prefix = ""
        self.names: set[str] = set(_OWN_SCRIPTS)
        self.root: Node | None = None
        self.scripts: list[Script] = []
        self.boothooks: list[Script] = []
        self.others: dict[str, ConfigText] = {}
        self.problems = splitter.problems

    def read(self, data: bytes, name: str = "", prefix: str = "") -> None:
        """Read documents. Problems begin with ``name``, and names of scripts with ``prefix``."""
        self.prefix = prefix
        self.splitter.split(Part(data, Place(name), whole=True))
        for number, part in enumerate(self.splitter.parts, 1):
            part = replace(part, name=self._name(part.name or f"part-{number:03}"))
            try:
                self._add(part)
            except Refused as refused:
                self._report(part.place, refused.problem)

    def _name(self, name: str) -> str:
        """Return a unique name like this one."""
        base = self.prefix + name
        name = base
        count = 1
        while name in self.names:
            count += 1
            name = f"{base}-{count}"
        self.names.add(name)
        return name

    def _report(self, place: Place, *problems: Problem) -> None:
        self.problems += [place.locate(problem) for problem in problems]

    def _add(self, part: Part) -> None:
        if not self.prefix:  # the owner cannot fix vendor-data
            self._report(part.place, *_pasting_mistakes(part))
        match part.kind:
            case "cloud-config":
                self._add_config(part)
            case "script" | "boothook":
                content = part.content
                if part.whole and part.kind == "script":
                    # As on CoreOS. In other scripts, these are the script's own variables.
                    text = content.decode("utf-8", "surrogateescape")
                    text = self._substituted(part.place, text)
                    content = text.encode("utf-8", "surrogateescape")
                script = Script(content, part.name, part.frequency)
                (self.scripts if part.kind == "script" else self.boothooks).append(script)
            case "ignition" | "butane" as kind:
                if self.prefix:
                    raise Refused("an Ignition or Butane config is only accepted in user-data")
                if self.others:
                    raise Refused("only one Ignition or Butane config is allowed")
                self.others[kind] = ConfigText(decode(part.content), part.place)

    def _substituted(self, place: Place, text: str) -> str:
        text, problems = substitute(text, self.metadata.addresses, self.environment)
        self._report(place, *problems)
        return text

    def _add_config(self, part: Part) -> None:
        text = self._substituted(part.place, decode(part.content))
        first = text.partition("\n")[0].split()
        if first and first[0].lower() == HEADER and first != [HEADER]:
            message = f'the first line should be "{HEADER}" and nothing else'
            self._report(part.place, Problem("warning", message, 1, 1))
        try:
            root = load(text, part.place)
        except Refused as refused:
            if self.prefix:
                raise
            self._report(part.place, refused.problem)
            root = _salvage(text, part.place)
        if root is None:
            return
        if not isinstance(root, Table):
            raise Refused("a cloud-config must be a mapping", root.line, root.column)
        root, how, problems = split_settings(root, part.merge_type)
        self._report(part.place, *problems)
        if self.root is None:
            self.root = root
            return
        before = self.root
        self.root = merge(self.root, root, how)
        if not self.prefix:
            self._report(part.place, *losses(before, root, self.root, how))


def _pasting_mistakes(part: Part) -> Iterator[Problem]:
    odd = not part.content.isascii()
    may_be_template = not part.rendered and part.kind not in ("ignition", "butane")
    braces = may_be_template and (b"{{" in part.content or b"{%" in part.content)
    if not odd and not braces:
        return
    from proa.machine.cloudconfig.document import pasted  # few documents get here

    with contextlib.suppress(UnicodeDecodeError):  # a script may end with an archive
        text = part.content.decode()
        yield from pasted.lookalikes(text) if odd else ()
        yield from pasted.unrendered(text) if braces else ()


_LOGIN_KEYS = (
    *("hostname", "fqdn", "user", "users"),
    *("ssh_authorized_keys", "ssh_import_id", "allow_public_ssh_keys"),
)


def _salvage(text: str, place: Place) -> Table:
    """Return what matters for a login in a cloud-config that is not valid YAML.

    These are the top-level keys whose own lines are valid.
    """
    entries: dict[str, tuple[Text, Node]] = {}
    line = 0
    for section in re.split(r"^(?=[^\s#-])", text, flags=re.MULTILINE):
        name = canonical(section[:30].partition(":")[0].strip())
        if name in _LOGIN_KEYS and name not in entries:
            with contextlib.suppress(Refused):
                node = load("\n" * line + section, place)
                if isinstance(node, Table):
                    entries[name] = node.entries[0]
        line += section.count("\n")
    return table(list(entries.values()), Table((), 1, 1, place=place))
