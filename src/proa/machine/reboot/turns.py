"""Decide which machines of a cluster may reboot now.

A machine that wants to reboot waits in the queue of its group, in etcd. When it is its turn, it
moves its place to the machines that have started, then reads these again, and reboots only if
:func:`blocker` still finds nothing. So machines that start at the same moment see each other, and
at most as many go on as may be down. A machine that has started keeps its place until it has passed
its health check after the reboot. No clock ends this.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

from proa.machine.cluster import app_health, services
from proa.machine.cluster.etcd import KeyValue
from proa.wire import health
from proa.wire.text import printable

REBOOTS = "/proa/reboots/"
"""The prefix of the keys below.

* ``started/MACHINE``: the :class:`Place` of a machine that reboots
* ``queue/GROUP/MACHINE``: that of a machine that waits for its turn
* ``blocked/MACHINE``: that of a machine that waits for something else, so that others go first
* ``stopped``: no machine reboots by itself, and the ``reason``
* ``groups/GROUP/stopped``: the same for a group
* ``groups/GROUP/max``: how many of its machines may reboot at a time, like ``2`` or ``10%``
* ``groups/GROUP/failed/VERSION``: the ``machine`` on which an update failed, and the ``reason``.
  ``earlier`` has other such machines. It may be ``inconclusive``, and
  is ``replaced`` while a newer version is offered
