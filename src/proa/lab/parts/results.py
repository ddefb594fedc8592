"""What a run of a part has shown. The cache keeps the last result of each part."""

from __future__ import annotations

import dataclasses
import enum
import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from proa.factory import atomic
from proa.lab.parts import changes, imports
from proa.lab.parts.catalog import Part

ACTIVITIES = ("building", "booting", "waiting")
"""tests/support/timing.py adds the seconds of each to the report of a test."""


class Outcome(enum.StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"
    """No test has failed, but some have not run."""
    UNLISTED = "unlisted"
    """All tests have passed, but they have loaded files that the part does not list."""


@dataclass(frozen=True)
class TestReport:
    """What pytest has reported. ``skipped`` maps tests to the reasons."""

    passed: int
    failed: list[str]
    skipped: dict[str, str]
    seconds: dict[str, int]
    """For each of :data:`ACTIVITIES`, added up over tests that may run at the same time."""


@dataclass(frozen=True)
class Result:
    """A run of a part."""

    exit_status: int
    """That of pytest."""
    tests: TestReport
    seconds: int
    load: float
    """The host's mean load average."""
    seed: int
    loaded: list[str]
    """The files of the checkout that Python has imported on this host."""
    sources: dict[str, str]
    """The digests of all files of the checkout, when the run began."""


def read_junit(file: Path) -> TestReport:
    """Read the report of pytest. It has no tests if pytest has ended before it wrote one."""
    cases = ElementTree.parse(file).iter("testcase") if file.exists() else ()  # noqa: S314
    passed = 0
    failed = []
    skipped = {}
    seconds: Counter[str] = Counter()
    for case in cases:
        name = f"{case.get('classname')}::{case.get('name', '').partition('@')[0]}"
        if case.find("failure") is not None or case.find("error") is not None:
            failed.append(name)
        elif (skip := case.find("skipped")) is not None:
            skipped[name] = skip.get("message", "")
        else:
            passed += 1
        for entry in case.iter("property"):
            if entry.attrib["name"] in ACTIVITIES:
                seconds[entry.attrib["name"]] += int(entry.attrib["value"])
    return TestReport(passed, failed, skipped, {name: seconds[name] for name in ACTIVITIES})


def judge(checkout: Path, part: Part, result: Result) -> Outcome:
    """Return the outcome of a run. Listing the missing files later makes it pass."""
    if result.exit_status or result.tests.failed:
        return Outcome.FAILED
    if result.tests.skipped or not result.tests.passed:
        return Outcome.SKIPPED
    return Outcome.UNLISTED if unlisted(checkout, part, result) else Outcome.PASSED


def unlisted(checkout: Path, part: Part, result: Result) -> list[str]:
    """Return the files that a run has loaded, but whose changes would not run the part again."""
    return part.unlisted({*result.loaded} - imports.of_part(checkout, part, only_test_code=True))


def current_outcome(
    checkout: Path, cache: Path, part: Part, sources: Mapping[str, str]
) -> Outcome | None:
    """Return the outcome of a part's last run, or None if a later change touches the part."""
    result = load(cache, part)
    if result is None or not sources:
        return None
    changed = {file for file, _ in result.sources.items() ^ sources.items()}
    if changes.exercises_any(checkout, part, changed):
        return None
    return judge(checkout, part, result)


def directory(cache: Path) -> Path:
    """Return the directory with the results and the logs."""
    return cache / "parts"


def save(cache: Path, part: Part, result: Result) -> None:
    document = {"tests": part.tests, "result": dataclasses.asdict(result)}
    atomic.write(directory(cache) / f"{part.name}.json", json.dumps(document).encode())


def load(cache: Path, part: Part) -> Result | None:
    """Return the last result, or None if it is for other tests or in another format."""
    try:
        document = json.loads((directory(cache) / f"{part.name}.json").read_text())
        fields = document["result"]
        result = Result(**fields | {"tests": TestReport(**fields["tests"])})
        return result if tuple(document["tests"]) == part.tests else None
    except (FileNotFoundError, KeyError, TypeError, ValueError):
        return None
