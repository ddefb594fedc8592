"""Split user-data or vendor-data into its parts.

The first line names the format. coreos-cloudinit knew these:

    #cloud-config                       a cloud-config
    #!…                                 a script
    {"ignition": …}                     an Ignition config
    (empty)                             nothing

cloud-init added:

    Content-Type: …, MIME-Version: …    a MIME message, each part with its own type or first line
    #include, #include-once             URLs of documents
    #cloud-config-archive               a list of documents in YAML
    #cloud-boothook                     a script that runs early at every boot
    ## template: jinja                  a cloud-config or script with {{ … }} to replace

A Butane config has a line ``variant: …``. Any document may be compressed with gzip.

As in cloud-init, and unlike CoreOS: white space before the first line is skipped, other text after
``#cloud-config`` is allowed, and a whole document may be in base64.

As in cloud-init, a part of an unknown or unsupported kind is skipped with a warning.

Unlike cloud-init: it is an error if no other part is left, a script without a ``#!`` line runs with
``/bin/sh`` and a warning, and a document that begins with ``## template: jinja`` is a template
whatever its MIME type is.

The size, the number of parts and downloads, and the nesting are limited.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Literal

from proa.machine.cloudconfig.document import MAX_BYTES, Problem, Refused, printable
from proa.machine.cloudconfig.document.parse import (
    FENCE,
    Items,
    Node,
    Place,
    Table,
    Text,
    canonical,
    check_not_utf16,
    decode,
    gunzip,
    load,
    unbase64,
)
from proa.machine.system import FetchError
from proa.wire.record import dataclass, field, replace

MAX_TOTAL = 4 * MAX_BYTES
"""Most bytes of all documents together, counted again at each level of nesting."""
MAX_PARTS = 100
MAX_WRAPPINGS = 6
"""Most levels of gzip, MIME, archives and includes inside one another."""
MAX_FETCHES = 32

Kind = Literal["cloud-config", "script", "boothook", "ignition", "butane"]
Wrapping = Literal["template", "mime", "archive", "include", "include-once"]
Frequency = Literal["per-boot", "per-instance", "per-once"]

Fetch = Callable[[str], bytes]
"""Downloads an http or https URL, or raises FetchError without secrets in its message."""

Render = Callable[[str], tuple[str, tuple[Problem, ...]]]
"""Renders a template, see :func:`proa.machine.cloudconfig.document.template.render`."""


@dataclass(frozen=True)
class Part:
    """A document, and what the documents around it say about it."""

    content: bytes = field(repr=False)
    """It begins with the line that names its kind, unless a MIME header or an archive did."""
    place: Place = Place()
    kind: Kind | None = None
    """``None`` until it is known."""
    name: str = ""
    """A valid file name, or ""."""
    merge_type: str = ""
    """The MIME header ``Merge-Type``, see :mod:`proa.machine.cloudconfig.document.merge`."""
    whole: bool = False
    """Not in a MIME message, an archive, an include or a template."""
    content_type: str = ""
    otherwise: Kind | None = None
    """The kind, if neither the type nor the first line determines it."""
    rendered: bool = False
    """It is the result of a template."""
    wrappings: int = 0
    """The number of documents around it."""
    addresses: tuple[str, ...] = field(default=(), repr=False)
    """The URLs of the includes around it."""

    @property
    def frequency(self) -> Frequency:
        """How often a script runs. A boothook runs at every boot."""
        if self.kind == "boothook":
            return "per-boot"
        return _FREQUENCIES.get(self.content_type, "per-instance")

    def inside(self, content: bytes, name: str, before: int | None, at: int) -> Part:
        """Return a document in this one; for its place see :meth:`Place.inside`."""
        place = self.place.inside(name, before, at)
        wrappings = self.wrappings + 1
        return Part(content, place, wrappings=wrappings, addresses=self.addresses)


class Unusable(Refused):
    """A part is of an unknown or unsupported kind."""


# Formats.

_COMMENTS: Mapping[str, Kind | Wrapping] = {
    "#include": "include",
    "#include-once": "include-once",
    "#cloud-config": "cloud-config",
    "#cloud-config-archive": "archive",
    "#cloud-boothook": "boothook",
}
_REFUSED_WORDS = {
    "#part-handler": "a part-handler (Python code for cloud-init), which is not supported",
    "#upstart-job": "an Upstart job; use a systemd unit instead",
    "#cloud-config-jsonp": "a JSON patch for a cloud-config, which is not supported; try merge_how",
}
_HEAD = rb"(?m)^#cloud-config[ \t\r]*$"  # not compiled, because only errors need it
_LIKE_BUTANE = (
    rb"(?m)^(?:ignition|passwd|storage|systemd|networkd|etcd|flannel|docker|update|locksmith)\s*:"
)
_TEMPLATE = rb"(?i)##[ \t]*template:[ \t]*(\S*)[ \t\r]*$"
_BUTANE = rb"(?m)^variant[ \t]*:"
_BASE64 = rb"[A-Za-z0-9+/=\r\n]{16,}"
_IGNITION = rb'"ignition(?:Version)?"\s*:'
_ACCESS = rb"(?i)ssh_?(authorized|import)|ssh-(authorized|import)|users[\"']?\s*:"
_BLANK = re.compile(rb"(?:\xef\xbb\xbf)?\s*")


def _first_line(data: bytes) -> bytes:
    return data[:1000].split(b"\n", 1)[0]


def kind_of(data: bytes) -> Kind | Wrapping | None:
    """Return the kind of a document that does not begin with white space; ``None`` if unknown.

    Raise :class:`Unusable` if the format is known but not supported.
    """
    first = _first_line(data)
    words = first.decode("utf-8", "replace").split()
    word = words[0].lower() if words else ""
    if first.startswith(b"#!"):
        return "script"
    if word in _COMMENTS:
        return _COMMENTS[word]
    if word in _REFUSED_WORDS:
        raise Unusable(f"this is {_REFUSED_WORDS[word]}", 1, 1)
    if template := re.match(_TEMPLATE, first):
        if template[1].lower() != b"jinja":
            raise Unusable("only jinja templates are supported", 1, 1)
        return "template"
    if first.startswith(b"{"):  # its reader checks the rest
        return "ignition" if re.search(_IGNITION, data) else None
    from proa.machine.cloudconfig.document import mime  # rarely needed

    if mime.is_mime(data):
        return "mime"
    return "butane" if re.search(_BUTANE, data) else None


def _unknown(data: bytes) -> Unusable:
    """Return an error for a document of unknown kind."""
    try:
        check_not_utf16(data)
    except Refused as refused:
        return Unusable(refused.problem.message, refused.problem.line, refused.problem.column)
    first = _first_line(data)
    if first[:14].lower().startswith((b"<!doctype html", b"<html")):
        message = "this is a web page (HTML), not user-data"
    elif first.startswith(b"```"):
        message = FENCE
    elif first.startswith(b"{\\rtf"):
        message = "this is rich text (RTF); save it as plain text"
    elif re.fullmatch(rb"(?i)\W*cloud[\W_]*(config|init)\W*", first):
        shown = printable(first.decode("utf-8", "replace").rstrip())
        message = f'the first line is not "#cloud-config" but "{shown}"'
    elif first.startswith((b"//", b"/*", b"#")) and re.search(_IGNITION, data):
        message = "an Ignition config is JSON, which has no comments"
    elif re.search(rb"(?mi)^variant\s*:", data):
        message = 'for a Butane config, write "variant" in lower case'
    elif first.startswith(b"{"):
        message = 'this looks like JSON, but it is not an Ignition config: it has no "ignition"'
    elif later := re.search(_HEAD, data[:10_000]):
        line = data.count(b"\n", 0, later.start()) + 1
        message = f'"#cloud-config" must be the first line; it is on line {line}'
    else:
        message = 'unknown format: the first line is not "#cloud-config"'
        if re.search(_LIKE_BUTANE, data[:10_000]):
            message += '; for Butane (formerly Container Linux Config), add "variant: flatcar"'
    return Unusable(message, 1, 1)


# MIME types, from cloud-init's documentation.

_TYPES: Mapping[str, Kind | Wrapping] = {
    **{word.replace("#", "text/"): kind for word, kind in _COMMENTS.items()},
    "text/jinja2": "template",
    "text/x-include-url": "include",
    "text/x-include-once-url": "include-once",
    "text/x-shellscript": "script",
    "text/x-shellscript-per-boot": "script",
    "text/x-shellscript-per-instance": "script",
    "text/x-shellscript-per-once": "script",
}
_FREQUENCIES: Mapping[str, Frequency] = {
    "text/x-shellscript-per-boot": "per-boot",
    "text/x-shellscript-per-once": "per-once",
}
_REFUSED_TYPES = {word.replace("#", "text/"): what for word, what in _REFUSED_WORDS.items()}
# MIME types that do not determine the kind.
_GENERAL_TYPE = re.compile(
    r"(text/(plain|x-not-multipart)|application/(octet-stream|([a-z.]+\+)?json"
    r"|(x-)?(gzip|gunzip|gzipped|compress|compressed)(-compressed)?))?"
)


def _is_known(content_type: str) -> bool:
    return content_type in _TYPES or bool(_GENERAL_TYPE.fullmatch(content_type))


class Splitter:
    """Splits documents into parts, and enforces the limits.

    ``kept`` is :attr:`once` of earlier boots. Without a network, ``fetch`` is ``None``.
    """

    def __init__(self, render: Render, fetch: Fetch | None, kept: Mapping[str, bytes]) -> None:
        self.render = render
        self.fetch = fetch
        self.kept = kept
        self.parts: list[Part] = []
        self.problems: list[Problem] = []
        self.needs_network = False
        """Some parts are missing, because they cannot be downloaded yet."""
        self.once: dict[str, bytes] = {}
        """Valid documents from ``#include-once`` by URL."""
        self.may_lack_access = False
        """A skipped part may have been meant to grant access, which must not be revoked."""
        self.unusable: list[Problem] = []
        self.total = 0
        self.fetches = 0

    def split(self, whole: Part) -> None:
        """Split all of the user-data or vendor-data."""
        self.document(whole)
        for problem in self.unusable:
            if self.parts or self.needs_network:
                message = f"{problem.message}; this part is ignored"
                self.problems.append(replace(problem, level="warning", message=message))
            else:
                self.problems.append(problem)

    def document(self, part: Part) -> None:
        """Split one document. Never raises: an error becomes a problem, and the rest is read."""
        blank = _BLANK.match(part.content)
        skipped = blank.end() if blank else 0
        if lines := part.content.count(b"\n", 0, skipped):
            part = replace(part, place=replace(part.place, before=part.place.before + lines))
        try:
            self._check_limits(part)
            if skipped == len(part.content):
                return
            if part.content_type in _REFUSED_TYPES:
                raise Unusable(f"this is {_REFUSED_TYPES[part.content_type]}", 1)
            if _is_known(part.content_type):
                indent = _indent(part.content, skipped)
                self._open(replace(part, content=part.content[skipped:]), indent)
            else:
                self._unknown_type(part)
        except Unusable as unusable:
            self.unusable.append(part.place.locate(unusable.problem))
            # In place of an included document, a proxy may send its error page.
            if part.addresses or re.search(_ACCESS, part.content.replace(b"\0", b"")):
                self.may_lack_access = True
        except Refused as refused:
            self.problems.append(part.place.locate(refused.problem))

    def warn(self, part: Part, message: str, line: int = 0) -> None:
        self.problems.append(part.place.locate(Problem("warning", message, line)))

    def _unknown_type(self, part: Part) -> None:
        self.warn(part, f"unknown type {printable(part.content_type)}; this part is ignored")

    def _check_limits(self, part: Part) -> None:
        if part.wrappings > MAX_WRAPPINGS:
            raise Refused(
                f"this is nested deeper than {MAX_WRAPPINGS} levels; does it contain itself?"
            )
        self.total += len(part.content)
        if len(part.content) > MAX_BYTES:
            raise Refused(f"the document is larger than {MAX_BYTES // 1024} KiB")
        if self.total > MAX_TOTAL:
            raise Refused(f"all documents together are larger than {MAX_TOTAL // 1024} KiB")

    def _open(self, part: Part, indent: bytes) -> None:
        if part.content[:2] == b"\x1f\x8b":
            content = gunzip(part.content, MAX_BYTES)
            place = part.place
            if not part.whole:
                place = replace(place, before=0, encoded=True)
            wrappings = part.wrappings + 1
            self.document(replace(part, content=content, place=place, wrappings=wrappings))
            return
        if b"\n" not in part.content:  # the line ends of classic Mac OS
            part = replace(part, content=part.content.replace(b"\r", b"\n"))
        kind = _declared_kind(part.content, part.content_type) or part.otherwise
        if part.rendered and kind not in (None, "cloud-config", "script", "boothook"):
            raise Refused(f'a template must render to a cloud-config or a script, not "{kind}"')
        if kind in ("cloud-config", "butane", "archive"):
            part = replace(part, content=indent + part.content)
        match kind:
            case None:
                raise _unknown(part.content)
            case "base64":
                content = unbase64(part.content.decode("ascii")) or b""
                self.document(replace(part, content=content, wrappings=part.wrappings + 1))
            case "template":
                self._template(part)
            case "mime":
                self._message(part)
            case "archive":
                self._archive(part)
            case "include" | "include-once":
                self._include(part, kind == "include-once")
            case _:
                self._add(replace(part, kind=kind))

    def _add(self, part: Part) -> None:
        if len(self.parts) >= MAX_PARTS:
            raise Refused(f"more than {MAX_PARTS} parts")
        if part.kind in ("script", "boothook"):
            content, complaint = _runnable(part.kind, part.content)
            if complaint:
                self.warn(part, complaint, 1)
            part = replace(part, content=content)
        self.parts.append(part)

    def _template(self, part: Part) -> None:
        source = decode(part.content)
        if source.startswith("##"):  # else a MIME header declared it a template
            source = "".join(source.partition("\n")[1:])
        text, problems = self.render(source)
        self.problems += [part.place.locate(problem) for problem in problems]
        inner = part.inside(text.encode("utf-8", "replace"), "template, rendered", None, 1)
        often = part.content_type if part.content_type in _FREQUENCIES else ""
        inner = replace(inner, name=part.name, merge_type=part.merge_type, content_type=often)
        self.document(replace(inner, rendered=True))

    def _message(self, part: Part) -> None:
        from proa.machine.cloudconfig.document import mime

        number = 0
        for leaf in mime.split(part.content):
            if isinstance(leaf, Problem):
                self.problems.append(part.place.locate(leaf))
                continue
            number += 1
            if number > MAX_PARTS:
                raise Refused(f"more than {MAX_PARTS} parts")
            title = f"part {number} ({leaf.name})" if leaf.name else f"part {number}"
            inner = replace(
                part.inside(leaf.content, title, leaf.lines_before, leaf.head_line),
                content_type=leaf.content_type,
                name=file_name(leaf.name),
                merge_type=leaf.merge_type,
            )
            if leaf.launch_index:
                self.warn(inner, "Launch-Index is ignored: every machine gets this part")
            if not leaf.error:
                self.document(inner)
            elif _is_known(leaf.content_type):
                raise leaf.error
            else:
                self._unknown_type(inner)

    def _archive(self, part: Part) -> None:
        root = load(decode(part.content))
        if root is None:
            return
        if not isinstance(root, Items):
            raise Refused("an archive must be a list", root.line, root.column)
        if len(root.items) > MAX_PARTS:
            raise Refused(f"more than {MAX_PARTS} parts in an archive", root.line)
        for number, item in enumerate(root.items, 1):
            entries: dict[str, Node] = {"content": item}
            if isinstance(item, Table):
                entries = {canonical(key.text): value for key, value in item.entries}
            node = entries.get("content")
            if not isinstance(node, Text):
                message = f"item {number} of the archive has no string as its content"
                raise Refused(message, item.line, item.column)
            content = node.binary if node.binary is not None else node.text.encode()
            texts = {name: node.text for name, node in entries.items() if isinstance(node, Text)}
            inner = replace(
                # The lines of a YAML string are not lines of the document: it may be folded.
                part.inside(content, f"item {number} of the archive", None, item.line),
                content_type=texts.get("type", "").strip().lower(),
                name=file_name(texts.get("filename", "")),
                merge_type=texts.get("merge_type", ""),
                otherwise="cloud-config" if _may_be_mapping(content) else None,  # as in cloud-init
            )
            if "launch_index" in texts:
                self.warn(inner, "launch-index is ignored: every machine gets this part")
            self.document(inner)

    def _include(self, part: Part, once: bool) -> None:
        for number, line in enumerate(decode(part.content).split("\n"), 1):
            if word := re.match("#include(-once)?", line, re.IGNORECASE if number == 1 else 0):
                once = bool(word[1])
                line = line[word.end() :]
            url = line.strip()
            if not url or url.startswith("#"):
                continue
            self.fetches += 1
            if self.fetches > MAX_FETCHES:
                raise Refused(f"more than {MAX_FETCHES} URLs to include", number)
            try:
                self._include_one(url, part, once, number)
            except Refused as refused:
                self.problems.append(part.place.locate(replace(refused.problem, line=number)))

    def _include_one(self, url: str, part: Part, once: bool, line: int) -> None:
        if not re.fullmatch(_ADDRESS, url):
            raise Refused("an #include needs URLs that start with http:// or https://")
        if url in part.addresses:
            raise Refused(f"{public_url(url)} includes itself")
        if once and url in self.kept:
            answer = self.kept[url]
        elif self.fetch is None:
            self.needs_network = True
            return
        else:
            try:
                answer = self.fetch(url)
            except FetchError as error:
                raise Refused(f"{public_url(url)} could not be fetched: {error}") from None
        problems = len(self.problems)
        parts = len(self.parts)
        unusable = len(self.unusable)
        inner = part.inside(answer, public_url(url), None, line)
        self.document(replace(inner, addresses=(*part.addresses, url)))
        valid = all(problem.level != "error" for problem in self.problems[problems:])
        is_skipped = len(self.unusable) > unusable and len(self.parts) == parts
        if once and valid and answer and not is_skipped:
            self.once[url] = answer


