"""Find the machines that do not run the version that they should."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

from proa.server.model import Bucket, Machine, Rollout, RolloutState, Stage, Status
from proa.server.monitoring.issue import Issue, IssueKind, Level
from proa.server.monitoring.problems.machines import of_group
from proa.server.monitoring.problems.snapshot import (
    FleetSnapshot,
    GroupSnapshot,
    argument,
    shortened,
    verb,
)
from proa.server.store import channels
from proa.server.updates import blocks, policy, progress, variants, waves
from proa.wire.words import count

_REMEMBERED_ROLLOUTS = 250
_MAX_UNFIT = 3
_REJECTED = {RolloutState.STOPPED: "was stopped", RolloutState.TAKEN_BACK: "was taken back"}
_FAILED = (Status.FAILED, Status.ROLLED_BACK, Status.DEFERRED)

History = Callable[[], Sequence[Rollout]]
"""Returns the last rollouts, the newest first. Few fleets need them."""


def find(snapshot: FleetSnapshot) -> Iterator[Issue]:
    """Yield the channels without a version, and the machines with a wrong one."""
    history = functools.cache(lambda: channels.last_rollouts(snapshot.db, _REMEMBERED_ROLLOUTS))
    yield from _empty_channels(snapshot)
    for group in snapshot.groups:
        rejected = list(_rejected(snapshot, group, history))
        yield from rejected
        yield from _ahead(snapshot, group, {issue.filters["version"] for issue in rejected})
        yield from _unfit(snapshot, group)
        yield from list(_blocked(snapshot, group)) or _behind(snapshot, group)


def _newest(group: GroupSnapshot) -> str:
    """Return the newest version that a group is offered, or ""."""
    if group.rollout and group.rollout.state in waves.LIVE:
        return group.rollout.version
    return group.channel.version or ""


def _empty_channels(snapshot: FleetSnapshot) -> Iterator[Issue]:
    followers = Counter[str]()
    for group in snapshot.groups:
        is_stopped = group.rollout is not None and group.rollout.state is RolloutState.STOPPED
        if not _newest(group) and not is_stopped:
            followers[group.channel.name] += sum(
                number for bucket, number in group.running.items() if not bucket.pin
            )
    for name, number in (+followers).items():
        yield Issue(
            id=f"channel/{name}",
            kind=IssueKind.CHANNEL_EMPTY,
            level=Level.WARN,
            text=f"Channel {name} has no version, so {count(number)} cannot update.",
            command=f"proa channel set {name} VERSION",
            topic="releases",
            channel=name,
            machines=number,
        )


def _rejected(snapshot: FleetSnapshot, group: GroupSnapshot, history: History) -> Iterator[Issue]:
    """Yield the machines that run a release that was stopped, taken back or withdrawn."""
    causes = {bucket: _rejection(snapshot, group, bucket, history) for bucket in group.running}
    for version in sorted({bucket.version for bucket, cause in causes.items() if cause}):
        buckets = {
            bucket: number for bucket, number in group.running.items() if bucket.version == version
        }
        if affected := snapshot.select(buckets, causes.get):
            first = affected.examples[0]
            predicate = f"still {verb(affected.number, 'runs', 'run')} {version}"
            predicate += f", which {causes[first.bucket]}"
            issue = of_group(
                group, IssueKind.RELEASE_REJECTED, affected, predicate, _pin, version=version
            )
            command = _remedy(snapshot, group, first) or issue.command
            yield replace(issue, id=f"{issue.id}/{version}", command=command)


def _rejection(
    snapshot: FleetSnapshot, group: GroupSnapshot, bucket: Bucket, history: History
) -> str:
    """Return what has happened to the version of some machines, or "" if it is still good."""
    current = group.rollout
    if current and current.version == bucket.version and current.state is RolloutState.STOPPED:
        return ""  # the stopped rollout is the problem
    if bucket.version in snapshot.catalogue.withdrawn:
        return "was withdrawn"
    if bucket.version in (group.channel.version, _newest(group)):
        return ""
    rollouts = [rollout for rollout in history() if rollout.version == bucket.version]
    own = [rollout for rollout in rollouts if rollout.channel == group.channel.name]
    # A pin can give a machine the version of another channel.
    deciding = own or (rollouts if bucket.pin else [])
    return _REJECTED.get(deciding[0].state, "") if deciding else ""


def _pin(machine: Machine) -> str:
    return "pinned" if machine.pin else ""


def _remedy(snapshot: FleetSnapshot, group: GroupSnapshot, machine: Machine) -> str:
    """Return the command that lets a machine leave a rejected release, or ""."""
    rollout = group.rollout
    if machine.pin == machine.version:
        return f"proa machines unpin {argument(machine.alias, machine.machine_id)}"
    if rollout is None or (rollout.version, rollout.state) != (
        machine.version,
        RolloutState.TAKEN_BACK,
    ):
        return ""
    if policy.may_go_back(rollout, snapshot.catalogue, snapshot.now):
        return ""
    return f"proa repo allow-back {rollout.version} --to {rollout.previous}"


def _ahead(snapshot: FleetSnapshot, group: GroupSnapshot, rejected: set[str]) -> Iterator[Issue]:
    """Yield the machines with a newer version than their channel, such as after a restore."""
    newest = _newest(group)
    explained = rejected | ({group.rollout.version} if group.rollout else set())

    def is_ahead(bucket: Bucket) -> bool:
        is_newer = waves.is_older(newest, bucket.version)
        return is_newer and not bucket.pin and bucket.version not in explained

    if affected := snapshot.select(group.running, is_ahead):
        predicate = f"{verb(affected.number, 'is', 'are')} ahead of channel {group.channel.name}"
        predicate += f", which has {newest}"
        issue = of_group(group, IssueKind.MACHINES_AHEAD, affected, predicate, _version)
        version = affected.examples[0].version
        if version in snapshot.catalogue.releases:
            issue = replace(issue, command=f"proa rollout start {group.channel.name} {version}")
        yield issue


def _version(machine: Machine) -> str:
    return machine.version


def _blocker(snapshot: FleetSnapshot, group: GroupSnapshot, bucket: Bucket) -> str:
    """Return why some machines cannot get the newest version in their variant, or ""."""
    release = snapshot.catalogue.releases.get(_newest(group))
    if release is None or bucket.pin or not waves.is_older(bucket.version, release.version):
        return ""
    if variants.fits(bucket, release.variants):
        return ""
    return variants.blocker(bucket, release.version, release.variants)


def _unfit(snapshot: FleetSnapshot, group: GroupSnapshot) -> Iterator[Issue]:
    unfit = Counter[tuple[str, str, str]]()
    for bucket, number in group.running.items():
        if blocker := _blocker(snapshot, group, bucket):
            version = "" if bucket.reports_variant else bucket.version
            unfit[blocker, version, bucket.variant] += number
    for (blocker, version, variant), number in unfit.most_common(_MAX_UNFIT):
        selection = f"--variant {variant}" if variant else f"--version {argument(version)}"
        yield Issue(
            id=f"{IssueKind.VARIANT_MISSING}/{group.name}/{variant}/{version}",
            kind=IssueKind.VARIANT_MISSING,
            level=Level.WARN,
            text=f"{count(number)} of group {group.name} cannot update: {blocker}.",
            command=f"proa machines --group {group.name} {selection}",
            topic="machines",
            filters={"group": group.name, "version": version, "variant": variant},
            channel=group.channel.name,
            machines=number,
        )


def _blocked(snapshot: FleetSnapshot, group: GroupSnapshot) -> Iterator[Issue]:
    """Yield a group that waits because the version of its channel has failed in it."""
    version = group.channel.version
    if version is None or (group.rollout and group.rollout.version == version):
        return  # the rules of the rollout decide

    def waits(bucket: Bucket) -> bool:
        return (
            not bucket.pin
            and bucket.status not in _FAILED
            and waves.is_older(bucket.version, version)
        )

    number = sum(number for bucket, number in group.running.items() if waits(bucket))
    cause = blocks.blocking(blocks.reports(snapshot.db, group.name, version)) if number else None
    if cause:
        yield Issue(
            id=f"{IssueKind.GROUP_BLOCKED}/{group.name}",
            kind=IssueKind.GROUP_BLOCKED,
            level=Level.WARN,
            text=f"{count(number)} of group {group.name} cannot start {version}, "
            f"because it has failed on {shortened(cause.name)}: {shortened(cause.reason)}.",
            command=f"proa reboots resume {group.name}",
            topic="machines",
            filters={"group": group.name},
            channel=group.channel.name,
            machines=number,
        )


def _behind(snapshot: FleetSnapshot, group: GroupSnapshot) -> Iterator[Issue]:
    """Yield the machines that have lacked their version for too long, without a failure."""

    def stays_behind(bucket: Bucket) -> bool:
        if bucket.status in _FAILED or _blocker(snapshot, group, bucket):
            return False
        if bucket.stage is Stage.DELAYED and not bucket.pin:
            return waves.is_older(bucket.version, _newest(group))
        return bool(bucket.lagging) and bucket.version != (bucket.pin or group.channel.version)

    def cause(machine: Machine) -> str:
        if machine.status is Status.CURRENT:
            return f"runs {machine.version}"
        return progress.describe(progress.of(machine), machine.waits_for)

    if affected := snapshot.select(group.running, stays_behind):
        version = affected.examples[0].pin or _newest(group)
        predicate = f"{verb(affected.number, 'has', 'have')} not updated to {version} in time"
        yield of_group(group, IssueKind.MACHINES_BEHIND, affected, predicate, cause)
