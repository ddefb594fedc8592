"""Recognize changes that earlier releases have made under other identities and fingerprints.

Otherwise, an update would make them again, and undo what the owner has edited since.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from proa.machine.cloudconfig.changes import (
    SSHD,
    SUDOERS,
    UPDATE_CONF,
    Change,
    CommandUnit,
    EnableUnit,
    EnsureGroup,
    EnsureUser,
    FileChange,
    Link,
    SetVariables,
    WriteFile,
    fingerprint_of,
    values_of,
)
from proa.wire.record import replace

_HOST_KEYS = "/etc/ssh/ssh_host_"
_CHECK_HEADS = (
    b"# Written at boot from proa.health_checks in this machine's cloud-config.",
    b"# Made at boot from the cloud-config of this machine: proa.health_checks.",
)


def has_made(change: Change, plan: Iterable[Change], remembered: Mapping[str, str]) -> bool:
    """Return whether an earlier release has made this change of a plan, and none after it."""
    for name, values in _earlier_forms(change, plan):
        if name and change.identity in remembered:
            continue
        old = remembered.get(name or change.identity or "")
        if old and old == fingerprint_of(values, salted=change.has_password, like=old):
            return True
    return False


def _record(kind: str, /, **fields: Any) -> tuple[Any, ...]:
    """Return the values of a record. ``None`` stands for the default of a field."""
    return (kind, *((name, value) for name, value in fields.items() if value is not None))


def _earlier_forms(change: Change, plan: Iterable[Change]) -> Iterator[tuple[str, Any]]:
    """Yield the identities that the change may have had, or "" for the same, with its values."""
    if isinstance(change, EnableUnit | CommandUnit) and change.stage == "final":
        early = replace(change, stage="local")  # the units of extensions did not wait
        yield "", values_of(early)
        yield from _earlier_forms(early, plan)
    match change:
        case EnsureGroup(name, members=members) if members:
            yield "", _record("JoinGroup", group=name, members=members)
        case EnsureUser(user):  # a default user got these groups, even with restricted sudo rules
            groups = dict.fromkeys(("sudo", "docker", "systemd-journal", "adm", *user.groups))
            yield "", values_of(EnsureUser(replace(user, groups=tuple(groups))))
        case SetVariables(path, variables) if path == UPDATE_CONF:
            yield "update", _record("SetUpdateSettings", settings=variables)
        case SetVariables(_, variables):
            yield "environment", _record("SetEnvironment", variables=variables)
        case EnableUnit(name, enable=False):
            yield "", _record("DisableUnit", name=name)
        case CommandUnit(name, command, stage):
            later = None if stage == "local" else stage
            yield "", _record("CommandUnitOnce", name=name, command=command, stage=later)
        case WriteFile():
            # The document may name only the user.
            for owner in {change.owner, change.owner and change.owner.removesuffix(":0")}:
                file = replace(change, owner=owner)
                yield "", values_of(file)
                yield from _earlier_files(file)
        case Link("/etc/localtime", target):
            zone = target.partition("/zoneinfo/")[2]
            yield "timezone", _record("SetTimezone", zone=zone)
    if isinstance(change, FileChange) and change.path.startswith(_HOST_KEYS):
        yield _earlier_host_key(change.path.removeprefix(_HOST_KEYS).partition("_")[0], plan)


def _earlier_files(file: WriteFile) -> Iterator[tuple[str, Any]]:
    path = file.path
    content = file.content
    attributes = {"mode": file.mode, "owner": file.owner}
    unusual = {name: None if v in (0o644, "root:root") else v for name, v in attributes.items()}
    if file.source:
        origin = {"path": path, "source": values_of(file.source)}
        yield "", _record("DownloadFile", **origin, **unusual, overwrite=file.overwrite or None)
        origin = {"path": path, "url": file.source.url, "headers": file.source.headers or None}
        how = {"append": file.append or None, "defer": file.defer or None}
        yield "", _record("FetchFile", **origin, content=content or None, **attributes, **how)
    elif file.append:
        yield (
            "",
            _record(
                "AppendFile", path=path, content=content, **attributes, defer=file.defer or None
            ),
        )
    elif not file.overwrite:
        yield "", _record("CreateFile", path=path, content=content, **unusual)
    elif path.startswith("/etc/proa/health.d/"):
        yield "", _record("WriteFile", path=path, content=content.replace(*_CHECK_HEADS), **unusual)
    elif not content:
        yield "", _record("WriteFile", path=path, content=b"", **unusual, defer=file.defer or None)
    elif path in (SSHD, SUDOERS):
        lines = tuple(content.decode("utf-8", "replace").splitlines()[1:])
        yield "sshd", _record("SshdSettings", lines=lines)
        yield "sudo", _record("SudoRules", rules=tuple(tuple(line.split(" ", 1)) for line in lines))


def _earlier_host_key(kind: str, plan: Iterable[Change]) -> tuple[str, Any]:
    """The files of a host key were one change."""
    files = {file.path: file.content for file in plan if isinstance(file, WriteFile)}
    parts = {
        name: files.get(f"{_HOST_KEYS}{kind}_key{end}", b"").decode("utf-8", "replace") or None
        for name, end in (("private", ""), ("public", ".pub"), ("certificate", "-cert.pub"))
    }
    return f"host-key:{kind}", _record("PlaceHostKey", key=_record("HostKey", kind=kind, **parts))
