"""The evidence that decides about a rollout: its channel's machines, counted by stage."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from proa.server.model import Bucket, Rollout, Stage, Trust
from proa.server.updates import waves
from proa.server.updates.waves import Tally, among

_UNPROVEN = (*waves.UNDER_WAY, Stage.DELAYED, Stage.INCONCLUSIVE, Stage.UNHEALTHY)
_NO_PLACE = 0


def _tallies() -> defaultdict[str, Tally]:
    return defaultdict(Tally)


def _was_installed_with_version(bucket: Bucket, rollout: Rollout) -> bool:
    is_present = bucket.trust is not Trust.PENDING and not bucket.missing
    return is_present and bucket.version == rollout.version


@dataclass
class Evidence:
    """The machines of a rollout's channel at one moment, counted by stage.

    Machines with a place count as offered, even before their first check. Reachable machines that
    were installed with the rollout's version count in the stage NONE.
    """

    rollout: Rollout
    total: Tally = field(default_factory=Tally)
    by_wave: defaultdict[int, Tally] = field(default_factory=lambda: defaultdict(Tally))
    """Wave 0 has the machines without a place."""
    by_group: defaultdict[str, Tally] = field(default_factory=_tallies)
    by_variant: defaultdict[str, Tally] = field(default_factory=_tallies)
    proved: Counter[int] = field(default_factory=Counter)
    """By wave, the machines that were healthy at their last report, however long ago."""
    unproven: Counter[str] = field(default_factory=Counter)
    """By variant, the reachable machines that have a place, and are not known to be healthy."""
    latecomers: int = 0
    """The machines that need the version, but are missing or not approved."""
    with_window: int = 0
    """The machines that the rollout waits for, and that reboot only at certain times."""
    delayed_by_window: int = 0
    """The delayed machines that reboot only at certain times."""

    @classmethod
    def of(cls, buckets: Mapping[Bucket, int], rollout: Rollout) -> Evidence:
        evidence = cls(rollout)
        for bucket, number in buckets.items():
            evidence.add(bucket, number)
        return evidence

    def add(self, bucket: Bucket, number: int) -> None:
        """Count more machines of a bucket, or fewer if ``number`` is negative."""
        rollout = self.rollout
        if (bucket.missing or bucket.trust is Trust.PENDING) and waves.needs(bucket, rollout):
            self.latecomers += number
        stage = waves.stage_of(bucket, rollout)
        if stage is Stage.NONE and not _was_installed_with_version(bucket, rollout):
            return
        wave = bucket.wave if waves.has_place(bucket, rollout) else _NO_PLACE
        if stage in (Stage.WAITING, Stage.OFFERED):
            stage = Stage.WAITING if wave == _NO_PLACE else Stage.OFFERED
        variant = waves.variant_of(bucket, rollout)
        self.total[stage] += number
        self.by_wave[wave][stage] += number
        self.by_group[bucket.group_name][stage] += number
        self.by_variant[variant][stage] += number
        if wave != _NO_PLACE and bucket.stage is Stage.HEALTHY:
            self.proved[wave] += number
        if wave != _NO_PLACE and stage in _UNPROVEN and not bucket.missing:
            self.unproven[variant] += number
        if bucket.has_window and stage in (Stage.WAITING, Stage.OFFERED, Stage.STAGED):
            self.with_window += number
        if bucket.has_window and stage is Stage.DELAYED and not bucket.missing:
            self.with_window += number
            self.delayed_by_window += number

    @property
    def healthy(self) -> int:
        """Return how many machines are healthy with the version now."""
        return self.total[Stage.HEALTHY]

    @property
    def waiting(self) -> int:
        """Return how many reachable machines wait for their first place."""
        return self.total[Stage.WAITING]

    @property
    def passed_over(self) -> int:
        """Return how many reachable machines have lost their place because they were delayed."""
        return self.by_wave[_NO_PLACE][Stage.DELAYED]

    @property
    def open_wave(self) -> Tally:
        return self.by_wave[self.rollout.wave]

    @property
    def members(self) -> int:
        """Return how many machines of the open wave have a result, or are expected to send one.

        A machine that goes missing after it was healthy still counts. Otherwise, a wave would never
        pass while machines come and go.
        """
        rollout = self.rollout
        members = among(self.open_wave, (*waves.UNDER_WAY, *waves.FAILED))
        if waves.has_canaries(rollout, rollout.wave):
            absent = among(self.open_wave, (Stage.UNREACHABLE, Stage.SILENT, Stage.ABSENT))
            return members + absent + self.open_wave[Stage.HEALTHY]
        return members + self.proved[rollout.wave]

    @property
    def vacancies(self) -> int:
        """Return how many places of the open wave are free."""
        rollout = self.rollout
        # Another machine stands in for the canaries only if none is left.
        size = 1 if waves.has_canaries(rollout, rollout.wave) else rollout.sizes[rollout.wave - 1]
        return max(size - self.members - self.open_wave[Stage.DELAYED], 0)

    @property
    def awaited(self) -> int:
        """Return the open wave's members, plus the waiting machines that will fill it."""
        return self.members + min(self.vacancies, self.waiting)

    @property
    def needed(self) -> int:
        """Return how many healthy machines the open wave needs to pass: at least one."""
        hundredths = round(self.awaited * self.rollout.rules.pass_percent, 6)
        return max(math.ceil(hundredths / 100), 1)

    @property
    def unfinished(self) -> Tally:
        """Return the machines up to the final wave that have no result yet."""
        counts = waves.total(self.by_wave[wave] for wave in range(1, self.rollout.final_wave + 1))
        return Tally({stage: counts[stage] for stage in waves.UNDER_WAY if counts[stage] > 0})

    @property
    def awaited_variants(self) -> list[str]:
        """Return the variants that have no healthy machine, and that the open wave waits for."""
        rollout = self.rollout
        if waves.has_canaries(rollout, rollout.wave):
            return []
        return [name for name in rollout.untried if among(self.by_variant[name], waves.PENDING)]
