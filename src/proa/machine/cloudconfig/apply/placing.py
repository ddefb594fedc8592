"""Placing files, directories, links and settings on a machine."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence

from proa.machine.cloudconfig.apply import Context
from proa.machine.cloudconfig.changes import (
    Directory,
    Link,
    RemoveFile,
    SetHostname,
    SetHosts,
    SetVariables,
    WriteFile,
)
from proa.machine.cloudconfig.document import Refused, printable
from proa.machine.cloudconfig.document.values import digest, is_hostname
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, Status, owner_ids, root_ids
from proa.machine.system import FetchError, files
from proa.machine.system.files import FileProblem
from proa.wire.record import replace

MAX_DOWNLOAD = 16 * 1024**3
"""Bytes of an unpacked download: a limit for endless ones, not for large ones."""
MAX_APPENDED_TO = 4 * 1024 * 1024
"""Size of the largest file that is appended to, because it is rewritten as a whole."""


def set_hostname(machine: Machine, change: SetHostname, context: Context) -> tuple[Status, str]:
    now = _hostname(machine)
    if now == change.name:
        return "unchanged", ""
    if now and context.same:
        return "kept", f"it was set to {printable(now)} on the machine"
    files.write(machine.root, "/etc/hostname", f"{change.name}\n".encode(), 0o644, *root_ids())
    machine.set_hostname(change.name)  # systemd read the file before us
    return "done", ""


def _hostname(machine: Machine) -> str:
    file = files.read(machine.root, "/etc/hostname", 4096)
    return file.content.decode("utf-8", "replace").strip() if file else ""


def set_hosts(machine: Machine, change: SetHosts, context: Context) -> tuple[Status, str]:
    name = change.name or _hostname(machine)
    if not is_hostname(name):
        raise FileProblem("this machine has no hostname yet")
    content = hosts_file(change.form, name, change.fqdn).encode()
    return write_file(machine, WriteFile("/etc/hosts", content), context)


def split_at(text: str, begin: str, end: str) -> tuple[list[str], list[str], list[str]]:
    """Return the lines before, in and after our section, which has these first and last lines."""
    lines = text.removesuffix("\n").split("\n") if text else []
    if begin not in lines or end not in lines[lines.index(begin) :]:
        return lines, [], []
    first = lines.index(begin)
    last = lines.index(end, first)
    return lines[:first], lines[first + 1 : last], lines[last + 1 :]


def with_section(text: str, begin: str, end: str, lines: Sequence[str]) -> str:
    """Return a text with our section replaced by these lines, or removed if there are none."""
    before, _, after = split_at(text, begin, end)
    block = [begin, *lines, end] if lines else []
    return "".join(f"{line}\n" for line in (*before, *block, *after))


# Files.


def write_file(machine: Machine, change: WriteFile, context: Context) -> tuple[Status, str]:
    if context.document:
        from proa.machine.cloudconfig.apply import sections  # not at boot

        return sections.write(machine, change.path, change.content, change.mode or 0o644, context)
    if change.source:
        return _download(machine, change, context)
    if change.append:
        return _append(machine, change, context)
    return _write(machine, change, context)


def _write(machine: Machine, change: WriteFile, context: Context) -> tuple[Status, str]:
    path = change.path
    content = change.content
    mode = 0o644 if change.mode is None else change.mode
    uid, gid = owner_ids(machine, change.owner or "root:root")
    link = files.is_link(machine.root, path)
    file = None if link else files.read(machine.root, path, MAX_FILE)
    if file and context.same and file.content != content:
        from proa.machine.cloudconfig.apply import sections  # most files are unchanged

        own = sections.without(file.content)
        if own != file.content:  # other documents have added to it
            file = replace(file, content=own) if own else None
    if file and (file.content, file.mode, file.uid, file.gid) == (content, mode, uid, gid):
        return "unchanged", ""
    # systemd-tmpfiles restores some links of the image at each boot. These are no edits.
    edited = file is not None or (link and not _is_shipped(machine, path))
    if edited and context.same:
        return "kept", f"it was {'made a link' if link else 'edited'} on the machine"
    if link or (file and file.content != content):
        _check_overwrite(machine, path, change.overwrite, context)
    files.write(machine.root, path, content, mode, uid, gid, own_parents=_owns_parents(change))
    context.wrote(path)
    return "done", ""


def _owns_parents(change: WriteFile) -> bool:
    """Return whether the file's owner gets the directories that are created for it.

    That is cloud-init's rule. The exceptions are those whose files root runs or obeys.
    """
    if change.root_parents or change.owner in (None, "root:root"):
        return False
    obeyed = r"/(s?bin|systemd|proa|extensions)/|^/(etc|run)/(.*\.d|docker|containerd|ssh|coreos)/"
    return change.path.startswith("/home/") or not re.search(obeyed, change.path)


def _check_overwrite(machine: Machine, path: str, overwrite: bool, context: Context) -> None:
    """Raise :class:`FileProblem` if this could overwrite data of the owner."""
    if not (overwrite or context.same or context.ours or is_untouched(machine, path, context)):
        raise FileProblem(f"{path} exists already, and overwrite is not true")


def is_untouched(machine: Machine, path: str, context: Context) -> bool:
    """Return whether the file is the image's default, apart from our own side effects."""
    recorded = context.record.get(f"untouched:{path}")
    return recorded == _digest_of(machine, path) if recorded else _is_shipped(machine, path)


