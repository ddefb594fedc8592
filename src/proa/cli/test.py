"""Check and test this checkout."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from proa import paths
from proa.cli import progress

EPILOG = """\
Runs on all processors: static checks (ruff, mypy, import-linter), unit tests, real services, the
tour on machines in systemd-nspawn, and one machine in QEMU that boots, updates and rolls back.
Arguments after -- go to pytest.

examples:
  proa test
  proa test --quick                   only static checks and unit tests
  proa test --all                     everything, also power cuts, BIOS and every data source
  proa test --quick -- -k omaha -x

exit status: 0 everything passed; 1 something failed
"""

TESTS = (
    "tests/unit",
    "tests/integration",
    "tests/machine/test_update.py::test_step",
    "tests/machine/test_update.py::test_an_update_does_not_stop_containers",
)
ALL = ("tests",)


def arguments(parser: argparse.ArgumentParser) -> None:
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--quick", action="store_true", help="only static checks and unit tests")
    scope.add_argument("--all", action="store_true", help="every test; this takes much longer")
    parser.add_argument("pytest", nargs="*", metavar="-- PYTEST-ARGUMENT")


def run(args: argparse.Namespace) -> int:
    checkout = Path(__file__).parents[3]
    cache = paths.cache_dir()
    cache.mkdir(parents=True, exist_ok=True)
    started = time.monotonic()
    tests = ALL if args.all else TESTS[:1] if args.quick else TESTS
    together = ["-n", "auto", "--dist", "loadgroup", "--no-loadscope-reorder"]
    options = ["-o", f"cache_dir={cache}/pytest", *together]
    if not args.all:
        options += ["-m", "not slow"]
    # Ctrl-C must reach pytest and its workers only once, so that they can stop their machines: they
    # get a session of their own. Shells let programs in the background ignore SIGINT.
    pytest = ["env", "--default-signal=INT", sys.executable, "-m", "pytest"]
    with subprocess.Popen(
        [*pytest, *options, *tests, *args.pytest],
        cwd=checkout,
        env={**os.environ, "HYPOTHESIS_STORAGE_DIRECTORY": str(cache / "hypothesis")},
        start_new_session=True,
    ) as child:
        try:
            status = child.wait()
        except KeyboardInterrupt:
            os.killpg(child.pid, signal.SIGINT)
            child.wait()
            raise
    print(f"Took {progress.duration(time.monotonic() - started)}.", file=sys.stderr)
    return 0 if status == 0 else 1
