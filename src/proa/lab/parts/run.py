"""Run pytest: once, or for each of several parts."""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from proa.factory import cache
from proa.factory.debian import snapshot
from proa.lab import releases
from proa.lab.parts import changes, loading, results
from proa.lab.parts.catalog import Part
from proa.lab.parts.results import Outcome, Result
from proa.lab.tours import actions, tour
from proa.progress import Progress, Report
from proa.wire.errors import ErrorKind, UserError

SIDE_BY_SIDE = 2
"""How many parts run at the same time. Most have one machine that keeps one processor busy."""

_DEFAULT_TESTS = ("tests/unit", "tests/integration", "tests/machine/test_boot.py")
_SHARED_RELEASES = ("1.0.0", "1.1.0", "1.2.0")
"""Few tests need the other releases of the tour."""
_RELEASES = "src/proa/lab/releases.py"


@dataclass(frozen=True)
class Runner:
    """Runs the tests of a checkout. ``arguments`` go to pytest, and its output to ``output``."""

    checkout: Path
    cache: Path
    progress: Progress
    output: IO[str]
    arguments: Sequence[str] = ()
    thorough: bool = False
    """Also run what only a release needs."""

    def quick(self) -> bool:
        """Run the static checks and the unit tests, and return whether none has failed."""
        return self._once(["-m", "not slow", "tests/unit"], 0, {"PROA_FEWER_CASES": "1"})

    def default(self) -> bool:
        """Run what continuous integration runs, and return whether no test has failed."""
        is_filtered = "-k" in self.arguments
        with contextlib.nullcontext() if is_filtered else self._building_meanwhile():
            return self._once(["-m", "not slow", *_DEFAULT_TESTS], 2, {"PROA_FEWER_CASES": "1"})

    def together(self, parts: Sequence[Part]) -> bool:
        """Run parts in one pytest, and return whether no test has failed or was skipped.

        No result is saved, because the arguments may leave out tests.
        """
        tests = [test for part in parts for test in part.tests]
        with cache.scratch(self.cache) as work:
            seed = _seed(None, has_passed=False)
            self.progress.warn(f"To repeat this run, set PROA_SEED={seed}")
            arguments, variables = self._for_parts(tests, seed, work)
            return self._once(arguments, 1, variables) and not _report(work).skipped

    def outcomes(self, parts: Sequence[Part]) -> dict[str, Outcome]:
        """Return the last outcome of each part, unless a later change touches the part."""
        sources = changes.digests(self.checkout)
        return {
            part.name: outcome
            for part in parts
            if (outcome := results.current_outcome(self.checkout, self.cache, part, sources))
        }

    def each(self, parts: Sequence[Part], show: Callable[[Part, Result], None]) -> None:
        """Run each part in its own pytest. Save and ``show`` its result as soon as it ends.

        If there are several, their output goes to :func:`log`.
        """
        results.directory(self.cache).mkdir(parents=True, exist_ok=True)
        if len(parts) > 1:
            self._build_first(parts)
        waiting = sorted(parts, key=lambda part: (part.alone, not part.always, -part.minutes))
        running: list[_Run] = []
        with contextlib.ExitStack() as interrupted:
            while waiting or running:
                while waiting and has_room(waiting[0], [run.part for run in running]):
                    running.append(self._start(waiting.pop(0), len(parts) > 1, interrupted))
                time.sleep(0.5)
                for run in list(running):
                    if result := run.poll():
                        running.remove(run)
                        results.save(self.cache, run.part, result)
                        show(run.part, result)

    def _start(self, part: Part, to_log: bool, stack: contextlib.ExitStack) -> _Run:
        last = results.load(self.cache, part)
        has_passed = last is not None and results.judge(self.checkout, part, last) is Outcome.PASSED
        seed = _seed(last.seed if last else None, has_passed=has_passed)
        self.progress.warn(f"Starting {part.name} (about {part.minutes} min), PROA_SEED={seed}")
        sources = changes.digests(self.checkout)
        work = stack.enter_context(cache.scratch(self.cache))
        work.chmod(0o755)  # some tests run Python as another user
        arguments, variables = self._for_parts(part.tests, seed, work)
        variables |= loading.prepare(work / "bytecode", self.checkout)
        output = stack.enter_context(log(self.cache, part).open("w")) if to_log else self.output
        pytest = stack.enter_context(self._pytest(arguments, 1, variables, output))
        return _Run(part, pytest, self.checkout, work, seed, sources)

    def _for_parts(
        self, tests: Sequence[str], seed: int, work: Path
    ) -> tuple[list[str], dict[str, str]]:
        """Return the arguments and the variables of pytest."""
        selection = [] if self.thorough else ["-m", "not thorough"]
        variables = {"PROA_SEED": str(seed), "PROA_THOROUGH": "1" if self.thorough else ""}
        return [f"--junitxml={work}/junit.xml", *selection, *tests], variables

    def _once(self, arguments: list[str], more_workers: int, variables: Mapping[str, str]) -> bool:
        with self._pytest(arguments, more_workers, variables, self.output) as pytest:
            return pytest.wait() == 0

    @contextlib.contextmanager
    def _pytest(
        self, arguments: list[str], more_workers: int, variables: Mapping[str, str], output: IO[str]
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Start pytest. If it is still running afterwards, let it stop its machines and end."""
        # Machines in systemd-nspawn often wait. Each emulated one needs a whole processor.
        workers = len(os.sched_getaffinity(0)) + more_workers
        options = ["-n", str(workers), "--dist", "loadgroup", "--no-loadscope-reorder"]
        options += ["-o", f"cache_dir={self.cache}/pytest"]
        hypothesis = {"HYPOTHESIS_STORAGE_DIRECTORY": str(self.cache / "hypothesis")}
        # Ctrl-C must reach pytest and its workers only once, so they get a separate session.
        # Shells let programs in the background ignore SIGINT.
        command = ["env", "--default-signal=INT", sys.executable, "-m", "pytest"]
        with subprocess.Popen(
            [*command, *options, *arguments, *self.arguments],
            cwd=self.checkout,
            env={**os.environ, **hypothesis, **variables},
            stdout=output,
            stderr=None if output is self.output else output,
            start_new_session=True,
        ) as pytest:
            try:
                yield pytest
            finally:
                if pytest.poll() is None:
                    os.killpg(pytest.pid, signal.SIGINT)
                    pytest.wait()

    @contextlib.contextmanager
    def _building_meanwhile(self) -> Iterator[None]:
        """Build the shared releases while pytest starts and runs the unit tests."""
        with _stage(self.cache, self.progress.warn) as stage:
            actions.build_ahead(stage, _SHARED_RELEASES)
            yield

    def _build_first(self, parts: Sequence[Part]) -> None:
        """Build the shared releases before any machine competes for the processors."""
        others = (part for part in parts if not part.always)
        if any(changes.exercises_any(self.checkout, part, [_RELEASES]) for part in others):
            with (
                self.progress.step("Building the releases that the parts share") as step,
                _stage(self.cache, self.progress.warn) as stage,
            ):
                for version in _SHARED_RELEASES:
                    releases.provide(stage.site, version, step.report, actions.recipe(version))


class _Run:
    """A part whose pytest has started."""

    def __init__(
        self,
        part: Part,
        pytest: subprocess.Popen[bytes],
        checkout: Path,
        work: Path,
        seed: int,
        sources: dict[str, str],
    ) -> None:
        self.part = part
        self._pytest = pytest
        self._checkout = checkout
        self._work = work
        self._seed = seed
        self._sources = sources
        self._started = time.monotonic()
        self._loads: list[float] = []

    def poll(self) -> Result | None:
        """Note the host's load. Return the result if pytest has ended."""
        self._loads.append(os.getloadavg()[0])
        if (exit_status := self._pytest.poll()) is None:
            return None
        loaded = loading.loaded(self._work / "bytecode", self._checkout)
        cache.remove(self._work / "bytecode")
        return Result(
            exit_status=exit_status,
            tests=_report(self._work),
            seconds=round(time.monotonic() - self._started),
            load=round(statistics.mean(self._loads), 1),
            seed=self._seed,
            loaded=loaded,
            sources=self._sources,
        )


def log(cache_dir: Path, part: Part) -> Path:
    """Return the file with the output of a part that has run as one of several."""
    return results.directory(cache_dir) / f"{part.name}.log"


def has_room(part: Part, running: Sequence[Part]) -> bool:
    """Return whether a part may start beside the running ones."""
    if not running:
        return True
    return len(running) < SIDE_BY_SIDE and not any(other.alone for other in (part, *running))


def _seed(last: int | None, *, has_passed: bool) -> int:
    """Return PROA_SEED, or a random seed.

    Some tests take turns by whether it is even, such as UEFI and BIOS. So that changes after the
    ``last`` seed has passed, and not before.
    """
    if chosen := os.environ.get("PROA_SEED"):
        if not chosen.isdecimal():
            raise UserError(f"PROA_SEED must be a number, not {chosen!r}", kind=ErrorKind.USAGE)
        return int(chosen)
    is_odd = secrets.randbelow(2) if last is None else (last + has_passed) % 2
    return 2 * secrets.randbelow(10**9 // 2) + is_odd


def _report(work: Path) -> results.TestReport:
    return results.read_junit(work / "junit.xml")


@contextlib.contextmanager
def _stage(cache_dir: Path, warn: Report) -> Iterator[tour.Tour]:
    """Provide a site that can build releases."""
    with tour.stage(cache_dir, keep=False) as stage:
        if warning := snapshot.current(snapshot.usual_mirrors(cache_dir), cache_dir).warning:
            warn(f"warning: {warning}")
        releases.make_keys(stage.site)
        yield stage
