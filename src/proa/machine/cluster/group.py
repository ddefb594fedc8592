"""One configuration for all machines of a group.

Each version of it is a cloud-config in etcd, signed with the key of the machine where it was
pushed. So only root can change the configuration of a group, although every local user can write to
etcd. If all machines can decrypt it, it is encrypted too (``cluster.encryption``).

Every machine of the group follows the versions and decides for itself when to apply the newest one:
first one machine alone, and when that has succeeded, a tenth of the group at a time. Each one
applies it on trial (``cluster.attempt``), with one of three verdicts:

* Good: the machine keeps the version.
* Bad: it rolls back to its earlier configuration, and no other machine applies this version.
* Inconclusive, also after an interruption: it rolls back, and tries up to :data:`MAX_TRIES` times.

A machine that disappears during its turn counts as inconclusive. The version may be the cause, so
after two such machines in a row, the others wait for one of them or for `proactl group retry`.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Literal

from proa.machine.cluster import encryption, joining
from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.health import MAX_INCONCLUSIVE, Verdict
from proa.wire.text import printable

GROUPS = "/proa/groups/"
"""The prefix of the keys below, after the name of the group.

* ``versions/N``: a signed :class:`Version`
* ``encrypted/N``: the same with encryption, where older releases do not look for it
* ``failed/N``: the ``machine`` that could not apply this version, and the ``reason``
* ``machines/NAME``: the ``version`` that a machine has applied
* ``applying/NAME``: a machine that waits for its turn, or the version that it has ``started``
* ``passed/N``: exists if a machine has applied this version
* ``retries/N/NAME``: a :class:`Retry`
* ``blocked/NAME``: the ``reason`` why a machine lets the others go first
* ``reboot``: a signed request of ``cluster.group_reboot``
"""

DOCUMENT, APPLIED = f"{joining.DIRECTORY}/group.yaml", f"{joining.DIRECTORY}/group.json"
"""The configuration that this machine has applied, and its version."""

MAX_TRIES = 5
INTERRUPTED = "the machine was interrupted"
LOST = "the machine stopped answering"
_MAX_REASON = 500


@dataclass(frozen=True)
class Version:
    """A version of a group's configuration. ``time`` is in seconds since 1970."""

    group: str
    number: int
    document: str
    author: str
    message: str
    time: int


@dataclass(frozen=True)
class Outcome:
    """The result of an attempt to apply a version, and the reason unless it is good."""

    verdict: Verdict
    reason: str = ""


@dataclass(frozen=True)
class Retry:
    """How often a version was inconclusive on a machine, and the last reason."""

    count: int
    reason: str


@dataclass(frozen=True)
class Failure:
    """The machine that could not apply a version."""

    machine: str
    reason: str


@dataclass(frozen=True)
class Group:
    """What etcd has about a group. ``versions`` are as stored, by number.

    ``applied`` has the version of each machine. ``started`` has the machines that apply a version
    now, and ``waiting`` those that want to, in their order. ``revisions`` has the last change of
    each key, and ``revision`` is the one at which they were read.
    """

    name: str
    versions: Mapping[int, str]
    failed: Mapping[int, Failure]
    passed: frozenset[int]
    applied: Mapping[str, int]
    started: Mapping[str, int]
    waiting: Sequence[str]
    retries: Mapping[int, Mapping[str, Retry]]
    blocked: Mapping[str, str]
    revisions: Mapping[str, int]
    revision: int

    def key(self, rest: str) -> str:
        """Return the full name of one of the group's keys."""
        return f"{GROUPS}{self.name}/{rest}"

    def tries(self, machine: str, number: int) -> int:
        """Return how often a version was inconclusive on a machine."""
        retry = self.retries.get(number, {}).get(machine)
        return retry.count if retry else 0

    @property
    def newest(self) -> int:
        return max(self.versions, default=0)

    @property
    def target(self) -> int:
        """The newest version. If it has failed, the last one that is known to be good, or 0."""
        if self.newest not in self.failed:
            return self.newest
        return max(self.passed.intersection(self.versions).difference(self.failed), default=0)

    @property
    def paused(self) -> bool:
        """Whether the target was inconclusive on two machines since its last success."""
        target = self.target
        success = self.revisions.get(f"passed/{target}", 0)
        doubts = [
            name
            for name in self.retries.get(target, {})
            if self.revisions[f"retries/{target}/{name}"] > success
        ]
        return len(doubts) >= MAX_INCONCLUSIVE


