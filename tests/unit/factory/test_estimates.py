"""The time left is calculated from counts, and from the usual duration of stages."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from proa.factory import estimates


@pytest.mark.parametrize(
    ("detail", "left"),
    [
        ("making patches: 5 of 20 (usr/bin/containerd)", 30),
        ("making patches: 0 of 20", None),
        ("starting", None),
    ],
)
def test_the_time_left_of_a_stage_is_calculated_from_its_count(
    detail: str, left: float | None
) -> None:
    assert estimates.seconds_left(detail, elapsed=10) == left


def test_the_time_left_of_a_job_includes_later_stages(monkeypatch) -> None:
    monkeypatch.setattr(estimates, "pace", lambda: 1)
    shown: list[str] = []
    report = estimates.with_time_left(shown.append, {"downloading": 0, "installing": 30})
    for detail in ("downloading", "downloading: 90 of 90", "a warning", "installing"):
        report(detail)
    assert shown == [
        "downloading (30 s left)",
        "downloading: 90 of 90 (30 s left)",
        "a warning",
        "installing (30 s left)",
    ]


def test_estimates_follow_the_speed_of_the_host_and_of_finished_stages(monkeypatch):
    monkeypatch.setattr(estimates, "pace", lambda: 2)
    assert estimates.estimate(120) == "about 4 minutes"
    monkeypatch.setattr(estimates, "time", SimpleNamespace(monotonic=iter((0, 500, 540)).__next__))
    shown = []
    report = estimates.with_time_left(shown.append, {"downloading": 0, "first": 10, "last": 10})
    for stage in ("downloading", "first", "last"):
        report(stage)
    assert shown == ["downloading (40 s left)", "first (40 s left)", "last (30 s left)"]
