"""Operations that summarize the fleet: is anything wrong, and which versions has it run?"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta

from proa.server.context import RequestContext
from proa.server.model import Bucket, Status, Trust, stamp
from proa.server.monitoring import advice, problems
from proa.server.monitoring.advice import Advice
from proa.server.monitoring.issue import Issue, Level
from proa.server.store import channels, history, machines, settings
from proa.server.updates import waves
from proa.wire.errors import ErrorKind, UserError

_MAX_POINTS = 120
_MAX_WAITING = 5


@dataclass(frozen=True)
class FleetStatus:
    """Whether anything is wrong with the fleet."""

    level: Level
    sentence: str
    """The most urgent problem, or that nothing is wrong."""
    issues: list[Issue]
    """All problems, the most urgent first."""
    machines: int
    behind: int
    """The number of machines that lack the version of their channel."""
    versions: dict[str, int]
    """The number of machines with each version, without missing ones."""
    url: str | None
    """Where machines reach the server, if that is known."""
    variants: dict[str, int] = field(default_factory=dict)
    """The number of approved machines with each variant, without missing ones."""
    missing: int = 0
    """The number of machines that are off, or have stopped reporting."""
    advice: list[Advice] = field(default_factory=list)
    """The precautions that are missing. They do not change the level."""
    waiting: dict[str, str] = field(default_factory=dict)
    """Why the first few machines with a staged update do not reboot yet, by name."""


@dataclass(frozen=True)
class VersionCounts:
    """How many machines have run each version at a time."""

    at: str
    versions: dict[str, int]


def fleet_status(context: RequestContext) -> FleetStatus:
    """Say whether anything is wrong with the fleet."""
    issues = problems.list_problems(context)
    with context.store.read() as db:
        buckets = machines.buckets(db)
        followed = channels.followed(db)
        versions = history.versions(db)
        url = settings.get(db, settings.URL)
        precautions = advice.find(db)
        staged = machines.examples(db, sorted(filter(_is_staged, buckets)), _MAX_WAITING)
    behind = 0
    variants = Counter[str]()
    for bucket, number in buckets.items():
        channel = followed.get(bucket.group_name)
        if channel and not bucket.pin and waves.is_older(bucket.version, channel.version or ""):
            behind += number
        if bucket.variant and not bucket.missing and bucket.trust is not Trust.PENDING:
            variants[bucket.variant] += number
    return FleetStatus(
        level=issues[0].level if issues else Level.GOOD,
        sentence=issues[0].text if issues else "Nothing is wrong.",
        issues=issues,
        machines=sum(buckets.values()),
        behind=behind,
        versions=versions,
        url=url,
        variants=dict(sorted(variants.items())),
        missing=sum(number for bucket, number in buckets.items() if bucket.missing),
        advice=precautions,
        waiting={machine.name: machine.waits_for for machine in staged if machine.waits_for},
    )


def _is_staged(bucket: Bucket) -> bool:
    is_trusted = bucket.trust is not Trust.PENDING
    return bucket.status is Status.STAGED and is_trusted and not bucket.missing


def version_history(context: RequestContext, hours: int = 24) -> list[VersionCounts]:
    """List how many machines have run each version in the last hours, up to 30 days."""
    if not 0 < hours <= history.KEPT / timedelta(hours=1):
        raise UserError(
            f"the history has from 1 hour to {history.KEPT.days} days", kind=ErrorKind.USAGE
        )
    with context.store.read() as db:
        samples = history.between(db, context.now - timedelta(hours=hours), context.now)
        now = VersionCounts(stamp(context.now), history.versions(db))
    if hours > 24:
        samples = [(at, counts) for at, counts in samples if at.endswith(":00:00Z")] or samples
    step = len(samples) // _MAX_POINTS + 1
    return [*(VersionCounts(at, counts) for at, counts in samples[::step]), now]