def parse(name: str, entries: Mapping[str, KeyValue], revision: int = 0) -> Group:
    """Return the group ``name`` from its keys. Invalid ones are ignored."""
    keys = {
        printable(key.removeprefix(f"{GROUPS}{name}/")): entry for key, entry in entries.items()
    }
    by_kind: dict[str, dict[str, KeyValue]] = defaultdict(dict)
    for key, entry in keys.items():
        kind, _, rest = key.rpartition("/")
        by_kind[kind][rest] = entry
    applying = sorted(by_kind["applying"].items(), key=lambda item: item[1].created)
    started = {machine: _number(entry, "started") for machine, entry in applying}
    stored = by_kind["encrypted"] | by_kind["versions"]
    versions = {int(n): entry.value for n, entry in stored.items() if _is_number(n)}
    applied = {machine: _number(entry, "version") for machine, entry in by_kind["machines"].items()}
    return Group(
        name=name,
        versions=versions,
        failed={
            int(n): Failure(_text(entry, "machine"), _text(entry, "reason"))
            for n, entry in by_kind["failed"].items()
            if _is_number(n)
        },
        passed=frozenset(int(n) for n in by_kind["passed"] if _is_number(n)).union(
            applied.values()
        ),
        applied=applied,
        started={machine: number for machine, number in started.items() if number},
        waiting=[machine for machine, number in started.items() if not number],
        retries={
            number: {
                machine: Retry(_number(entry, "count"), _text(entry, "reason"))
                for machine, entry in by_kind[f"retries/{number}"].items()
                if applied.get(machine, 0) < number
            }
            for number in versions
        },
        blocked={machine: _text(entry, "reason") for machine, entry in by_kind["blocked"].items()},
        revisions={key: entry.changed for key, entry in keys.items()},
        revision=revision,
    )


def _text(entry: KeyValue, name: str) -> str:
    return printable(str(entry.document.get(name)))


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 10 and text[0] != "0"


def _number(entry: KeyValue, name: str) -> int:
    value = entry.document.get(name)
    return value if isinstance(value, int) else 0


