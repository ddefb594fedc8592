"""``write_files``: files with their content."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.changes import WriteFile
from proa.machine.cloudconfig.document import Refused, printable
from proa.machine.cloudconfig.document.parse import Table, Text, gunzip, unbase64
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.resource import DIGEST, Resource
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import (
    FLAG,
    PATH,
    TEXT,
    URL,
    accepts,
    list_of,
    mapping_of,
    matching,
    one_of,
    table,
)
from proa.machine.cloudconfig.document.values import NAME
from proa.machine.system import PROXY_CONF

MAX_UNPACKED = 8 * 1024 * 1024
"""Total size in bytes of all compressed ``write_files`` of a document, unpacked."""
MAX_HEADERS = 32
_ENCODED = (b"IyEv", b"LS0tLS1CRUdJT", b"H4sI")
"""How scripts, PEM files and gzip data start in base64."""


@matching(rf"{NAME}(:({NAME})?)?", "a user or user:group").then
def OWNER(value: Value, text: str) -> str:
    owner = text if ":" in text else f"{text}:0"  # as chown(1) leaves a file of root
    value.problems.survey.owner(value.advise, owner)
    return owner


def is_usual(mode: int) -> bool:
    """Return whether rights shrink from owner to group to others, and all writers can read."""
    owner = mode >> 6 & 7
    group = mode >> 3 & 7
    others = mode & 7
    shrinks = not group & ~owner and not others & ~group
    return owner >= 4 and shrinks and not {group, others} & {2, 3}


@TEXT.then
def MODE(value: Value, text: str) -> int | None:
    """Read a mode. People write 644 for 0644, and programs write the decimal number 420."""
    match = re.fullmatch("(0o?)?([0-7]{3,4})", text)
    octal = int(match[2], 8) if match else None
    number = int(text) if re.fullmatch("[0-9]{3,4}", text) else 0
    # The numbers in between would be files with the sticky bit.
    decimal = number if number <= 0o777 or 0o1777 <= number <= 0o7777 else 0
    is_number = value.plain and not text.startswith("0")
    hint = "write the octal mode in quotes, with a leading 0"
    if octal is not None and is_usual(octal):
        if is_number and decimal == 0o777:
            value.advise(f'{text} is read as "0511", not as the decimal number for "0777"; {hint}')
        return octal
    if is_number and is_usual(decimal):
        value.advise(f'{text} is read as the decimal number for "{decimal:04o}"; {hint}')
        return decimal
    if octal is None:
        if text:
            reason = f'{value.quoted} is not an octal mode like "0644"'
            value.reject(f"{reason}; only the owner can read the file")
        return None
    if is_usual(decimal) or (is_number and decimal and octal & ~decimal & 0o6077):
        if not text.startswith("0"):  # others get only what both readings allow
            octal = octal & decimal | decimal & 0o700 | octal & 0o400
        reason = f'{text} may be the decimal number for "{decimal:04o}"'
        value.advise(f'{reason}; "{octal:04o}" is used; {hint}')
    return octal


@TEXT.then
def BYTES(value: Value, text: str) -> bytes:
    binary = value.node.binary if isinstance(value.node, Text) else None
    return text.encode() if binary is None else binary


def decoded(value: Value, data: bytes, encoding: str) -> bytes | None:
    """Undo base64 and gzip, as far as the name of the encoding contains them."""
    if "64" in encoding:
        unwrapped = unbase64(data.decode("latin-1"))
        if unwrapped is None:
            value.reject("is not base64")
            return None
        data = unwrapped
    if encoding.startswith("gz"):
        try:
            data = gunzip(data, MAX_UNPACKED - value.problems.unpacked)
        except Refused as refused:
            value.error(f"{value.key}: {refused.problem.message}")
            return None
        value.problems.unpacked += len(data)
    return data


@accepts(mapping_of(TEXT, TEXT))
def _headers(value: Value) -> tuple[tuple[str, str], ...] | None:
    if not isinstance(value.node, Table) or len(value.node.entries) > MAX_HEADERS:
        value.reject(f"must be a mapping of at most {MAX_HEADERS} headers")
        return None
    headers: list[tuple[str, str]] = []
    for key, entry in value.pairs():
        name = key.text() or ""
        text = entry.text() or ""
        if (
            re.fullmatch("[A-Za-z0-9!#$%&'*+.^_`|~-]{1,100}", name)
            and text.isascii()
            and text.isprintable()
        ):
            headers.append((name, text))
        else:
            key.error(f"{key.key}: this cannot be an HTTP header")
    return tuple(headers)


_DIGEST = matching(lambda text: re.fullmatch(DIGEST, text.lower()), "like sha256-HEX or sha512-HEX")
HASH = _DIGEST.then(lambda _, text: text.lower())
COMPRESSION = one_of("gzip")


class SourceKeys(Section):
    uri = Key(URL, "", "http or https URL; not `file:`", required=True, mistaken=("url",))
    headers = Key(_headers, (), "HTTP headers; never shown")
    hash = Key(HASH, None, "Proa only: `sha256-HEX` or `sha512-HEX` of the unpacked content")
    compression = Key(COMPRESSION, None, "Proa only: unpacks the download")


def _source(keys: SourceKeys) -> Resource | None:
    if keys.is_wrong("hash") or keys.is_wrong("compression"):
        return None
    return Resource(keys.uri, keys.headers, keys.hash, keys.compression)


SOURCE = table(SourceKeys, _source)
_ENCODING = matching(
    r"text/plain|(gz(ip)?\+)?b(ase)?64|gz(ip)?", "supported; use base64 or gz+base64"
)


class FileKeys(Section):
    path = Key(PATH, None, "required; an absolute path without `..`")
    content = Key(BYTES, b"", "text or `!!binary`")
    encoding = Key(_ENCODING, "text/plain", "`base64` or `b64`, `gzip` or `gz`, or `gz+base64`")
    permissions = Key(
        MODE,
        None,
        'octal mode; `"0644"` by default',
        mistaken=("mode", "perms", "chmod"),
        safe=lambda meant: 0o600 if meant is None else None if meant & 4 else meant & 0o644,
    )
    owner = Key(OWNER, None, "`user` or `user:group`; both are root by default", mistaken=("user",))
    append = Key(FLAG, False, "appends once; cloud-init appends at every run")
    overwrite = Key(FLAG, True, "Proa only: `false` keeps a file that exists already")
    defer = Key(FLAG, False, "writes the file at the end of the boot")
    source = Key(
        SOURCE,
        None,
        "downloads the content when the network is online; if that fails, `content` is used",
    )


_DECIDE_CONTENT = ("content", "append", "overwrite")


def _file(keys: FileKeys) -> WriteFile | None:
    if keys.path is None:
        if keys.at("path").rejected:
            return None
        if "content" in keys or "source" in keys:
            keys.whole.reject("has no path")
        else:  # a popular example has "- owner: a" and "- path: b" as two items by mistake
            reason = "has no path and no content; ignored"
            keys.whole.advise(f"{reason}; does it belong to the next item?")
        return None
    if keys.source is None and "source" in keys and "content" not in keys:
        keys.whole.advise("has no content; ignored")
        return None
    written = keys.at("content" if "content" in keys else "encoding")
    content = decoded(written, keys.content, keys.encoding)
    if content is None or written.rejected or keys.at("encoding").rejected:
        return None  # wrong content would be worse than no file
    if wrong := [name for name in _DECIDE_CONTENT if keys.is_wrong(name)]:
        keys.whole.advise(f"is ignored: without {wrong[0]}, the file could lose its content")
        return None
    if mistake := _content_mistake(keys, content):
        written.advise(mistake)
    if keys.at("path").word.endswith("/") and not keys.at("path").translated:
        keys.at("path").advise("ends with /, but creates a file; use proa.directories")
    mode = keys.permissions
    owner = keys.owner
    # A file that is appended to keeps what the document does not mention.
    if mode is None and (not keys.append or "permissions" in keys):
        mode = 0o644
    if owner is None and (not keys.append or "owner" in keys):
        owner = "root:root"
    if mode and mode & 0o6000 and keys.is_wrong("owner"):
        keys.at("permissions").advise("loses setuid and setgid: the program would run as root")
        mode &= ~0o6000
    keys.whole.problems.survey.file(keys.at("path").advise, keys.path, content)
    for warning in _check_settings(keys.path, content):
        written.advise(f"for {keys.path}: {printable(warning, 300)}")
    return WriteFile(
        keys.path,
        content,
        mode,
        owner,
        keys.defer,
        keys.append,
        keys.overwrite,
        keys.source,
        root_parents=keys.whole.translated,
    )


def _content_mistake(keys: FileKeys, content: bytes) -> str:
    if content.startswith(b"#!") and content.partition(b"\n")[0].endswith(b"\r"):
        return "is a script with Windows line ends, which cannot run; save it with LF"
    end = b"" if "permissions" in keys else content[-80:]
    if b"\npermissions:" in end and re.search(rb"\npermissions: ['\"]?[0-7]{3}", end):
        return 'includes the line "permissions:", so the mode is not set; indent it like "path:"'
    if "encoding" not in keys and content.startswith(_ENCODED):
        return "looks like base64, and is written as it is; set encoding to decode it"
    return ""


def _check_settings(path: str, content: bytes) -> list[str]:
    """Return warnings about a file that Proa itself reads. Few documents have one."""
    if path.endswith("/update.conf"):
        from proa.machine.update import conf

        return conf.check(path, content)
    if path == PROXY_CONF:
        from proa.machine.system import proxy

        return proxy.check(content)
    return []


FILES = list_of(table(FileKeys, _file))


def translated_paths(files: Value) -> frozenset[str]:
    """Return the paths of the entries that their author wrote in another format."""
    pairs = (pair for file in files.items() if file.translated for pair in file.pairs())
    return frozenset(PATH.read(value) or "" for key, value in pairs if key.word == "path")
