"""Translate files, directories and links."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import PurePosixPath

from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.document.types import matching
from proa.machine.cloudconfig.document.values import NAME, clean_path, is_hostname
from proa.machine.cloudconfig.ignition.content import content_of
from proa.machine.cloudconfig.ignition.entry import ConfigEntry, made, number
from proa.machine.cloudconfig.ignition.merge import PATHS
from proa.machine.cloudconfig.keys.write_files import is_usual

_NAME = matching(NAME, "a valid name")


def translate_storage(config: ConfigEntry) -> dict[str, object]:
    _reject_overlaps(config)
    hostname: Value | None = None
    files: list[Value] = []
    for file in config.each("storage.files"):
        common = _common(file)
        pieces = list(_pieces(file))
        if file.text("path").startswith(("/oem/", "/usr/share/oem/")):
            instead = "use /etc/sysctl.d, /etc/modprobe.d or a unit"
            file["path"].advise(f"is for Flatcar's OEM partition, which is not used: {instead}")
        # Ignition writes this file before systemd reads it, so it applies to the first boot.
        if _path(file) == "/etc/hostname" and (name := _hostname(pieces)):
            hostname = made(file.at, name)
        else:
            files += (made(file.at, common | piece) for piece in pieces)
    directories = [made(entry.at, _common(entry)) for entry in config.each("storage.directories")]
    links = [
        made(link.at, _common(link) | {"target": link["target"], "hard": link["hard"]})
        for link in config.each("storage.links")
    ]
    proa = {"directories": directories, "links": links} if directories or links else None
    file_list = made(config.values.get("storage", config.at), files or None)
    return {"hostname": hostname, "write_files": file_list, "proa": proa}


def _common(entry: ConfigEntry) -> dict[str, object]:
    mode = number(entry["mode"], 0o7777)
    owner = f"{_principal(entry, 'user')}:{_principal(entry, 'group')}"
    has_owner = "user" in entry or "group" in entry
    return {
        "path": entry["path"],
        "overwrite": bool(entry.flag("overwrite")),
        "permissions": None if mode is None else made(entry["mode"], f"0o{mode:04o}"),
        "owner": ("root:root" if owner == "0:0" else owner) if has_owner else None,
    }


def _principal(entry: ConfigEntry, kind: str) -> str | int:
    name = _NAME.read(entry[f"{kind}.name"])
    numeric = number(entry[f"{kind}.id"])
    if name and numeric is not None:
        entry[kind].reject("must have an id or a name, not both")
    return name if name and name != "root" else numeric or 0


def _pieces(file: ConfigEntry) -> Iterator[dict[str, object]]:
    """Yield the keys of ``write_files`` for the content of a file and for what is appended."""
    contents = file.take("contents")
    if file.flag("overwrite") and "source" not in contents and "inline" not in contents:
        file.at.reject("needs contents because overwrite is true")
    content = content_of(contents)
    # One change per config: if another config is merged in, the old lines are not appended again.
    added: dict[object, bytes] = {}
    downloads: list[Value] = []
    for resource in file.each("append"):
        piece = content_of(resource)
        origin = resource.at.node and resource.at.node.place
        if isinstance(piece, Value):
            downloads.append(piece)
        elif piece is not None:
            added[origin] = added.get(origin, b"") + piece
            if isinstance(content, Value):
                resource.at.reject("cannot be appended to a download; put everything into contents")
            elif downloads:
                resource.at.advise("is appended before the downloads, which wait for the network")
    append: dict[str, object] = {"append": True, "overwrite": None}
    if isinstance(content, Value):
        yield {"source": content}
    elif content is not None:
        yield {"content": content + b"".join(added.values())}
    else:  # without content, the file is only created, or gets its mode and owner
        yield from ({"content": data, **append} for data in added.values() or [b""])
    yield from ({"source": source, **append} for source in downloads)


def _hostname(pieces: list[dict[str, object]]) -> str | None:
    match pieces:
        case [{"content": bytes(content), **others}] if not others:
            name = content[:1000].decode("utf-8", "replace").strip()
            return name if is_hostname(name) else None
    return None


def _path(entry: ConfigEntry) -> str | None:
    with contextlib.suppress(ValueError):  # the reader reports it
        return clean_path(entry.text("path"))
    return None


def _reject_overlaps(config: ConfigEntry) -> None:
    """Reject duplicate paths, and paths below a file or link of the same config."""
    paths: dict[str, tuple[str, Value]] = {}
    for kind in PATHS:
        for entry in config.each(kind):
            if path := _path(entry):
                if path in paths:
                    entry["path"].reject(f"is already used by {paths[path][1].key}")
                paths[path] = kind, entry["path"]
    for path, (_, value) in paths.items():
        for kind, above in filter(None, map(paths.get, map(str, PurePosixPath(path).parents))):
            if kind != "storage.directories":
                value.reject(f"is below {above.key}, which is not a directory")
                break


# Modes.


def check_modes(config: ConfigEntry, *, butane: bool, special_bits: bool) -> None:
    """Warn about modes in the wrong base, and remove the bits that this version ignores."""
    for kind in ("storage.files", "storage.directories"):
        for entry in config.each(kind):
            value = entry["mode"]
            mode = number(Value(Problems(), value.node), 0o7777) or 0  # a child may correct it
            if mistake := _wrong_base(value.word, mode, butane):
                intended, warning = mistake
                if mode & ~intended & 0o077:  # others get only what both readings allow
                    mode &= intended | 0o7700
                    entry.values["mode"] = made(value, mode)
                    warning += f"; 0{mode:o} is used"
                value.advise(warning)
            if special_bits or mode <= 0o777:
                continue
            # The sticky bit only restricts: without it, users could delete each other's files.
            kept = mode & (0o1777 if mistake or kind == "storage.directories" else 0o777)
            entry.values["mode"] = made(value, kept)
            if kept != mode or not mistake:
                reason = "setuid, setgid and sticky bits need Ignition 3.6.0 or Butane fcos 1.7.0"
                value.advise(f"is applied as 0{kept:o}: {reason}")


def _wrong_base(text: str, mode: int, butane: bool) -> tuple[int, str] | None:
    """If only the other base gives a usual mode, return that mode and a warning."""
    match = re.fullmatch("(0o?)?([1-7][0-7]{2,3})", text)
    if not match or not mode or is_usual(mode):
        return None
    digits = match[2]
    intended = int(digits, 10 if match[1] else 8)
    if intended > 0o7777 or not is_usual(intended):
        return None
    if match[1]:
        reason = f"{text} is octal, but looks like the decimal {digits}"
        return intended, f"{reason}; for that write 0{intended:o}"
    instead = f"0{digits}" if butane else intended
    return intended, f"{digits} is decimal and means 0{mode:o}; for 0{digits} write {instead}"
