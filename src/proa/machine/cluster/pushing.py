"""Store a new version of a group's configuration, and say beforehand what it will not do."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from proa.machine.cloudconfig import redaction, validation
from proa.machine.cloudconfig.changes import (
    ChangePower,
    PhoneHome,
    SeedRandom,
)
from proa.machine.cluster import earlier_releases, encryption, group, rollout
from proa.machine.cluster.encryption import Reader
from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.cluster.group import Group, Version
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System


def warnings(version: Version, up: Mapping[str, KeyValue]) -> Iterator[str]:
    """Yield what the machines that are ``up`` will not do for a version."""
    machines = rollout.of_group(version.group, up)
    older = listed([name for name in machines if earlier_releases.is_older(up[name])])
    for change in validation.changes(version.document.encode()):
        match change:
            case ChangePower():
                yield f"power_state is ignored; use `proactl reboot --group {version.group}`"
            case PhoneHome() | SeedRandom():
                yield f"{change.identity} is skipped on machines that have done it before"
            case _ if older and (warning := earlier_releases.warning(change, older)):
                yield warning


def without_encryption(
    system: System, version: Version, older: Sequence[str], *, allowed: bool
) -> str:
    """Return the warning for a plain version, or raise :class:`MachineError` if it needs consent.

    A local user can invent an older machine, which must not be enough to get the next secret.
    """
    reason = f"a release on {listed(older)} cannot read encrypted versions"
    if not allowed and encryption.was_used(system) and redaction.has_secrets(version.document):
        hint = "update or remove these machines, or add --unencrypted to let local users read it"
        raise MachineError(Code.UNEXPECTED, f"the document has secrets, but {reason}", hint)
    return (
        f"every local user can read this version and its secrets in etcd, because {reason}; "
        "versions are encrypted when no machine runs such a release or can roll back to one"
    )


def listed(names: Sequence[str]) -> str:
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if names[5:] else "")


async def store(
    system: System, etcd: Etcd, state: Group, version: Version, readers: Collection[Reader] | None
) -> None:
    """Store a version. With ``readers``, encrypt it and all earlier ones.

    Raises :class:`MachineError` if there is already one with its number.
    """
    kind = "versions"
    stored = group.signed(system, version)
    if readers is not None:
        kind = "encrypted"
        stored = encryption.encrypt(system, stored, readers)
    if not await etcd.replace(state.key(f"{kind}/{version.number}"), stored, changed=0):
        message = f"somebody else has just pushed version {version.number} of {version.group}"
        raise MachineError(Code.BUSY, message, "look at it with `proactl group diff`")
    for number, earlier in state.versions.items():
        if readers is not None and (changed := state.revisions.get(f"versions/{number}")):
            old = state.key(f"versions/{number}")
            new = state.key(f"encrypted/{number}")
            await etcd.move(old, changed, new, encryption.encrypt(system, earlier, readers))
