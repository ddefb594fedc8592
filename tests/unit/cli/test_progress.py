"""Test the progress output on a terminal and in a log."""

from __future__ import annotations

import io

import pytest

from proa.cli.common import progress


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_log_has_a_line_for_the_start_each_stage_and_the_result() -> None:
    out = io.StringIO()
    with progress.step("Building", out) as step:
        step.report("installing packages (40 s left)")
        for done in range(3):
            step.report(f"making patches: {done} of 3")
        step.text = "Built 1.0.0"
    *lines, last = out.getvalue().splitlines()
    assert lines == [
        "▸ Building …",
        "▸ Building: installing packages (40 s left) …",
        "▸ Building: making patches: 0 of 3 …",
    ]
    assert last.startswith("✓ Built 1.0.0  (")


def test_a_log_has_each_line_once(monkeypatch):
    monkeypatch.setattr(progress, "_PAUSE", -1)
    out = io.StringIO()
    with progress.step("Booting", out) as step:
        for seconds in range(12):
            step.report(f"console: starting ({seconds} s left)")
    assert out.getvalue().count("console") == 1


@pytest.mark.parametrize("stream", [io.StringIO, Terminal])
def test_a_warning_gets_a_line_that_stays(stream, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    with progress.step("Building", out := stream()) as step:
        step.report("warning: old lists")
    assert "warning: old lists\n" in out.getvalue()
    assert "Building: warning" not in out.getvalue()


def test_a_failed_step_is_marked() -> None:
    out = io.StringIO()
    with pytest.raises(OSError), progress.step("Building", out):
        raise OSError("disk full")
    assert out.getvalue().splitlines()[-1].startswith("✗ Building")


def test_a_terminal_shows_the_time_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")
    out = Terminal()
    with progress.step("Building", out) as step:
        step.report("installing [all] packages (40 s left)")
    assert "40 s left" in out.getvalue()
    assert "Building: installing [all] packages" in out.getvalue()
    assert "✓ Building  (" in out.getvalue().splitlines()[-1]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.04, "0.0 s"), (9.94, "9.9 s"), (9.96, "10 s"), (99.4, "99 s"), (125.2, "2 min 05 s")],
)
def test_durations_are_rounded_for_people(seconds: float, text: str) -> None:
    assert progress.duration(seconds) == text
