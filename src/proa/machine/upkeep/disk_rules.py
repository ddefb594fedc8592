"""Decide when a disk is a problem, and put that into words. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Sequence

from proa.machine.system import disk_space
from proa.machine.system.disk_alarm import Alarm
from proa.machine.system.disk_space import Usage
from proa.machine.system.machine import size_words
from proa.machine.upkeep import disk_forecast
from proa.machine.upkeep.disk_state import BYTES, Gauge, Scan, State
from proa.wire.disk_trouble import DiskTrouble
from proa.wire.record import replace

HOUR = 3600
DAY = 24 * HOUR

_CLEANUP_SECONDS = 290
"""A disk may be nearly full for so long: the cleanup needs time, and so does a build."""
_SCAN_SECONDS = 50
"""The problem of a full disk waits so long, to be able to say what has filled it."""
_ANNOUNCED_DAYS = 9
"""More than a week, because the rate is an estimate."""
_WITHDRAWN_DAYS = 18
_MAX_TITLE = 70


def reserve(unit: str, size: int) -> int:
    """Return how much must be free, or else the disk is nearly full."""
    return disk_space.reserve(size) if unit == BYTES else size * 15 // 100


def _minimum(unit: str, size: int) -> int:
    """Return how much must be free, or else the disk is full. A database writes large pieces."""
    return min(size // 50, 256_000_000 if unit == BYTES else 1000)


def measured(gauge: Gauge, usage: Usage, before: float, now: float) -> Gauge:
    """Return a gauge after a measurement. A shortage ends only well below where it began."""

    def since(began: float | None, limit: int, end: int) -> float | None:
        if began is None:
            return now if usage.free < limit else None
        return began if usage.free < end else None

    if gauge.hours and now // HOUR == before // HOUR:
        hours = [*gauge.hours[:-1], min(gauge.hours[-1], usage.used)]
    else:
        hours = [*gauge.hours, usage.used][-disk_forecast.KEPT_HOURS :]
    minimum = _minimum(gauge.unit, usage.size)
    kept = reserve(gauge.unit, usage.size)
    # Until it is a problem, the cleanup only has to get below the limit.
    enough = kept * 4 // 3 if _has_lasted(gauge.short_since, before, _CLEANUP_SECONDS) else kept
    return replace(
        gauge,
        used=usage.used,
        size=usage.size,
        hours=hours,
        full_since=since(gauge.full_since, minimum, 2 * minimum),
        short_since=since(gauge.short_since, kept, enough),
    )


def _has_lasted(since: float | None, now: float, seconds: float) -> bool:
    return since is not None and now - since >= seconds


# --- Growth ---------------------------------------------------------------------------------------


def with_forecast(gauge: Gauge, scans: Sequence[Scan], now: float) -> Gauge:
    """Return a gauge with its announcement. The sentence changes at most once a day."""
    own = _own(scans, gauge)
    rate = _without_disposable(disk_forecast.growth(gauge.hours), own)
    days = disk_forecast.days_left(gauge.hours, rate, gauge.size) if rate > 0 else math.inf
    age = now - gauge.forecast_time if gauge.forecast else math.inf
    if days > _ANNOUNCED_DAYS and _free(gauge) > 1.25 * gauge.forecast_free:
        return replace(gauge, forecast="")  # the rate outlasts its cause by days
    if days > (_WITHDRAWN_DAYS if gauge.forecast else _ANNOUNCED_DAYS):
        # A weekend without growth does not end it.
        return replace(gauge, forecast="") if age > 3 * DAY else gauge
    if age < DAY:
        return gauge
    when = f"in {days:.0f} days" if days >= 1.5 else "within a day"
    title, own_rate = _fastest(own)
    if own_rate >= rate / 3:
        what = f"{title} grows by {_amount(gauge, own_rate)} a day; {_name(gauge)} is"
    else:
        what = f"{_name(gauge)} fills by {_amount(gauge, rate)} a day, and is"
    return replace(
        gauge, forecast=f"{what} full {when}", forecast_time=now, forecast_free=_free(gauge)
    )


def _free(gauge: Gauge) -> int:
    """Return what is free, apart from what is only written for a while."""
    return gauge.size - min(gauge.hours[-disk_forecast.DAY :])


def _own(scans: Sequence[Scan], gauge: Gauge) -> list[Scan]:
    return [scan for scan in scans if (scan.point, scan.unit) == (gauge.point, gauge.unit)]


def _without_disposable(rate: float, scans: Sequence[Scan]) -> float:
    """Return a rate without the growth of snapshots and images, which never fill a disk."""
    if len(scans) < 2 or scans[0].unfinished or scans[-1].unfinished:
        return rate
    first, last = scans[0], scans[-1]
    days = (last.time - first.time) / DAY
    disposable = (last.disposable - first.disposable) / days
    # Snapshots may share their blocks with the data, so their size can be too high.
    data = (sum(last.sizes.values()) - sum(first.sizes.values())) / days
    return min(rate, max(data, rate - disposable))


def _fastest(scans: Sequence[Scan]) -> tuple[str, float]:
    """Return what has grown most, and by how much in a day."""
    if len(scans) < 2:
        return "", 0
    first, last = scans[0], scans[-1]
    title, grown = _largest(last, first)
    return title, grown * DAY / (last.time - first.time)


def _largest(scan: Scan, earlier: Scan | None = None) -> tuple[str, int]:
    """Return what takes the most, or what has grown most since an ``earlier`` scan."""
    before = earlier or Scan(scan.point, scan.unit, 0, 0)
    sizes = {
        title: size - before.sizes.get(title, 0)
        for title, size in scan.sizes.items()
        if title not in before.unfinished
    }
    if unmeasured := sorted({*scan.unfinished, *before.unfinished}):
        rest = scan.used - before.used - (scan.disposable - before.disposable) - sum(sizes.values())
        sizes[" or ".join(unmeasured)] = rest
    title = max(sizes, key=sizes.__getitem__, default="")
    return _shortened(title), sizes.get(title, 0)


def _shortened(title: str) -> str:
    return title if len(title) <= _MAX_TITLE else f"{title[: _MAX_TITLE - 1]}…"


# --- Words ----------------------------------------------------------------------------------------


def alarm(state: State, scans: Sequence[Scan], last: DiskTrouble) -> Alarm:
    """Return what the machine reports: one sentence for each file system, the worst first.

    Only a new problem is delayed, so that the ``last`` one does not end for a few minutes.
    """
    found = [(gauge, _alarm(gauge, _own(scans, gauge), state.time, last)) for gauge in state.gauges]
    found.sort(key=lambda pair: (-pair[1].trouble, pair[0].point, pair[0].unit))
    by_point: dict[str, Alarm] = {}
    for gauge, own in found:
        if own.trouble:
            by_point.setdefault(gauge.point, own)
    return Alarm(
        max((own.trouble for own in by_point.values()), default=DiskTrouble.NONE),
        "; ".join(own.text for own in by_point.values()),
        next((own.cause for _, own in found if own.cause), ""),
    )


def _alarm(gauge: Gauge, scans: Sequence[Scan], now: float, last: DiskTrouble) -> Alarm:
    name = _name(gauge)
    if gauge.is_broken:
        cause = f"{name} is read-only"
        return Alarm(DiskTrouble.FULL, f"{cause}; `journalctl -k` shows why", cause)
    of_files = "" if gauge.unit == BYTES else " of files (inodes)"
    cause = "" if gauge.full_since is None else f"{name} is full{of_files}"
    if _has_lasted(gauge.full_since, now, 0 if last & DiskTrouble.FULL else _SCAN_SECONDS):
        return Alarm(DiskTrouble.FULL, cause + _culprit(gauge, scans), cause)
    if _has_lasted(gauge.short_since, now, 0 if last else _CLEANUP_SECONDS):
        details = f"; {gauge.forecast}" if gauge.forecast else _culprit(gauge, scans)
        return Alarm(DiskTrouble.FILLING, f"{name} is nearly full{of_files}{details}", cause)
    if gauge.forecast:
        return Alarm(DiskTrouble.FILLING, gauge.forecast, cause)
    return Alarm(cause=cause)


def _culprit(gauge: Gauge, scans: Sequence[Scan]) -> str:
    """Name what has grown suddenly, or else what is largest."""
    if not scans or is_worse_since(gauge, scans[-1].time):
        return ""
    title, grown = _largest(scans[-1], scans[0]) if scans[1:] else ("", 0)
    size = scans[-1].sizes.get(title)
    if size is None or grown < gauge.size / 10:
        title, size = _largest(scans[-1])
    return f"; {title} takes {_amount(gauge, size)}" if size >= gauge.size / 20 else ""


def is_worse_since(gauge: Gauge, time: float) -> bool:
    """Return whether a shortage has begun, or has become worse, after a ``time``."""
    return any(
        since is not None and since > time for since in (gauge.short_since, gauge.full_since)
    )


def _name(gauge: Gauge) -> str:
    return "the disk" if gauge.point == "/" else f"the disk of {_shortened(gauge.point)}"


def _amount(gauge: Gauge, number: float) -> str:
    return size_words(int(number)) if gauge.unit == BYTES else f"{number:,.0f} files"
