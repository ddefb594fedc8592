"""Keep a separate record for a document that a machine applies in addition to its own.

Some changes of two documents have the same identity, but do not exclude each other: both may have
a script, sudo rules or a user's groups. The added document records them as "IDENTITY@DOCUMENT".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from proa.machine.cloudconfig.changes import (
    GROUP_DOCUMENT,
    SHARED_FILES,
    SSHD,
    Change,
    EnsureGroup,
    EnsureUser,
    RemoveFile,
    RunScript,
    SetHosts,
    SetMounts,
    Trust,
    WriteFile,
    fingerprint,
    grants_access,
)
from proa.wire.record import replace


def is_separate(change: Change) -> bool:
    """Return whether each document makes this change by itself, instead of replacing another's."""
    match change:
        case RunScript(frequency="instance" | "once") | SetHosts() | SetMounts() | Trust():
            return True
        case WriteFile(path, append=False, defer=False, source=None) | RemoveFile(path):
            return path in SHARED_FILES
        case EnsureGroup(members=members):
            return bool(members)
        case EnsureUser(user):  # an account has only one of each
            single = (user.passwd, user.plain_text_passwd, user.lock_passwd, user.expiredate)
            return all(value is None for value in single)
    return False


def identity(change: Change, document: str) -> str:
    """Return the name of a change in the record. ``document`` is "" for the machine's own."""
    if document and is_separate(change):
        return f"{change.identity}@{document}"
    return change.identity or ""


def with_known(
    record: Mapping[str, str], changes: Iterable[Change], document: str, instance_id: str
) -> dict[str, str]:
    """Return the record with the scripts and accounts that another document had before this one."""
    known = {}
    for change in filter(is_separate, changes):
        if isinstance(change, RunScript):
            forms = {fingerprint(change), fingerprint(replace(change, instance_id=instance_id))}
        elif isinstance(change, EnsureUser | EnsureGroup):
            forms = {fingerprint(change)}
        else:
            continue
        if not forms.isdisjoint(record.values()):
            known[identity(change, document)] = fingerprint(change)
    return {**known, **record}


def tell_boots(record: dict[str, str], change: Change, document: str) -> None:
    """Record what boots and earlier releases need to know about a separate change."""
    name = change.identity or ""
    if name == f"file:{SSHD}" and document != GROUP_DOCUMENT:
        record[name] = ""  # the next boot returns to the machine's own settings
    elif grants_access(name):  # a copy of the disk loses it
        record.setdefault(name, fingerprint(RemoveFile(change.paths[0])))
    elif isinstance(change, RunScript | SetMounts | EnsureUser | EnsureGroup):
        record.setdefault(name, fingerprint(change))  # it is neither repeated nor held back
