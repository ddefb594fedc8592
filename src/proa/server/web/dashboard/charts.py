"""Turn a week of figures into tiles: a number, a note, and a small chart. Pure functions.

The charts are SVG, so they need no script. An hour without figures is a gap, never a zero.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from proa.server.model import stamp
from proa.server.monitoring.figures import HOURS, AppHour, MachineFigures, MachineLoad
from proa.wire import words
from proa.wire.figures import SLOW_SECONDS

HEIGHT = 100
"""Of a chart's coordinates. Their width is one for each hour."""

_NO_DATA = "No data"
_SHORTEST_BAR = 2
_SHORTEST_ERROR = 5
_NEARLY_FULL = 90
_NOTICEABLE_MS = 300
_NOTICEABLE_ERRORS = 0.01

Values = Sequence[float | None]


@dataclass(frozen=True)
class Tile:
    """One figure. ``tone`` is "warn" if it deserves a look, "idle" if it is unknown, or ""."""

    title: str
    value: str
    note: str
    tone: str
    top: str
    """What the upper edge of the chart stands for."""
    paths: Mapping[str, str]
    """SVG paths, by their classes."""
    tips: Sequence[str]
    """For each hour, its value as text."""

    @property
    def has_data(self) -> bool:
        return set(self.tips) != {_NO_DATA}


def hours_until(now: datetime) -> list[datetime]:
    """Return the beginnings of the hours in a chart."""
    last = now.replace(minute=0, second=0, microsecond=0)
    return [last - timedelta(hours=ago) for ago in reversed(range(HOURS))]


def _by_hour[Hour: (AppHour, MachineLoad)](
    measured: Sequence[Hour], now: datetime
) -> list[Hour | None]:
    by_time = {hour.at: hour for hour in measured}
    return [by_time.get(stamp(hour)) for hour in hours_until(now)]


def of_app(measured: Sequence[AppHour], now: datetime) -> dict[str, Tile]:
    """Return the tiles of an application."""
    hours = _by_hour(measured, now)
    memory = [hour.memory_bytes if hour else None for hour in hours]
    return {"requests": _requests(hours), "response": _response(hours), "memory": _memory(memory)}


def _requests(hours: Sequence[AppHour | None]) -> Tile:
    counts = [hour.requests if hour else None for hour in hours]
    errors = [hour.errors if hour else None for hour in hours]
    top = _round_up(counts)
    paths = {
        "measured": _measured(counts),
        "bars": _bars(counts, top, _SHORTEST_BAR),
        "errors": _bars(errors, top, _SHORTEST_ERROR),
    }
    tips = [
        _NO_DATA if number is None else f"{words.count(number, 'request')}, {failed:,} failed"
        for number, failed in zip(counts, errors, strict=True)
    ]
    scale = f"{top:,.0f} an hour"
    if _latest(counts) is None:
        return Tile("Requests", _NO_DATA, _absence(counts), "idle", scale, paths, tips)
    day, failed = (sum(filter(None, values[-24:])) for values in (counts, errors))
    tone = "warn" if failed > _NOTICEABLE_ERRORS * day else ""
    note = f"in 24 hours, {f'{failed:,}' if failed else 'none'} failed" if day else "in 24 hours"
    return Tile("Requests", f"{day:,}", note, tone, scale, paths, tips)


def _response(hours: Sequence[AppHour | None]) -> Tile:
    times = [hour.response_ms if hour else None for hour in hours]
    counts = [hour.requests if hour else None for hour in hours]
    latest = _latest(times)
    if latest is None:
        is_quiet = _latest(counts) is not None
        value, note = (
            ("No requests", "in the last hour") if is_quiet else (_NO_DATA, _absence(times))
        )
        return _line("Response time", value, note, "idle", times, words.milliseconds)
    usual = statistics.median(time for time in times if time is not None)
    is_slow = latest >= min(1000 * SLOW_SECONDS, max(3 * usual, _NOTICEABLE_MS))
    note = f"{'slow, ' if is_slow else ''}usually {words.milliseconds(usual)}"
    if slow := sum(hour.slow or 0 for hour in hours[-2:] if hour):
        note += f"; lately {slow:,} over {SLOW_SECONDS} s"
    tone = "warn" if is_slow else ""
    return _line("Response time", words.milliseconds(latest), note, tone, times, words.milliseconds)