* ``groups/GROUP/inconclusive/VERSION/MACHINE/ATTEMPT``: such results since the last good one
"""
STARTED, QUEUE, BLOCKED = (f"{REBOOTS}{name}/" for name in ("started", "queue", "blocked"))
MAX_TEXT = 200
_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")


@dataclass(frozen=True)
class Place:
    """What a machine tells the others about its reboot.

    ``running`` and ``next`` are versions. ``since`` is when the machine has started, or has begun
    to wait, in seconds since 1970. ``by`` is the operator who has requested the reboot, maybe for
    the ``whole_group``, or "" for an update. ``member`` means that it runs etcd, and ``forced``
    that the owner has installed the version although it has failed in the group.

    ``ticket`` is "" while the machine waits. Later, it is a random text that only this machine
    knows from before. So a clone or a new machine with the same name does not take its place for
    its own. ``problem`` is what a blocked machine waits for, or why it is not healthy after the
    reboot.
    """

    name: str
    group: str
    running: str = ""
    next: str = ""
    since: int = 0
    by: str = ""
    whole_group: bool = False
    member: bool = False
    forced: bool = False
    ticket: str = ""
    problem: str = ""
    app: str = ""
    """If set, the machine does not reboot, but updates this application."""
    key: str = field(default="", compare=False)
    created: int = field(default=0, compare=False)
    changed: int = field(default=0, compare=False)

    @property
    def value(self) -> dict[str, object]:
        """What etcd stores."""
        stored = {key: value for key, value in asdict(self).items() if value}
        return {
            name: stored[name] for name in stored.keys() - {"name", "key", "created", "changed"}
        }


def places(entries: Mapping[str, KeyValue], prefix: str) -> list[Place]:
    """Return the places under a prefix, the oldest first. Any local user can write to them."""
    result = [
        _place(key, entry)
        for key, entry in entries.items()
        if key.startswith(prefix) and _NAME.fullmatch(key.rpartition("/")[2])
    ]
    return sorted(result, key=lambda place: place.created)


def _place(key: str, entry: KeyValue) -> Place:
    document = entry.document
    words = {
        name: printable(str(document.get(name, "")))[:MAX_TEXT]
        for name in ("group", "running", "next", "by", "ticket", "problem", "app")
    }
    since = document.get("since")
    return Place(
        name=key.rpartition("/")[2],
        since=since if isinstance(since, int) and 0 <= since < 1 << 40 else 0,
        whole_group=bool(document.get("whole_group")),
        member=bool(document.get("member")),
        forced=bool(document.get("forced")),
        key=key,
        created=entry.created,
        changed=entry.changed,
        **words,
    )


# --- Settings -----------------------------------------------------------------------------------


def scope(group: str) -> str:
    """Return the prefix of the settings for a group, or for the whole cluster."""
    return f"{REBOOTS}groups/{group}/" if group else REBOOTS


def is_limit(text: str) -> bool:
    """Return whether this is a number, or a percentage up to 100."""
    number = text.removesuffix("%")
    if not (number.isascii() and number.isdigit() and len(number) < 7):
        return False
    return not text.endswith("%") or int(number) <= 100


def limit(entries: Mapping[str, KeyValue], group: str, machines: Mapping[str, KeyValue]) -> int:
    """Return how many machines of a group may reboot at a time."""
    entry = entries.get(f"{scope(group)}max")
    text = entry.value.strip() if entry is not None else "1"
    number = int(text.removesuffix("%")) if is_limit(text) else 0
    if not text.endswith("%"):
        return number
    size = sum(machine.document.get("group") == group for machine in machines.values())
    return max(1, size * number // 100) if number else 0


def stopped(entries: Mapping[str, KeyValue], group: str) -> str:
    """Return why the machines of a group do not reboot by themselves, or ""."""
    for name, whose in (("", "the cluster"), (group, group)):
        if (entry := entries.get(f"{scope(name)}stopped")) is not None:
            reason = str(entry.document.get("reason", "" if entry.document else entry.value))
            text = f"automatic reboots of {printable(whose)} are stopped"
            return f"{text}: {printable(reason)[:MAX_TEXT]}" if reason else text
    return ""


def failure(entries: Mapping[str, KeyValue], group: str, version: str, name: str = "") -> str:
    """Return why the machine ``name`` must not start a version, or "".

    A machine whose own result blocks the group may try again, because that can end the block.
    """
    entry = entries.get(f"{scope(group)}failed/{version}")
    if entry is None:
        return ""
    machine, reason = (printable(str(entry.document.get(k, "?"))) for k in ("machine", "reason"))
    doubtful = bool(entry.document.get("inconclusive"))
    own = f"{scope(group)}inconclusive/{version}/{name}/"
    if name in failed_machines(entry) or (doubtful and any(key.startswith(own) for key in entries)):
        return ""
    command = f"proactl reboot resume --group {printable(group)}"
    return health.block(printable(version), machine, reason, command, inconclusive=doubtful)


def failed_machines(entry: KeyValue | None) -> dict[str, object]:
    """Return the machines that have judged a version bad, with their reasons."""
    if entry is None or entry.document.get("inconclusive"):
        return {}
    document = entry.document
    earlier = entry.document.get("earlier")
    last = {str(document.get("machine", "?")): document.get("reason", "?")}
    return {**earlier, **last} if isinstance(earlier, dict) else last


def notices(entries: Mapping[str, KeyValue]) -> list[str]:
    """Return what keeps machines from rebooting: stops and failed updates of all groups."""
    lines = []
    for key in entries:
        group, _, rest = key.removeprefix(f"{REBOOTS}groups/").partition("/")
        if key == f"{REBOOTS}stopped":
            lines.append(stopped(entries, ""))
        elif rest == "stopped":
            lines.append(stopped(entries, group))
        elif rest.startswith("failed/") and not entries[key].document.get("replaced"):
            text = failure(entries, group, rest.removeprefix("failed/"))
            lines.append(f"updates of {printable(group)} are stopped: {text}")
    return lines


# --- The decision -------------------------------------------------------------------------------


@dataclass(frozen=True)
class Situation:
    """What a machine sees before its reboot.

    ``settings`` are those of the cluster and of its group. ``first`` are the first machines in the
    queue of its group. ``other_copies`` are those of the applications that it would take down.
    """

    settings: Mapping[str, KeyValue]
    started: Sequence[Place] = ()
    first: Sequence[str] = ()
    services: Mapping[str, KeyValue] = field(default_factory=dict)
    machines: Mapping[str, KeyValue] = field(default_factory=dict)
    other_copies: app_health.OtherCopies = field(default_factory=dict)


@dataclass(frozen=True)
class Blocker:
    """Why a machine must not reboot now, and since when another machine reboots.

    If it is ``own``, the machines behind this one in the queue need not wait for it.
    """

    reason: str
    own: bool = False
    since: int = 0
    is_last_copy: bool = False


def blocker(now: Situation, me: Place) -> Blocker | None:
    """Return why the machine ``me`` must not reboot now, or None if it may."""
    if not me.by or me.whole_group:
        reason = stopped(now.settings, me.group)
        if not reason and me.next != me.running and not me.forced:
            reason = failure(now.settings, me.group, me.next, me.name)
        if reason:
            return Blocker(reason, own=True)
    most = limit(now.settings, me.group, now.machines)
    if most == 0:
        return Blocker(f"no machine of {me.group} may reboot: its limit is 0", own=True)
    others = [place for place in now.started if place.name != me.name]
    same_group = [place for place in others if place.group == me.group]
    if len(same_group) >= most:
        return _occupied(same_group)
    if me.member and (members := [place for place in others if place.member]):
        return replace(_occupied(members), own=True)
    down = {place.name for place in others}
    for missed in missed_services(now.services, me.name, down):
        return Blocker(missed, own=True)
    for app in app_health.last_copies(now.other_copies, now.machines, down):
        if me.app in ("", app):
            return Blocker(f"no other copy of {app} is healthy", own=True, is_last_copy=True)
    if not me.ticket and me.name not in now.first[: most - len(same_group)]:
        return Blocker(f"{now.first[0]} goes first" if now.first else "it enters the queue")
    return None


def _occupied(started: Sequence[Place]) -> Blocker:
    """Describe which machines reboot now."""
    since = min(place.since for place in started)
    if unhealthy := next((place for place in started if place.problem), None):
        return Blocker(f"{unhealthy.name} is not healthy: {unhealthy.problem}", since=since)
    if updating := next((place for place in started if place.app), None):
        return Blocker(f"{updating.name} is updating {updating.app}", since=since)
    names = [place.name for place in started]
    shown = ", ".join(names[:3]) + (" and others" if len(names) > 3 else "")
    return Blocker(f"{shown} {'is' if len(names) == 1 else 'are'} rebooting", since=since)


def missed_services(entries: Mapping[str, KeyValue], name: str, down: set[str]) -> Iterator[str]:
    """Yield the services of the machine ``name`` that cannot spare it while others are down."""
    for key, entry in entries.items():
        service, _, instance = key.removeprefix(services.SERVICES).partition("/")
        keep = entry.document.get("keep")
        if instance.partition(":")[0] != name or not isinstance(keep, int):
            continue
        prefix = f"{services.SERVICES}{service}/"
        running = {
            other.removeprefix(prefix).partition(":")[0]
            for other in entries
            if other.startswith(prefix)
        }
        if (left := len(running - down - {name})) < keep:
            yield f"{printable(service)} needs {keep} machines, and without this one it has {left}"
