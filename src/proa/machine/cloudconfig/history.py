"""Remember what earlier boots did, so that no change is repeated.

Every release reads and writes the same file, also after a rollback.
"""

from __future__ import annotations

import json
from binascii import a2b_base64, b2a_base64
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from proa.machine.cloudconfig.apply import CLAIM, Outcome, failure
from proa.machine.cloudconfig.document import MAX_BYTES
from proa.machine.cloudconfig.machine import Machine, environment, os_release, root_ids
from proa.machine.system import files
from proa.wire.record import dataclass, field

if TYPE_CHECKING:  # a boot without a document loads no changes, and most make no plan
    from proa.machine.cloudconfig.changes import Change
    from proa.machine.cloudconfig.plan import Inputs
    from proa.machine.cloudconfig.sources import Source

STATE = "/var/lib/proa/cloudinit.json"
_MAX_STATE = 32 * MAX_BYTES


@dataclass(frozen=True)
class History:
    """What earlier boots did.

    ``fingerprints`` has that of each change by identity, and ``once`` the content of each
    ``#include-once`` by URL.
    """

    instance_id: str
    fingerprints: Mapping[str, str]
    once: Mapping[str, bytes] = field(default_factory=dict)
    copied: bool = False
    """The disk was copied from another instance."""
    release: str | None = None
    """The version that last accepted a document at boot: "" if unknown, None on a new instance."""
    scheduled: tuple[str, ...] = ()
    """The identities of its one-time changes. Some may still wait, after a script has rebooted."""
    held: tuple[str, ...] = ()
    """The identities of the changes that boots hold back since an update."""

    @property
    def claimed(self) -> set[str]:
        """Return the identities that belong to added documents, and that boots must not remove."""
        claims = (name for name in self.fingerprints if name.startswith(CLAIM))
        return {claim.removeprefix(CLAIM).rpartition("@")[0] for claim in claims}


def remembered(machine: Machine, instance_id: str) -> History:
    """Return what earlier boots of this instance did.

    If the disk was copied from another instance, return only what is done once per disk, and which
    access has to be revoked. Raises :class:`FileProblem` if the record cannot be read.
    """
    file = files.read(machine.root, STATE, _MAX_STATE)
    try:
        if file is None:  # during an update, that means the previous release found no document
            return History(instance_id, {}, release="" if _is_on_trial(machine) else None)
        content = json.loads(file.content)
        previous_id = str(content.get("instance_id", ""))
        fingerprints = {
            str(name): str(digest) for name, digest in content.get("wishes", {}).items()
        }
        if instance_id and previous_id and previous_id != instance_id:
            from proa.machine.cloudconfig.changes import ONCE, grants_access

            once_per_disk = {
                name: digest for name, digest in fingerprints.items() if name.startswith(ONCE)
            }
            rights = {name: "" for name in fingerprints if grants_access(name)}
            return History(instance_id, {**once_per_disk, **rights}, copied=True)
        once = {str(url): a2b_base64(d) for url, d in content.get("once", {}).items()}
        return History(
            instance_id or previous_id,
            fingerprints,
            once,
            release=str(content.get("release", "")),
            scheduled=tuple(map(str, content.get("scheduled", ()))),
            held=tuple(map(str, content.get("held", ()))),
        )
    except (ValueError, TypeError, AttributeError, RecursionError):
        # Each change is compared with the files on disk. As after an update, boots hold back those
        # that could harm a machine in use.
        return History(instance_id, {}, release="")


def version(machine: Machine) -> str:
    return os_release(machine).get("IMAGE_VERSION", "")


def _is_on_trial(machine: Machine) -> bool:
    file = files.read(machine.root, "/var/lib/proa/update/state.json", _MAX_STATE)
    candidate = json.loads(file.content).get("candidate") if file else None
    return bool(candidate and candidate.get("version") == version(machine))


def remember(machine: Machine, history: History, outcome: Outcome) -> None:
    document = {
        "format": 1,
        "instance_id": history.instance_id,
        "wishes": outcome.remembered,
        "once": {
            url: b2a_base64(data, newline=False).decode() for url, data in history.once.items()
        },
        "release": version(machine) if history.release is None else history.release,
        "scheduled": history.scheduled,
        "held": history.held,
    }
    content = json.dumps(document).encode()
    try:
        file = files.read(machine.root, STATE, _MAX_STATE)
        if file is None or file.content != content:
            files.write(machine.root, STATE, content, 0o600, *root_ids())
    except (files.FileProblem, OSError) as error:
        outcome.results.append(failure("record of applied changes", error))


def apply_and_remember(
    machine: Machine, changes: Sequence[Change], history: History, document: str = ""
) -> Outcome:
    """Make the changes, and save after each what must not be done twice."""
    from proa.machine.cloudconfig.apply.run import apply

    def save(outcome: Outcome) -> None:
        remember(machine, history, outcome)

    outcome = apply(changes, machine, history.fingerprints, save, document)
    save(outcome)
    return outcome


def plan_input(machine: Machine, source: Source, history: History, *, online: bool) -> Inputs:
    """Return all that the plan for a source depends on."""
    from proa.machine.cloudconfig.plan import Inputs

    claimed = history.claimed
    return Inputs(
        source.user_data,
        source.vendor_data,
        source.metadata,
        remembered=tuple(name for name in history.fingerprints if name not in claimed),
        unread=source.unread,
        waiting=bool(source.follow),
        copied=history.copied,
        environment=environment(machine),
        kept=history.once,
        version=version(machine),
        fetch=(lambda url: machine.fetch(url, {})) if online else None,
    )


def keep_scripts(machine: Machine, undone: History, *, as_done: bool) -> None:
    """Remember the scripts that have run, although the rest of this history was rolled back.

    Unless they count ``as_done``, their document runs its next script, even if that ran before.
    """
    from proa.machine.cloudconfig.changes import ONCE

    history = remembered(machine, "")
    prefixes = ("script:", f"{ONCE}script:")
    changed = undone.fingerprints.items() - history.fingerprints.items()
    ran = {name: value for name, value in changed if name.startswith(prefixes)}
    if not as_done:
        ran = {name: "" for name in ran if "@" in name and not name.endswith(":unfinished")}
    if ran:
        remember(machine, history, Outcome(remembered={**history.fingerprints, **ran}))