def mark_untouched(machine: Machine, path: str, context: Context) -> None:
    context.record[f"untouched:{path}"] = _digest_of(machine, path)


def _digest_of(machine: Machine, path: str) -> str:
    file = None if files.is_link(machine.root, path) else files.read(machine.root, path, MAX_FILE)
    return digest(file.content) if file else ""


def _is_shipped(machine: Machine, path: str) -> bool:
    """Return whether the file or link is the default that the image ships for /etc."""
    root = machine.root
    default = f"/usr/share/proa{path}"
    if not path.startswith("/etc/") or not files.exists(root, default):
        return False
    if (target := files.target_of(root, default)) is not None:
        return files.target_of(root, path) == target
    if files.is_link(root, path):
        return False
    shipped, file = (files.read(root, name, MAX_FILE) for name in (default, path))
    return shipped is not None and file is not None and shipped.content == file.content


def _append(machine: Machine, change: WriteFile, context: Context) -> tuple[Status, str]:
    """Append to a file once. Content that is there already, after a power cut, is not repeated."""
    path = change.path
    mode = change.mode
    content = change.content
    file = files.read(machine.root, path, MAX_APPENDED_TO)
    if file is None:
        uid, gid = owner_ids(machine, change.owner or "root:root")
        old = b""
        mode = 0o644 if mode is None else mode
    elif context.same:
        return "unchanged", ""
    elif file.links > 1:
        message = "has other names (hard links), and appending could copy another user's file"
        raise FileProblem(f"{path} {message}")
    else:
        uid, gid = owner_ids(machine, change.owner) if change.owner else (file.uid, file.gid)
        old = file.content
        mode = file.mode if mode is None else mode
        if old.startswith(content) or old.endswith(content) or b"\n" + content in old:
            content = b""
        if not content and (mode, uid, gid) == (file.mode, file.uid, file.gid):
            return "unchanged", ""
    content = old + content
    files.write(machine.root, path, content, mode, uid, gid, own_parents=_owns_parents(change))
    context.wrote(path)
    return "done", ""


def _download(machine: Machine, change: WriteFile, context: Context) -> tuple[Status, str]:
    """Download a file once. If that fails, the document's content is used until the next boot."""
    source = change.source
    path = change.path
    if source is None or (context.same and files.exists(machine.root, path)):
        return "unchanged", ""
    if files.exists(machine.root, path) and not change.append:
        _check_overwrite(machine, path, change.overwrite, context)
    ids = owner_ids(machine, change.owner or "root:root")
    mode = 0o644 if change.mode is None else change.mode
    appended = b""

    def store(pieces: Iterable[bytes]) -> None:
        nonlocal appended
        if change.append:
            appended = b"".join(source.opened(pieces, MAX_APPENDED_TO))
            return
        own = _owns_parents(change)
        with files.replacing(machine.root, path, mode, *ids, own_parents=own) as file:
            for piece in source.opened(pieces, MAX_DOWNLOAD):
                file.write(piece)

    try:
        machine.download(source.url, dict(source.headers), store)
    except Refused as refused:
        raise FileProblem(f"the download is rejected: {refused.problem.message}") from None
    except FetchError as failure:
        if not change.content:
            raise
        note = f"{failure}; the document's content is used instead"
        if change.append:  # the next boot must not append a second time
            return _append(machine, change, context)[0], note
        _write(machine, change, context)
        raise FetchError(note, temporary=failure.temporary) from None
    if change.append:
        return _append(machine, replace(change, content=appended), context)
    context.wrote(path)
    return "done", ""


