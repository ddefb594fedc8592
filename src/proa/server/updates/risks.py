"""Warn about a version before a channel gets it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from sqlalchemy import Connection

from proa.server.context import RequestContext
from proa.server.model import RolloutState
from proa.server.repository import contents, metadata
from proa.server.store import channels, machines
from proa.server.updates import blocks, waves
from proa.wire.errors import UserError
from proa.wire.text import printable
from proa.wire.words import count

_RECENT_ROLLOUTS = 100
_HALTED = (RolloutState.STOPPED, RolloutState.PAUSED, RolloutState.TAKEN_BACK)


def of(db: Connection, context: RequestContext, channel: str, version: str) -> list[str]:
    """Return warnings about offering a version to a channel."""
    return [*_failures(db, version), *lost_extensions(db, context, channel, version)]


def _failures(db: Connection, version: str) -> Iterator[str]:
    """Yield a warning for each halted rollout of a version, and each group where it failed."""
    rollouts = reversed(channels.last_rollouts(db, _RECENT_ROLLOUTS))
    last = {
        rollout.channel: rollout
        for rollout in rollouts
        if rollout.version == version and rollout.started_at
    }
    halted = {name: rollout for name, rollout in last.items() if rollout.state in _HALTED}
    for name, rollout in halted.items():
        reason = f": {rollout.reason}" if rollout.reason else ""
        state = rollout.state.replace("-", " ")
        yield printable(f"The rollout of {version} on {name} was {state}{reason}.")
    for group, followed in channels.followed(db).items():
        cause = blocks.blocking(blocks.reports(db, group, version))
        if cause and followed.name not in halted:
            yield printable(f"{version} has failed on {cause.name} in {group}: {cause.reason}.")


def lost_extensions(
    db: Connection, context: RequestContext, channel: str, version: str
) -> Iterator[str]:
    """Yield a warning for each extension that a version lacks, but machines may use."""
    running = Counter[str]()
    for bucket, number in machines.buckets(db, channels.followers(db, channel)).items():
        if not bucket.pin and waves.running_version(bucket.version):
            running[bucket.version] += number
    try:
        parts = metadata.parts(context.repository)
    except UserError:  # the fleet's status reports this
        return
    for name, part in parts.items():
        number = sum(running[old] for old in running if contents.manifest_file(part, old))
        if name and number and not contents.manifest_file(part, version):
            yield (
                f"{version} lacks the extension {name}, which up to {count(number)} may use. Those "
                f'that do cannot update. Add "{name}" to os.extensions in the recipe, and ship a '
                "new version."
            )
