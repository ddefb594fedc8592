"""Describe how far the newest configuration of a group is, and what the operator can do."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from proa.machine.cluster import earlier_releases, encryption
from proa.machine.cluster.etcd import KeyValue
from proa.machine.cluster.group import MAX_TRIES, Failure, Group, Retry


@dataclass(frozen=True)
class RolloutState:
    """The machines of a group. Those that are ``down`` are in none of the other lists.

    ``versions`` has the version of each machine, or 0. A group is ``split`` if they differ and the
    rollout has ``stopped``.
    """

    applied: Sequence[str]
    applying: Sequence[str]
    waiting: Sequence[str]
    down: Sequence[str]
    failed: Failure | None
    inconclusive: Mapping[str, Retry]
    blocked: Mapping[str, str]
    versions: Mapping[str, int]
    stopped: bool
    split: bool


def of_group(name: str, up: Mapping[str, KeyValue]) -> list[str]:
    """Return the machines of a group among those that are ``up``."""
    return sorted(machine for machine, entry in up.items() if entry.document.get("group") == name)


def progress(group: Group, up: Mapping[str, KeyValue]) -> RolloutState:
    """Return the progress. ``up`` describes the machines of the whole cluster that are up."""
    names = of_group(group.name, up)
    newest = group.newest
    versions = {name: group.applied.get(name, 0) for name in names}
    behind = [name for name in names if versions[name] != newest]
    failed = group.failed.get(newest)
    retries = group.retries[newest]
    exhausted = any(group.tries(name, newest) >= MAX_TRIES for name in behind)
    stopped = failed is not None or exhausted or (group.paused and bool(behind))
    is_encrypted = encryption.is_encrypted(group.versions[newest])
    older = {
        name: earlier_releases.CANNOT_DECRYPT
        for name in behind
        if is_encrypted and earlier_releases.is_older(up[name])
    }
    return RolloutState(
        applied=[name for name in names if name not in behind],
        applying=[name for name in behind if group.started.get(name) == newest],
        waiting=[name for name in behind if group.started.get(name) != newest],
        down=sorted({*group.applied, *group.started, *retries}.difference(up)),
        failed=failed,
        inconclusive={} if failed else retries,
        blocked={**older, **group.blocked},
        versions=versions,
        stopped=stopped,
        split=stopped and len(set(versions.values())) > 1,
    )


def describe(group: Group, now: RolloutState) -> Iterator[str]:
    """Yield the lines of `proactl group status`."""
    yield f"applied on {len(now.applied)} of {len(now.versions)} machines"
    for name, number in group.started.items():
        if name in now.down:
            yield f"{name} stopped answering during its turn, which ends within a minute"
        else:
            yield f"{name} applies {'it' if number == group.newest else f'version {number}'} now"
    for name, reason in now.blocked.items():
        yield f"{name} waits: {reason}"
    for name, retry in now.inconclusive.items():
        yield f"inconclusive on {name} (try {retry.count} of {MAX_TRIES}): {retry.reason}"
    for name in now.down:
        yield f"{name} is down; if it is lost for good, run `sudo proactl cluster remove {name}`"
    if now.failed:
        yield f"{now.failed.machine} returned to its earlier configuration: {now.failed.reason}"
        yield "stopped: no other machine applies this version"
    elif now.stopped and group.paused:
        yield "paused: the other machines wait after inconclusive results on two machines"
    if now.split:
        yield f"the group is split: {'; '.join(_parts(now.versions))}"
    if now.stopped:
        yield f"push a corrected version, or try again: `sudo proactl group retry {group.name}`"
    good = group.passed.intersection(group.versions).difference(group.failed, [group.newest])
    if now.split and good:
        command = f"sudo proactl group rollback {group.name} {max(good)}"
        yield f"to return all machines to version {max(good)}, run `{command}`"


def _parts(versions: Mapping[str, int]) -> Iterator[str]:
    for number in sorted(set(versions.values()), reverse=True):
        names = ", ".join(name for name, version in versions.items() if version == number)
        yield f"version {number} on {names}" if number else f"no version on {names}"
