"""The changes that a document can ask for. Nothing here touches a machine.

Each is a record, and ``apply/dispatch.py`` has a case for it. Machines store fingerprints of the
names, order and values of the fields: after a renaming, an update would repeat the change.
"""

from __future__ import annotations

import os
from typing import Any

from proa.machine.cloudconfig.changes.accounts import (
    ACCOUNT_FILES,
    AuthorizeKeys,
    DeleteHostKeys,
    EnsureGroup,
    EnsureUser,
    ImportKeys,
    MakeHostKey,
    Password,
    PrintHostKeys,
    RevokePassword,
    User,
    host_key_path,
)
from proa.machine.cloudconfig.changes.base import BaseChange, FileChange, Stage
from proa.machine.cloudconfig.changes.disks import (
    WHOLE,
    Array,
    BindDirectory,
    Disk,
    FileSystem,
    MountLine,
    Partition,
    PartitionTable,
    SetMounts,
    Storage,
    SwapFile,
    Volume,
)
from proa.machine.cloudconfig.changes.files import (
    CLUSTER_CONF,
    DNS_SERVERS,
    ENVIRONMENT,
    GROUP_DOCUMENT,
    SHARED_FILES,
    SSHD,
    SUDOERS,
    TIME_SERVERS,
    UPDATE_CONF,
    Directory,
    Link,
    RemoveFile,
    SetHostname,
    SetHosts,
    SetVariables,
    Trust,
    WriteFile,
)
from proa.machine.cloudconfig.changes.programs import (
    ONCE,
    WORKSPACE,
    ChangePower,
    CommandUnit,
    CommandUnits,
    EnableUnit,
    Frequency,
    Home,
    MaskUnit,
    PhoneHome,
    Power,
    PrintMessage,
    RunScript,
    SeedRandom,
    StartScript,
)
from proa.machine.cloudconfig.document.values import digest
from proa.machine.system import FIREWALL_LISTS
from proa.wire.record import fields, is_dataclass

__all__ = [
    "ACCOUNT_FILES", "CLUSTER_CONF", "DNS_SERVERS", "ENVIRONMENT", "GROUP_DOCUMENT", "ONCE",
    "SHARED_FILES", "SSHD", "SUDOERS", "TIME_SERVERS", "UPDATE_CONF", "WHOLE", "WORKSPACE", "Array",
    "AuthorizeKeys", "BindDirectory", "Change", "ChangePower", "CommandUnit", "CommandUnits",
    "DeleteHostKeys", "Directory", "Disk", "EnableUnit", "EnsureGroup", "EnsureUser", "FileChange",
    "FileSystem", "Frequency", "Home", "ImportKeys", "Link", "MakeHostKey", "MaskUnit", "MountLine",
    "Partition", "PartitionTable", "Password", "PhoneHome", "Power", "PrintHostKeys",
    "PrintMessage", "RemoveFile", "RevokePassword", "RunScript", "SeedRandom", "SetHostname",
    "SetHosts", "SetMounts", "SetVariables", "Stage", "StartScript", "Storage", "SwapFile", "Trust",
    "User", "Volume", "WriteFile", "host_key_path",
]  # fmt: skip

Change = (
    WriteFile | RemoveFile | SetVariables | Directory | Link | SetHostname | SetHosts | Trust
    | EnsureGroup | EnsureUser | Password | AuthorizeKeys | ImportKeys | DeleteHostKeys
    | MakeHostKey | PrintHostKeys | MaskUnit | EnableUnit | CommandUnit | CommandUnits | RunScript
    | StartScript | SeedRandom | PhoneHome | PrintMessage | ChangePower | Disk | FileSystem
    | MountLine | SetMounts | SwapFile | RevokePassword | Storage | BindDirectory
)  # fmt: skip


def grants_access(identity: str) -> bool:
    """Return whether a change with this identity gives someone access or privileges.

    These are taken away when the document no longer lists them, and on a copy of the disk.
    """
    files = (f"file:{SUDOERS}", f"file:{SSHD}", f"file:{FIREWALL_LISTS}/boot")
    return identity in files or identity.startswith(("keys:", "import:"))


def fingerprint(change: BaseChange, like: str = "") -> str:
    """Return a digest of the change, to see at a later boot whether it is still the same.

    To compare it with an earlier fingerprint, pass that as ``like``: it may have a salt. What
    contains a password gets a slow and salted digest, because fingerprints are kept on disk.
    """
    values = values_of(change)
    if change.formerly[0]:
        outer, name = change.formerly
        values = (outer, (name, values))
    return fingerprint_of(values, salted=change.has_password, like=like)


def fingerprint_of(values: Any, *, salted: bool, like: str) -> str:
    """Return the fingerprint of a change with these values."""
    content = repr(values).encode()
    if not salted:
        return digest(content)
    salt = like.partition(":")[0] if ":" in like else os.urandom(8).hex()
    import hashlib  # few documents contain a password

    # RFC 7914; 8 MiB and some 20 ms.
    return f"{salt}:{hashlib.scrypt(content, salt=salt.encode(), n=8192, r=8, p=1).hex()}"


def values_of(obj: Any) -> Any:
    """Return the values of a dataclass with their names, recursively, without the defaults.

    So a new field in a later version of Proa does not change the fingerprint, and an update does
    not undo what an owner edited.
    """
    if is_dataclass(obj):
        values = ((f.name, getattr(obj, f.name), f.default) for f in fields(obj) if f.compare)
        changed = ((name, values_of(value)) for name, value, default in values if value != default)
        return (type(obj).__name__, *changed)
    return tuple(values_of(item) for item in obj) if isinstance(obj, tuple) else obj