def _may_be_mapping(data: bytes) -> bool:
    """Return whether YAML could be a mapping, or nothing but comments."""
    words = (line.strip() for line in data.splitlines())
    lines = [line for line in words if line and not line.startswith((b"#", b"---", b"..."))]
    return not lines or data[:2] == b"\x1f\x8b" or any(b":" in x or b"{" in x for x in lines)


def _indent(data: bytes, start: int) -> bytes:
    """Return the spaces before the first word, at ``start``, if all other lines have them too."""
    indent = data[len(data[:start].rstrip(b" ")) : start]
    lines = data[start:].splitlines()[1:] if indent else ()
    shared = all(line.startswith(indent) or line.strip()[:1] in (b"", b"#") for line in lines)
    return indent if shared else b""


def _declared_kind(data: bytes, content_type: str) -> Kind | Wrapping | Literal["base64"] | None:
    """Return the kind by MIME type or else by the first line; ``None`` if it is unknown."""
    declared = _TYPES.get(content_type)
    if content_type == "text/x-shellscript":  # tools use this type for anything
        return kind_of(data) or declared
    if declared in ("script", "cloud-config") and re.match(_TEMPLATE, _first_line(data)):
        return kind_of(data)
    if declared is not None:
        return declared
    kind = kind_of(data)
    if kind is None and re.fullmatch(_BASE64, data):
        inner = unbase64(data.decode("ascii"))
        if inner is not None and (inner[:2] == b"\x1f\x8b" or kind_of(inner) is not None):
            return "base64"
    return kind