def _memory(sizes: Values) -> Tile:
    if (latest := _latest(sizes)) is None:
        return _line("Memory", _NO_DATA, _absence(sizes), "idle", sizes, _size)
    return _line(
        "Memory", _size(latest), f"peak {_size(max(filter(None, sizes)))}", "", sizes, _size
    )


def of_machine(figures: MachineFigures, now: datetime) -> list[Tile]:
    """Return the tiles of a machine."""
    hours = _by_hour(figures.hours, now)
    tiles = []
    for title in ("Disk", "Memory", "Processor"):
        name = f"{title.lower()}_percent"
        values: Values = [getattr(hour, name) if hour else None for hour in hours]
        if figures.latest is None:
            tiles.append(_line(title, _NO_DATA, _absence(values), "idle", values, _percent, 100))
            continue
        latest = getattr(figures.latest, name)
        note = f"peak {_percent(max([latest, *filter(None, values)]))}"
        if title == "Disk":
            note = f"{_size(figures.disk_free_bytes or 0)} free{_trend(values, latest)}"
        tone = "warn" if latest >= _NEARLY_FULL and title != "Processor" else ""
        tiles.append(_line(title, _percent(latest), note, tone, values, _percent, 100))
    return tiles


def _trend(values: Values, latest: float) -> str:
    """Return how full a disk was at first, if that is at least a day ago."""
    for ago, first in zip(range(HOURS, 24, -1), values, strict=False):
        if first is not None:
            if abs(latest - first) < 1:
                return ", steady"
            direction = "up" if latest > first else "down"
            return f", {direction} from {_percent(first)} in {words.count(round(ago / 24), 'day')}"
    return ""


def _latest(values: Values) -> float | None:
    """Return the value of this hour, or of the last one."""
    return values[-2] if values[-1] is None else values[-1]


def _absence(values: Values) -> str:
    known = [number for number, value in enumerate(values) if value is not None]
    return f"for {words.duration(3600 * (HOURS - 1 - known[-1]))}" if known else "this week"


def _percent(share: float) -> str:
    return f"{share:.0f}\N{NO-BREAK SPACE}%"


def _size(size: float) -> str:
    return f"{size / 1e6:.0f} MB" if size < 999.5e6 else f"{size / 1e9:,.1f} GB"


# --- Shapes -------------------------------------------------------------------------------------


def _line(
    title: str,
    value: str,
    note: str,
    tone: str,
    values: Values,
    text: Callable[[float], str],
    top: float = 0,
) -> Tile:
    top = top or _round_up(values)
    line = area = ""
    for start, run in _runs(values):
        heights = [_y(number or 0, top) for number in run]
        inner = "".join(f" {start + step}.5,{y}" for step, y in enumerate(heights))
        points = f"{start},{heights[0]}{inner} {start + len(run)},{heights[-1]}"
        line += f"M{points}"
        area += f"M{start},{HEIGHT} {points}V{HEIGHT}Z"
    paths = {"measured": _measured(values), "area": area, "curve": line}
    tips = [_NO_DATA if number is None else text(number) for number in values]
    return Tile(title, value, note, tone, text(top), paths, tips)


def _bars(values: Values, top: float, shortest: int) -> str:
    """Return a bar for each hour. One failure among thousands of requests must be visible."""
    return "".join(
        f"M{x},{HEIGHT}V{min(_y(value, top), HEIGHT - shortest)}h1V{HEIGHT}Z"
        for x, value in enumerate(values)
        if value
    )


def _measured(values: Values) -> str:
    """Return the shape that covers the hatching of a chart, so that it shows in the gaps."""
    return "".join(f"M{x},0h{len(run)}V{HEIGHT}H{x}Z" for x, run in _runs(values))


def _runs(values: Values) -> Iterator[tuple[int, Values]]:
    """Yield the stretches of hours with values, each with its position."""
    start = 0
    for has_values, group in itertools.groupby(values, lambda value: value is not None):
        run = list(group)
        if has_values:
            yield start, run
        start += len(run)


def _y(value: float, top: float) -> float:
    return round(HEIGHT * (1 - value / top), 1)


def _round_up(values: Values) -> float:
    """Return a round number that no value exceeds."""
    highest = max(filter(None, values), default=0)
    steps = (step * 10**power for power in itertools.count() for step in (1, 2, 3, 5))
    return float(next(step for step in steps if step >= highest))