def remove_file(machine: Machine, change: RemoveFile, context: Context) -> tuple[Status, str]:
    if context.document:
        from proa.machine.cloudconfig.apply import sections  # not at boot

        return sections.write(machine, change.path, b"", 0o777, context)
    if context.same or not files.exists(machine.root, change.path):
        return "unchanged", ""
    files.remove(machine.root, change.path)
    context.wrote(change.path)
    return "done", ""


# Directories and links.


def make_directory(machine: Machine, change: Directory, context: Context) -> tuple[Status, str]:
    root = machine.root
    ids = None if change.owner is None else owner_ids(machine, change.owner)
    if change.overwrite and not context.same and not files.is_directory(root, change.path):
        files.remove(root, change.path)
    new_mode = 0o755 if change.mode is None else change.mode
    if files.make_directory(root, change.path, new_mode, *(ids or root_ids())):
        return "done", ""
    if context.same:
        return "unchanged", ""
    changed = files.adjust_directory(root, change.path, change.mode, ids)
    return ("done" if changed else "unchanged"), ""


_ZONES = "/usr/share/zoneinfo/"


def make_link(machine: Machine, change: Link, context: Context) -> tuple[Status, str]:
    root = machine.root
    target = _absolute(change.path, change.target)
    if files.exists(root, change.path):
        current = files.target_of(root, change.path)
        if change.hard:
            correct = files.is_same(root, change.path, change.target)
        else:
            correct = current is not None and _absolute(change.path, current) == target
        if context.same:
            return ("unchanged", "") if correct else ("kept", "it was changed on the machine")
        if not correct:
            _check_overwrite(machine, change.path, change.overwrite, context)
        if correct and (change.hard or change.owner is None):
            return "unchanged", ""
    if change.hard:
        files.hard_link(root, change.path, change.target)
    else:
        if target.startswith(_ZONES) and not (root / target.lstrip("/")).is_file():
            raise FileProblem(f"there is no time zone {target.removeprefix(_ZONES)}")
        ids = root_ids() if change.owner is None else owner_ids(machine, change.owner)
        files.link(root, change.path, change.target, ids)
    context.wrote(change.path)
    return "done", ""


def _absolute(path: str, target: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(path), target))


# Settings.


def set_variables(machine: Machine, change: SetVariables, context: Context) -> tuple[Status, str]:
    file = files.read(machine.root, change.path, MAX_FILE)
    old = file.content.decode("utf-8", "surrogateescape") if file else ""
    new = with_settings(old, dict(change.variables))
    if file and new == old:
        return "unchanged", ""
    if file and context.same:
        return "kept", "it was edited on the machine"
    content = new.encode("utf-8", "surrogateescape")
    files.write(machine.root, change.path, content, 0o644, *root_ids())
    return "done", ""


def with_settings(text: str, settings: Mapping[str, str]) -> str:
    """Return a file of ``KEY=value`` lines with these keys set; new ones come last, sorted."""
    lines: list[str] = []
    remaining = dict(settings)
    for line in text.removesuffix("\n").split("\n") if text else ():
        key = line.partition("=")[0].strip()
        if key in settings:
            if key in remaining:
                lines.append(f"{key}={remaining.pop(key)}")
            continue  # a second line for the same key would override ours
        lines.append(line)
    lines += [f"{key}={value}" for key, value in sorted(remaining.items())]
    return "".join(f"{line}\n" for line in lines)


def hosts_file(form: str, name: str, fqdn: str) -> str:
    """Return /etc/hosts: CoreOS's single line, or the text of cloud-init's template for Debian."""
    if form == "localhost":
        return f"127.0.0.1 {name}\n"
    short = name.partition(".")[0]
    names = " ".join(dict.fromkeys((fqdn or name, short)))
    return (
        f"127.0.1.1 {names}\n127.0.0.1 localhost\n\n::1 localhost ip6-localhost ip6-loopback\n"
        "ff02::1 ip6-allnodes\nff02::2 ip6-allrouters\n"
    )