_ADDRESS = r"https?://[!-~]{1,2000}"


def public_url(url: str) -> str:
    """Return a URL without user, password, query and fragment, which may be secret."""
    scheme, _, rest = url.partition("://")
    host, slash, path = re.split(r"[?#]", rest, maxsplit=1)[0].partition("/")
    return printable(f"{scheme}://{host.rpartition('@')[2]}{slash}{path}", 100)


def file_name(text: str) -> str:
    """Return the last component of a path as a safe file name of at most 64 characters."""
    name = re.sub(r"[^A-Za-z0-9._-]", "_", re.split(r"[/\\]", text)[-1])
    return name.lstrip(".-")[:64]


def _runnable(kind: Kind, data: bytes) -> tuple[bytes, str]:
    """Return a script or boothook as an executable file, and a warning or "".

    Windows line endings are converted if the first line has one.
    """
    if kind == "boothook" and (word := re.match(rb"(?i)#cloud-boothook\s*", data)):
        data = data[word.end() :]
    first, end, _ = data.partition(b"\n")
    if end and first.endswith(b"\r"):
        data = data.replace(b"\r\n", b"\n")
    if data.startswith(b"#!"):
        return data, ""
    return b"#!/bin/sh\n" + data, f'the {kind} does not start with "#!"; it runs with /bin/sh'