def next_action(
    group: Group, machine: str
) -> Literal["nothing", "queue", "leave", "wait", "apply", "recover"]:
    """Return what a machine does now.

    "recover": it has started, but not finished, before it was interrupted.
    """
    if machine in group.started:
        return "recover"
    tries = group.tries(machine, group.target)
    is_applied = group.applied.get(machine, 0) >= group.target
    if is_applied or tries >= MAX_TRIES or (group.paused and not tries):
        return "leave" if machine in group.waiting else "nothing"
    if machine not in group.waiting:
        return "queue"
    # The first machine is alone: the others wait for its result.
    tested = group.target in group.passed
    limit = max(1, len(group.applied) // 10) if tested else 1
    next_ones = group.waiting[: max(0, limit - len(group.started))]
    return "apply" if machine in next_ones else "wait"


# --- Versions -----------------------------------------------------------------------------------


def signed(system: System, version: Version) -> str:
    """Return a version with the signature of this machine."""
    return joining.sign(system, asdict(version))


def opened(
    system: System, group: str, number: int, stored: str, *, any_signer: bool = False
) -> Version:
    """Return a version after checking who has signed it, or raise :class:`MachineError`.

    Use ``any_signer`` only to read it. A worker may have pushed it before Kubernetes was added.
    """
    if not encryption.is_readable(system, stored):
        message = f"version {number} of group {group} is not encrypted for this machine yet"
        hint = "wait a minute; if no member of the cluster can read it, push the document again"
        raise MachineError(Code.UNEXPECTED, message, hint)
    try:
        text = encryption.decrypt(system, stored) if encryption.is_encrypted(stored) else stored
        version = Version(**joining.verify(system, text, any_signer=any_signer))
    except joining.NoControlPlane:
        message = f"version {number} of group {group} was not pushed on a control plane"
        raise MachineError(Code.METADATA_UNTRUSTED, message, "push the document again") from None
    except (MachineError, ValueError, TypeError):
        version = None
    if version is None or (version.group, version.number) != (group, number):
        message = f"version {number} of group {group} was not signed by a machine of this cluster"
        raise MachineError(Code.METADATA_UNTRUSTED, message)
    return version


async def load(etcd: Etcd, name: str) -> Group:
    """Read a group from etcd."""
    entries, revision = await etcd.entries(f"{GROUPS}{name}/")
    return parse(name, entries, revision)


# --- A machine of the group ---------------------------------------------------------------------


def is_outdated(system: System, version: Version) -> bool:
    """Return whether this machine has applied a newer version.

    Every local user can delete versions from etcd, so that an old one seems to be the newest.
    """
    number, pushed = last_applied(system, version.group)
    # A cluster that was restored from a snapshot may use a number again.
    return version.number <= number and version.time <= pushed


def last_applied(system: System, name: str) -> tuple[int, int]:
    """Return the number and time of this machine's version of a group's configuration, or zeros."""
    applied = json.loads(system.text(APPLIED) or "{}")
    return (applied["number"], applied["time"]) if applied.get("group") == name else (0, 0)


def remember(system: System, version: Version) -> None:
    """Record that this machine has applied a version."""
    applied = {"group": version.group, "number": version.number, "time": version.time}
    system.files.replace(system.path(DOCUMENT), version.document, 0o600)
    system.files.replace(system.path(APPLIED), json.dumps(applied))


async def start(etcd: Etcd, group: Group, machine: str) -> bool:
    """Begin the turn of a machine. Return False if it has lost its place in the queue.

    The key has no lease, or a version that kills machines would reach one after another unnoticed.
    """
    key = f"applying/{machine}"
    value = json.dumps({"started": group.target})
    return await etcd.replace(group.key(key), value, group.revisions[key])


async def finish(etcd: Etcd, group: Group, machine: str, outcome: Outcome) -> None:
    """End the turn that a machine has begun in the state ``group``. This can be repeated."""
    number = group.target
    reason = outcome.reason[:_MAX_REASON]
    retries = group.key(f"retries/{number}/{machine}")
    if outcome.verdict is Verdict.GOOD:
        await etcd.put(group.key(f"passed/{number}"), "{}")
        await etcd.put(group.key(f"machines/{machine}"), json.dumps({"version": number}))
        await etcd.delete(retries)
    elif outcome.verdict is Verdict.BAD:
        await etcd.put(group.key(f"failed/{number}"), json.dumps(asdict(Failure(machine, reason))))
    else:
        await etcd.put(retries, _next_retry(group, machine, number, reason))
    if entry := await etcd.get(group.key(f"applying/{machine}")):
        # A copy of this request that arrives late must not end the next turn.
        await etcd.delete(group.key(f"applying/{machine}"), entry.changed)


async def release(etcd: Etcd, group: Group, machine: str, reason: str) -> None:
    """End the turn of a machine that has no result."""
    await to_retry(etcd, group, f"applying/{machine}", group.started[machine], machine, reason)


async def to_retry(
    etcd: Etcd, group: Group, key: str, number: int, machine: str, reason: str
) -> None:
    """Replace a key of the group with the record that a machine must try a version again."""
    new = f"retries/{number}/{machine}"
    value = _next_retry(group, machine, number, reason)
    await etcd.move(group.key(key), group.revisions[key], group.key(new), value)


def _next_retry(group: Group, machine: str, number: int, reason: str) -> str:
    return json.dumps(asdict(Retry(group.tries(machine, number) + 1, reason)))


async def retry(etcd: Etcd, group: Group) -> None:
    """Forget the failure and the inconclusive results of the newest version."""
    for machine in group.retries[group.newest]:
        await etcd.delete(group.key(f"retries/{group.newest}/{machine}"))
    await etcd.delete(group.key(f"failed/{group.newest}"))


async def remove(etcd: Etcd, group: Group) -> None:
    """Delete all keys of a group, the versions last, so that this can be repeated."""
    for key in sorted(group.revisions, key=lambda key: key.startswith(("versions", "encrypted"))):
        await etcd.delete(group.key(key))
