"""Ask the update server what a channel has, and what the status of a release is."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

from proa.autopilot.state import ReleaseRecord
from proa.client.server import Server
from proa.server.model import RolloutState, Trust
from proa.server.monitoring import status
from proa.server.releases import publications, release_list
from proa.server.repository.listing import PublishedRelease
from proa.server.repository.waiting import Waiting
from proa.server.updates import channels, inventory, rollouts
from proa.server.updates.overview import Overview
from proa.wire import variant
from proa.wire.errors import ErrorKind, UserError
from proa.wire.version import parse


class ReleaseStatus(StrEnum):
    """How far a release is."""

    UNSIGNED = "unsigned"  # it waits for `proa sign`
    PUBLISHED = "published"  # it has no rollout yet
    SHIPPING = "shipping"
    HALTED = "halted"  # its rollout needs a person
    DONE = "done"
    TURNED_DOWN = "turned-down"  # the owner has rejected it, withdrawn it or taken it back
    REPLACED = "replaced"

    @property
    def is_unshipped(self) -> bool:
        """Whether it still waits for a signature or a rollout."""
        return self in (ReleaseStatus.UNSIGNED, ReleaseStatus.PUBLISHED)

    @property
    def is_over(self) -> bool:
        """Whether nothing more happens to it unless the owner acts."""
        return self in (ReleaseStatus.DONE, ReleaseStatus.TURNED_DOWN, ReleaseStatus.REPLACED)


_ADVANCING = (RolloutState.QUEUED, RolloutState.RUNNING)


@dataclass(frozen=True)
class ChannelStatus:
    """What the server knows about a channel."""

    name: str
    version: str | None
    """The version that all its machines are offered."""
    rollouts: Sequence[Overview]
    """Its rollouts, the newest first."""
    published: Mapping[str, PublishedRelease]
    """All releases in the repository, by version."""
    waiting: Mapping[str, Waiting]
    """The releases that wait for `proa sign`, by version."""
    machines: Counter[str]
    """How many of its machines run each version."""

    @property
    def base(self) -> str:
        """The newest version that the channel has, or is getting."""
        arriving = [rollout.version for rollout in self.rollouts if _is_open(rollout)]
        names = [self.version, *arriving]
        usable = [name for name in names if name and self.is_usable(name)]
        if not usable:
            raise UserError(
                f"channel {self.name} has no release to start from",
                hint=f"Publish one, and run `proa channel set {self.name} VERSION`.",
                kind=ErrorKind.NOT_FOUND,
            )
        return max(usable, key=parse)

    @property
    def halted_rollout(self) -> Overview | None:
        """The rollout that has stopped or paused. A new one would end that."""
        current = next((rollout for rollout in self.rollouts if rollout.current), None)
        is_halted = current and current.state in (RolloutState.STOPPED, RolloutState.PAUSED)
        return current if current and is_halted and self.is_usable(current.version) else None

    def is_usable(self, version: str) -> bool:
        """Return whether a version is published and not withdrawn."""
        return version in self.published and not self.published[version].withdrawn

    def rollout(self, version: str) -> Overview | None:
        return next((rollout for rollout in self.rollouts if rollout.version == version), None)

    def status(self, release: ReleaseRecord) -> ReleaseStatus:
        """Return how far a release of the autopilot is."""
        version = release.version
        if version not in self.published:
            if version in self.waiting:
                return (
                    ReleaseStatus.TURNED_DOWN
                    if self.waiting[version].rejected
                    else ReleaseStatus.UNSIGNED
                )
            return ReleaseStatus.REPLACED
        if not self.is_usable(version):
            return ReleaseStatus.TURNED_DOWN
        rollout = self.rollout(version)
        if rollout and _is_open(rollout):
            return ReleaseStatus.SHIPPING if rollout.state in _ADVANCING else ReleaseStatus.HALTED
        if self.version == version:
            return ReleaseStatus.DONE
        if rollout is None:
            return ReleaseStatus.PUBLISHED if release.base == self.base else ReleaseStatus.REPLACED
        # `proa channel set` can take a release back, too.
        if rollout.state is RolloutState.TAKEN_BACK or (
            rollout.wave and parse(self.base) < parse(version)
        ):
            return ReleaseStatus.TURNED_DOWN
        return ReleaseStatus.DONE if rollout.state is RolloutState.DONE else ReleaseStatus.REPLACED

    def rejection_reason(self, version: str) -> str:
        if version not in self.published:
            return "was rejected with `proa sign`"
        return "was taken back" if self.is_usable(version) else "was withdrawn"

    def origins(self, before: str) -> list[str]:
        """Return the base, then the versions that machines run, the commonest first."""
        versions = [name for name, _ in self.machines.most_common() if name in self.published]
        older = [name for name in (self.base, *versions) if parse(name) < parse(before)]
        return list(dict.fromkeys(older))


def _is_open(rollout: Overview) -> bool:
    is_over = rollout.state in (RolloutState.DONE, RolloutState.TAKEN_BACK, RolloutState.REPLACED)
    return rollout.state is RolloutState.QUEUED or (rollout.current and not is_over)


def variants(server: Server, name: str) -> set[str]:
    """Return the variants that a channel's approved machines run, even if they are offline."""

    def is_run(own: str, trust: Trust) -> bool:
        page = server.call(inventory.list_machines, channel=name, variant=own, trust=trust, limit=1)
        return page.total > 0

    approved = (Trust.SIGNED, Trust.UNSIGNED)
    return {own for own in variant.ALL if any(is_run(own, trust) for trust in approved)}


def _count(
    server: Server, channel: str, versions: Collection[str], trusts: Sequence[Trust]
) -> Counter[str]:
    """Return how many of a channel's machines with these kinds of trust run each version."""
    machines = Counter[str]()
    for version, trust in itertools.product(versions, trusts):
        machines[version] += server.call(
            inventory.list_machines,
            channel=channel,
            version=version,
            trust=trust,
            missing=False,
            pinned=False,
            limit=1,
        ).total
    return +machines


def read(server: Server, name: str) -> ChannelStatus:
    """Return the state of a channel."""
    history = server.call(rollouts.list_rollouts, name, history=True)
    ongoing = server.call(rollouts.list_rollouts, name)
    by_id = {rollout.id: rollout for rollout in (*history, *ongoing)}
    offered = {channel.name: channel.version for channel in server.call(channels.list_channels)}
    listing = server.call(release_list.list_releases)
    published = {release.version: release for release in listing.versions}
    waiting = server.call(publications.list_waiting)
    # Anybody can invent machines with any version, so ask only about published ones.
    running = server.call(status.fleet_status).versions.keys() & published.keys()
    approved = _count(server, name, running, (Trust.SIGNED, Trust.UNSIGNED))
    return ChannelStatus(
        name=name,
        version=offered[name],
        rollouts=[by_id[key] for key in sorted(by_id, reverse=True)],
        published=published,
        waiting={release.version: release for release in waiting},
        machines=approved or _count(server, name, running, (Trust.PENDING,)),
    )
