"""``mounts`` and ``swap`` (cloud-init: cc_mounts)."""

from __future__ import annotations

import re
from collections.abc import Iterable

from proa.machine.cloudconfig.changes import MountLine, SwapFile
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.parse import Items
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import PATH, TEXT, accepts, list_of, matching, table
from proa.machine.cloudconfig.document.values import clean_path
from proa.machine.cloudconfig.keys.devices import FROM_CLOUD, SHORT, Aliases, bounded, device_path
from proa.machine.update import EXTENSIONS_SERVICE

MAX_SIZE = 2**44
"""Bytes; the largest file that ext4 holds (16 TiB)."""
DEFAULTS = (None, None, "auto", "defaults,nofail", "0", "2")
"""cloud-init's defaults, without ``_netdev`` and the dependency on its own service."""

_TAG = r"(LABEL|UUID|PARTLABEL|PARTUUID)=([^\s\"'=]{1,128})"
_KIND = r"[A-Za-z0-9._-]{1,32}"
_OPTIONS = r"[^\s#\"']{1,1024}"
_NETWORK = r"(//[^\s#\"']{1,255}|[A-Za-z0-9_.\[\]:-]{1,255}:/[^\s#\"']{0,255})"
_WORD = r"[A-Za-z][A-Za-z0-9_-]{0,31}"
_BIND = r"/[^\s#\"'\\]{0,255}"
IN_USE = ("/", "/etc", "/var", "/run", "/tmp", "/var/tmp", "/var/log")  # noqa: S108 (names)


Fields = tuple[str | None, ...]


@accepts(list_of(TEXT))
def DEFAULT_FIELDS(value: Value) -> Fields:
    words = [item.text() for item in value.items()[:6]]
    return (*words, *DEFAULTS[len(words) :])


@accepts(list_of(TEXT))
def _entry(value: Value) -> tuple[Value, Fields] | None:
    words = [item.text() for item in value.items()] if isinstance(value.node, Items) else []
    if not words or not words[0] or len(words) > 6:
        hint = "; quote options that contain a comma" if len(words) > 6 else ""
        value.reject(f"must be a list of 2 to 6 fields, like a line of fstab{hint}")
        return None
    return value, (*words, *[None] * (6 - len(words)))


MOUNTS = list_of(_entry).then(bounded)


def mount_lines(
    entries: Iterable[tuple[Value, Fields]], defaults: Fields, aliases: Aliases
) -> tuple[MountLine, ...]:
    lines: list[tuple[Value, MountLine]] = []
    for item, words in entries:
        filled = [defaults[i] if word is None else word for i, word in enumerate(words)]
        removes = filled[1] is None  # as with cloud-init: the earlier lines for the device
        device = _mounted(item, words[0] or "", aliases, quiet=removes)
        if removes:
            lines = [pair for pair in lines if pair[1].device != device]
        elif device and (line := _line(item, [device, *(word or "" for word in filled[1:])])):
            lines.append((item, line))
    by_path: dict[str, MountLine] = {}
    for item, line in lines:
        path = line.device if line.swap else line.where
        if path in by_path:
            item.warn(f"{item.key}: {printable(path)} is listed twice; the last line applies")
        by_path[path] = line
    return tuple(by_path.values())


def _mounted(item: Value, text: str, aliases: Aliases, quiet: bool) -> str | None:
    """Return the first field: a device, a tag, a network share, or a word like tmpfs."""
    network = re.fullmatch(_NETWORK, text) is not None and not text.startswith("/dev/")
    if text not in aliases and (re.fullmatch(_TAG, text) or network):
        return text
    if quiet and re.fullmatch(FROM_CLOUD, text):
        return None  # it turns off a default mount of cloud-init, which Proa does not have
    is_device = text in aliases or text.rpartition(".")[0] in aliases or re.fullmatch(SHORT, text)
    if not is_device and not re.fullmatch(FROM_CLOUD, text) and re.fullmatch(_WORD, text):
        return text
    if not is_device and not text.startswith("/dev/") and re.fullmatch(_BIND, text):
        return text
    return device_path(item.part(text), aliases)


def _line(item: Value, words: list[str]) -> MountLine | None:
    device, where, kind, options, dump, check = words
    valid = re.fullmatch(_KIND, kind) and re.fullmatch(_OPTIONS, options)
    if not valid or not re.fullmatch(r"[0-9]", dump) or not re.fullmatch(r"[0-9]", check):
        hint = "" if dump.isdigit() else "; quote options that contain a comma"
        item.reject(f"has a type, options or numbers that are invalid in fstab{hint}")
        return None
    if kind == "swap":
        where = "none"
    else:
        try:
            where = clean_path(where)
        except ValueError as error:
            item.reject(f'"{printable(where)}" {error}')
            return None
        if where in IN_USE:
            message = (
                f"{item.key}: {where} is in use when the boot starts; mount a directory below it"
            )
            item.error(message)
            return None
    names = options.split(",")
    if "nofail" not in names:  # a missing disk must not stop the boot
        options = ",".join((*names, "nofail"))
    if kind in ("nfs", "nfs4"):
        options += f",x-systemd.after={EXTENSIONS_SERVICE}"
    if kind in ("cifs", "smb3", "glusterfs", "ceph", "fuse.sshfs"):
        message = f"{item.key}: Proa has no program that mounts {kind}"
        item.warn(f"{message}; use the volume driver of a container")
    return MountLine(device, where, kind, options, dump, check)


_SIZE = r"([0-9]{1,15}(?:\.[0-9]{0,6})?|\.[0-9]{1,6})([KMGT]?)B?"
_UNITS = {"": 1, "K": 2**10, "M": 2**20, "G": 2**30, "T": 2**40}


def _bytes(text: str) -> int:
    match = re.fullmatch(_SIZE, text)
    return int(float(match[1]) * _UNITS[match[2]]) if match else -1


def _is_size(text: str) -> bool:
    return 0 <= _bytes(text) <= MAX_SIZE


_A_SIZE = "a size like 512M or 2G"


class SwapKeys(Section):
    filename = Key(PATH, "/swap.img", "path of the file; an existing one stays")
    size = Key(
        matching(lambda text: text == "auto" or _is_size(text), _A_SIZE),
        "0",
        "bytes, such as `512M` or `2G`, or `auto`; 0 creates no file",
    )
    maxsize = Key(matching(_is_size, _A_SIZE), None, "maximum for `auto`")


def _swap(keys: SwapKeys) -> SwapFile | None:
    size = None if keys.size == "auto" else _bytes(keys.size)
    if size == 0 or keys.at("filename").rejected:
        return None
    return SwapFile(keys.filename, size, _bytes(keys.maxsize or "0") or None)


SWAP = table(SwapKeys, _swap)
