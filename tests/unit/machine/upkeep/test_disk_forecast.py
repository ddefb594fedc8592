"""Steady growth is announced a week ahead, and nothing else is."""

import random
from itertools import groupby

import pytest

from proa.machine.system.disk_space import Usage
from proa.machine.upkeep import disk_rules
from proa.machine.upkeep.disk_rules import DAY, HOUR
from proa.machine.upkeep.disk_state import BYTES, Gauge, Scan
from support import effort

GB = 10**9
SEEDS = range(effort.cases(16))


def randomness(seed):
    return random.Random(f"{effort.SEED}-{seed}")


def forecasts(uses, size, scans=lambda hour: ()):
    """Return the announcement at each hour of a disk's life."""
    gauge = Gauge("/", BYTES)
    texts = []
    for hour, used in enumerate(map(int, uses)):
        now = hour * HOUR
        gauge = disk_rules.measured(gauge, Usage(used, size - used), now - HOUR, now)
        gauge = disk_rules.with_forecast(gauge, scans(hour), now)
        texts.append(gauge.forecast)
    return texts


def teeth(rng, hours, size):
    """Return what comes and goes within a day: builds, updates, a nightly dump, and a log."""
    dump, log = (rng.uniform(0, 0.05) * size for _ in range(2))
    night = rng.randrange(24)
    uses = [dump * ((hour - night) % 24 < 3) + log * (hour % 24) / 24 for hour in range(hours)]
    for _ in range(hours // 30):
        began, build = rng.randrange(hours), rng.uniform(0, 0.05) * size
        for hour in range(began, min(began + rng.randint(1, 4), hours)):
            uses[hour] += build
    return [used + rng.uniform(0, size / 2000) for used in uses]


@pytest.mark.parametrize("seed", SEEDS)
def test_teeth_snapshots_and_single_steps_are_not_announced(seed):
    rng = randomness(seed)
    size = rng.choice([2, 30, 4000]) * GB
    hours = 40 * 24
    uses = [0.4 * size + used for used in teeth(rng, hours, size)]
    snapshot = rng.uniform(0, 0.1) * size
    changes = [(rng.randrange(hours), 7 * 24, snapshot)]
    changes += [(rng.randrange(hours), hours, rng.uniform(-0.1, 0.25) * size)]
    for began, length, step in changes:
        for hour in range(began, min(began + length, hours)):
            uses[hour] += step
    assert not any(forecasts(uses, size))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("pattern", ["even", "nightly", "weekdays", "every other day"])
def test_growth_with_noise_is_announced_once_a_week_ahead(seed, pattern):
    rng = randomness(seed)
    size = rng.choice([2, 30, 4000]) * GB
    quiet, days = rng.randint(0, 5), rng.randint(20, 35)
    shares = {
        "even": lambda hour: 1 / 24,
        "nightly": lambda hour: hour % 24 == 3,
        "weekdays": lambda hour: 7 / 5 / 24 * (hour // 24 % 7 < 5),
        "every other day": lambda hour: 2 * (hour % 48 == 3),
    }[pattern]
    daily = [rng.uniform(0.8, 1.2) * 0.6 * size / days for _ in range(60)]
    uses, data = [], 0.3 * size
    for hour, tooth in enumerate(teeth(rng, 60 * 24, size)):
        data += shares(hour) * daily[hour // 24] * (hour >= quiet * 24)
        if data >= size:
            break
        uses.append(min(data + tooth * 0.2, size))
    texts = forecasts(uses, size)
    first = next(hour for hour, text in enumerate(texts) if text)
    # The forecast takes the fastest days, which can have twice the rate of those that follow.
    assert 7 <= (len(texts) - first) / 24 <= 21
    assert all(texts[first:])
    hours_unchanged = [len(list(same)) for _, same in groupby(texts[first:])]
    assert min(hours_unchanged[:-1]) >= 24


@pytest.mark.parametrize("days", [7, 14, 30])
def test_a_regular_cleanup_is_learned(days):
    uses = [20 * GB + 60 * GB * (hour % (days * 24)) / (days * 24) for hour in range(4 * days * 24)]
    assert not any(forecasts(uses, 100 * GB)[(2 * days + 4) * 24 :])


def test_growth_beyond_the_usual_cleanup_is_announced():
    uses = [20 * GB + 3 * GB * (hour % (7 * 24)) / 24 for hour in range(21 * 24)]
    uses += [20 * GB + 3 * GB * hour / 24 for hour in range(19 * 24)]
    assert forecasts(uses, 100 * GB)[-1]


def growing(days):
    return [11 * GB + 1.2 * GB * hour / 24 for hour in range(days * 24)]


def scans_of(uses, **shares):
    """Return the daily scans of a disk whose growth has these causes."""

    def scan(day):
        used = int(uses[day * 24])
        sizes = {title: int(used * share) for title, share in shares.items()}
        disposable = sizes.pop("disposable", 0)
        return Scan("/", BYTES, day * DAY, used, sizes, disposable)

    return lambda hour: [scan(day) for day in range(max(hour // 24 - 3, 0), hour // 24 + 1)]


def test_the_sentence_says_what_grows():
    uses = growing(11)
    scans = scans_of(uses, **{"the volume data of shop": 1, "/home": 0})
    sentence = "the volume data of shop grows by 1.2 GB a day; the disk is full in 6 days"
    assert sentence in forecasts(uses, 30 * GB, scans)
    assert "the disk fills by 1.2 GB a day, and is full in 6 days" in forecasts(uses, 30 * GB)


def test_what_has_too_many_files_is_found_by_elimination():
    uses = growing(11)

    def scans(hour):
        days = range(max(hour // 24 - 3, 0), hour // 24 + 1)
        big = ["the volume mail of post"]
        return [Scan("/", BYTES, d * DAY, int(uses[d * 24]), {"/home": GB}, 0, big) for d in days]

    assert forecasts(uses, 30 * GB, scans)[-1].startswith("the volume mail of post grows by 1.2 GB")


def test_snapshots_and_images_that_pile_up_are_not_announced():
    uses = growing(11)
    assert not any(forecasts(uses, 30 * GB, scans_of(uses, disposable=0.95, data=0.05)))


def test_snapshots_that_share_their_blocks_do_not_hide_growth():
    uses = growing(11)
    assert forecasts(uses, 30 * GB, scans_of(uses, disposable=3, data=1))[-1]


def test_the_announcement_ends_at_once_with_more_space_and_soon_without_growth():
    uses = growing(11)
    assert forecasts([*uses, 2 * GB], 30 * GB)[-2:][0]
    assert not forecasts([*uses, 2 * GB], 30 * GB)[-1]
    assert not forecasts(uses + uses[-1:] * 10 * 24, 30 * GB)[-1]


def test_the_announcement_ends_for_good_when_fast_growth_is_deleted():
    growth = [20 * GB + 4.3 * GB * hour / 24 for hour in range(7 * 24)]
    calm = [20 * GB] * 30 * 24
    texts = forecasts([*calm, *growth, *calm], 80 * GB)
    assert texts[-len(calm) - 1]
    assert not any(texts[-len(calm) :])
