"""Check and test this checkout."""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path

from proa import paths
from proa.cli.common import progress
from proa.factory.debian import snapshot
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
Runs on all processors: static checks (ruff, mypy, import-linter), unit tests, real services, the
tour on machines in systemd-nspawn, and one boot in QEMU.
Arguments after -- go to pytest.

Tests with random data use a fixed seed. --all and --part try more cases, with a random seed that
they print; set PROA_SEED to repeat it.

examples:
  proa test
  proa test --quick                   only static checks and unit tests; needs no root
  proa test --all                     everything, also updates in QEMU, and power cuts
  proa test --part quiet              one part of --all; tests/parts.toml describes them
  proa test --quick -- -k omaha -x
  PROA_SEED=7 proa test --quick
"""

EXITS = {
    0: "everything passed",
    ErrorKind.FAILED: "something failed",
}

TESTS = ("tests/unit", "tests/integration", "tests/machine/test_boot.py")
QUICK = ("tests/unit",)
ALL = ("tests",)

_DEFAULT_RELEASES = ("1.0.0", "1.1.0", "1.2.0")
"""Only slow tests need the other releases of the tour."""


def arguments(parser: argparse.ArgumentParser) -> None:
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--quick", action="store_true", help="only static checks and unit tests")
    scope.add_argument("--all", action="store_true", help="every test; this takes much longer")
    scope.add_argument("--part", metavar="NAME", help="one part of --all, from tests/parts.toml")
    parser.add_argument("pytest", nargs="*", metavar="-- PYTEST-ARGUMENT")


def run(args: argparse.Namespace) -> int:
    checkout = Path(__file__).parents[3]
    cache = paths.cache_dir()
    cache.mkdir(parents=True, exist_ok=True)
    started = time.monotonic()
    tests = _selection(args, checkout)
    with_slow = args.all or args.part is not None
    # Machines in systemd-nspawn often wait. Each emulated one needs a whole processor.
    workers = len(os.sched_getaffinity(0)) + (0 if args.quick else 1 if with_slow else 2)
    together = ["-n", str(workers), "--dist", "loadgroup", "--no-loadscope-reorder"]
    options = ["-o", f"cache_dir={cache}/pytest", *together]
    environment = {**os.environ, "HYPOTHESIS_STORAGE_DIRECTORY": str(cache / "hypothesis")}
    if with_slow:
        seed = environment.setdefault("PROA_SEED", str(secrets.randbelow(10**9)))
        print(f"To repeat this run, set PROA_SEED={seed}", file=sys.stderr)
    else:
        options += ["-m", "not slow"]
        environment["PROA_FEWER_CASES"] = "1"
    needs_releases = not (args.quick or args.part or "-k" in args.pytest)
    with _building(cache, with_slow) if needs_releases else contextlib.nullcontext():
        status = _pytest([*options, *tests, *args.pytest], checkout, environment)
    print(f"Took {progress.duration(time.monotonic() - started)}.", file=sys.stderr)
    return 0 if status == 0 else 1


def _selection(args: argparse.Namespace, checkout: Path) -> Sequence[str]:
    """Return the files and directories to test."""
    if args.part is not None:
        parts = tomllib.loads((checkout / "tests/parts.toml").read_text())
        if args.part not in parts:
            hint = f"Choose one of: {', '.join(parts)}."
            raise UserError(f"there is no part {args.part!r}", hint=hint, kind=ErrorKind.USAGE)
        return [f"tests/{path}" for path in parts[args.part]]
    if args.all:
        return ALL
    return QUICK if args.quick else TESTS


@contextlib.contextmanager
def _building(cache: Path, with_slow: bool) -> Iterator[None]:
    """Build the releases that the tests share, while pytest starts and runs the unit tests."""
    from proa.lab import releases
    from proa.lab.tours import actions, tour

    with tour.stage(cache, keep=False) as stage:
        if warning := snapshot.current(snapshot.usual_mirrors(cache), cache).warning:
            progress.warn(f"warning: {warning}")
        releases.make_keys(stage.site)
        actions.build_ahead(stage, actions.RELEASES if with_slow else _DEFAULT_RELEASES)
        yield


def _pytest(arguments: list[str], checkout: Path, environment: dict[str, str]) -> int:
    # Ctrl-C must reach pytest and its workers only once, so that they can stop their machines: they
    # get a session of their own. Shells let programs in the background ignore SIGINT.
    pytest = ["env", "--default-signal=INT", sys.executable, "-m", "pytest"]
    with subprocess.Popen(
        [*pytest, *arguments],
        cwd=checkout,
        env=environment,
        start_new_session=True,
    ) as child:
        try:
            return child.wait()
        except KeyboardInterrupt:
            os.killpg(child.pid, signal.SIGINT)
            child.wait()
            raise
