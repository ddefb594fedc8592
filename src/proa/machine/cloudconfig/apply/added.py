"""Keep a separate record for a document that a machine applies in addition to its own.

Some changes of two documents have the same identity, but do not exclude each other: both may have
a script, sudo rules or a user's groups. The added document records them as "IDENTITY@DOCUMENT".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from proa.machine.cloudconfig.apply import CLAIM
from proa.machine.cloudconfig.changes import (
    CLUSTER_CONF,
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
from proa.machine.system import KUBERNETES_CONF, PROXY_CONF
from proa.machine.update import ENROL_TOKEN
from proa.wire.record import replace

_REMOVED_BY_BOOTS = (CLUSTER_CONF, KUBERNETES_CONF, PROXY_CONF, ENROL_TOKEN)
"""A boot removes these files unless its own document has their key or an added one claims them."""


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


def with_claims(
    record: Mapping[str, str], changes: Iterable[Change], document: str
) -> dict[str, str]:
    """Return the record with the claims of a document, instead of those of its last version."""
    claims = {f"{CLAIM}file:{path}@{document}": path for path in _REMOVED_BY_BOOTS}
    written = {change.path for change in changes if isinstance(change, WriteFile)}
    # A push that forgets the key must not cost a cluster its control planes.
    ended = {name for name, path in claims.items() if path != KUBERNETES_CONF}
    kept = {name: value for name, value in record.items() if name not in ended}
    return kept | {name: "" for name, path in claims.items() if path in written}


def record_for_boots(record: dict[str, str], change: Change, document: str) -> None:
    """Record what boots and earlier releases need to know about a separate change."""
    name = change.identity or ""
    if name == f"file:{SSHD}" and document != GROUP_DOCUMENT:
        record[name] = ""  # the next boot returns to the machine's own settings
    elif grants_access(name):  # a copy of the disk loses it
        record.setdefault(name, fingerprint(RemoveFile(change.paths[0])))
    elif isinstance(change, RunScript | SetMounts | EnsureUser | EnsureGroup):
        record.setdefault(name, fingerprint(change))  # it is neither repeated nor held back
