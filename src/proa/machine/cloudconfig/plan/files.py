"""Plan the files of a document, and files of settings."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

from proa.machine.cloudconfig.changes import (
    SSHD,
    SUDOERS,
    Change,
    RemoveFile,
    WriteFile,
)
from proa.machine.cloudconfig.config import Config
from proa.machine.system import FIREWALL_LISTS, PROXY_CONF
from proa.wire.record import replace

# How the first release remembered these files.
_FIRST_IDENTITIES = {SUDOERS: "sudo", SSHD: "sshd"}


def in_order(files: Iterable[WriteFile]) -> Iterator[WriteFile]:
    """Yield whole files, then what is appended to others, then downloads.

    What is appended to a file of the document is written with it. Otherwise that file would look
    edited at the next boot.
    """
    complete: dict[tuple[str, bool], WriteFile] = {}
    appended: list[WriteFile] = []
    for file in files:
        key = (file.path, file.defer)
        if file.source or (file.append and key not in complete):
            appended.append(file)
        elif not file.append:
            complete[key] = file
            # Earlier additions would be overwritten.
            appended = [
                other for other in appended if other.source or (other.path, other.defer) != key
            ]
        else:
            existing = complete[key]
            complete[key] = replace(
                existing,
                content=existing.content + file.content,
                mode=existing.mode if file.mode is None else file.mode,
                owner=file.owner or existing.owner,
            )
    yield from complete.values()
    # Of equal entries, the last one counts. Two would look changed to each other at the next boot.
    appended.sort(key=lambda file: file.source is not None)
    yield from {file.identity: file for file in appended}.values()


def settings_file(
    path: str, lines: Iterable[str], applied: Collection[str], **how: Any
) -> Iterator[Change]:
    """Write a file of settings. Without lines, remove the one that an earlier document made."""
    text = "".join(f"{line}\n" for line in lines)
    if text:
        head = "# Written by proa-cloudinit from the machine's cloud-config.\n"
        yield WriteFile(path, (head + text).encode(), **how)
    elif f"file:{path}" in applied or _FIRST_IDENTITIES.get(path) in applied:
        yield RemoveFile(path)


def proxy(config: Config, applied: Collection[str]) -> Iterator[Change]:
    """Write or remove the proxy settings, unless the document has this file itself."""
    if not any(file.path == PROXY_CONF for file in config.write_files):
        escaped = ((name.lower(), text.replace("'", "%27")) for name, text in config.proa.proxy)
        lines = (f"{name}='{text}'" for name, text in escaped)
        yield from settings_file(PROXY_CONF, lines, applied, mode=0o600)


def firewall(config: Config, document: str, applied: Collection[str]) -> Iterator[Change]:
    """Write or remove the document's list of open ports."""
    path = f"{FIREWALL_LISTS}/{document}"
    if config.proa.firewall is not None:
        lines = ("# The open ports of proa.firewall in a cloud-config.", *config.proa.firewall)
        yield WriteFile(path, "".join(f"{line}\n" for line in lines).encode())
    elif f"file:{path}" in applied:
        yield RemoveFile(path)


def without_replaced(changes: Sequence[Change]) -> tuple[Change, ...]:
    """Drop each file that a later change replaces, or the next boot would bring it back."""
    last = {c.identity: c for c in changes if isinstance(c, WriteFile)}
    return tuple(
        change
        for change in changes
        if not isinstance(change, WriteFile)
        or last[change.identity] is change
        or not last[change.identity].overwrite
    )
