"""Check and test this checkout."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from proa import paths
from proa.cli.common import options, progress
from proa.wire.errors import ErrorKind

if TYPE_CHECKING:
    from proa.lab.parts.catalog import Part
    from proa.lab.parts.results import Result
    from proa.lab.parts.run import Runner

EPILOG = """\
Runs on all processors: static checks (ruff, mypy, import-linter), unit tests, real services, the
tour on machines in systemd-nspawn, and one boot in QEMU.
Arguments after -- go to pytest.

All tests together take hours, so tests/parts.toml splits them into parts. --changed, --part and
--all run parts, two at a time, and keep the last result of each in the cache. A part that skips a
test has not passed. With arguments for pytest, the parts run together and no result is kept.

Tests with random data use a fixed seed. Parts try more cases, with a random seed that they print;
set PROA_SEED to repeat it.

examples:
  proa test
  proa test --quick                   only static checks and unit tests; needs no root
  proa test --changed --list          name the parts that your change touches, with their minutes
  proa test --changed                 run those that have not passed yet
  proa test --part quiet              run one part
  proa test --all --thorough          run everything, before a release
  proa test --quick -- -k omaha -x
  PROA_SEED=7 proa test --quick
"""

EXITS = {
    0: "everything passed",
    ErrorKind.FAILED: "something failed, or a part skipped a test or loaded an unlisted file",
}


def arguments(parser: argparse.ArgumentParser) -> None:
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--quick", action="store_true", help="only static checks and unit tests")
    scope.add_argument(
        "--changed",
        nargs="?",
        const="",
        metavar="COMMIT",
        help="the parts that your changes since COMMIT touch (default: origin/main, or main)",
    )
    scope.add_argument("--part", action="append", metavar="NAME", help="this part (repeatable)")
    scope.add_argument("--all", action="store_true", help="all parts; this takes hours")
    parser.add_argument("--list", action="store_true", help="only name the parts and their minutes")
    parser.add_argument(
        "--thorough",
        action="store_true",
        help="add what a release needs: both firmwares, longer faults, the autopilot's whole week",
    )
    parser.add_argument("--json", action="store_true", help="print the list or the results as JSON")
    parser.add_argument("pytest", nargs="*", metavar="-- PYTEST-ARGUMENT")


def check(args: argparse.Namespace) -> None:
    for option in ("list", "thorough", "json"):
        if getattr(args, option) and not _runs_parts(args):
            args.parser.error(f"--{option} needs --changed, --part or --all")
    if args.json and args.pytest:
        args.parser.error("--json cannot be combined with arguments for pytest")


def _runs_parts(args: argparse.Namespace) -> bool:
    return bool(args.all or args.part or args.changed is not None)


def run(args: argparse.Namespace) -> int:
    from proa.lab.parts.run import Runner

    checkout = paths.PACKAGE.parents[1]
    output = sys.stderr if args.json else sys.stdout
    runner = Runner(
        checkout, paths.cache_dir(), progress.TERMINAL, output, args.pytest, args.thorough
    )
    if args.list:
        _list(runner, _chosen(args, checkout), as_json=args.json)
        return 0
    started = time.monotonic()
    if not _runs_parts(args):
        has_passed = runner.quick() if args.quick else runner.default()
    else:
        has_passed = _run_parts(args, runner, _chosen(args, checkout))
    progress.warn(f"Took {progress.duration(time.monotonic() - started)}.")
    return 0 if has_passed else 1


def _chosen(args: argparse.Namespace, checkout: Path) -> list[Part]:
    from proa.lab.parts import catalog, changes

    parts = catalog.load(checkout)
    if args.changed is None:
        return catalog.named(parts, args.part) if args.part else parts
    change = changes.since(checkout, args.changed)
    progress.warn(f"Changed files since {change.base[:8]}: {len(change.files)}")
    return changes.touched(checkout, parts, change)


def _list(runner: Runner, parts: Sequence[Part], *, as_json: bool) -> None:
    outcomes = runner.outcomes(parts)
    total = sum(part.minutes for part in parts)
    if as_json:
        rows = [
            {"name": part.name, "minutes": part.minutes, "outcome": outcomes.get(part.name)}
            for part in parts
        ]
        options.show_json({"parts": rows, "minutes": total})
        return
    print(f"{'PART':24}MINUTES  LAST RUN")
    for part in parts:
        print(f"{part.name:24}{part.minutes:7}  {outcomes.get(part.name, '')}".rstrip())
    print(f"{'total':24}{total:7}")


def _run_parts(args: argparse.Namespace, runner: Runner, parts: Sequence[Part]) -> bool:
    from proa.lab.parts.results import Outcome
    from proa.lab.parts.run import log

    if args.pytest and parts:
        return runner.together(parts)
    if args.changed is not None and not args.thorough:
        outcomes = runner.outcomes(parts)
        if passed := [name for name, outcome in outcomes.items() if outcome is Outcome.PASSED]:
            progress.warn(f"Already passed: {', '.join(passed)}")
        parts = [part for part in parts if part.name not in passed]
    rows = []

    def show(part: Part, result: Result) -> None:
        rows.append(_describe(runner.checkout, part, result))
        lines = _text(rows[-1])
        if len(parts) > 1 and rows[-1]["outcome"] is not Outcome.PASSED:
            lines.append(f"  output: {log(runner.cache, part)}")
        print(*lines, sep="\n", file=runner.output, flush=True)

    runner.each(parts, show)
    others = [row["name"] for row in rows if row["outcome"] is not Outcome.PASSED]
    if args.json:
        options.show_json({"parts": rows})
    elif not parts:
        print("No part needs to run.")
    elif len(parts) > 1:
        rest = f" Not passed: {', '.join(others)}" if others else ""
        print(f"{len(rows) - len(others)} of {len(rows)} parts have passed.{rest}")
    return not others


def _describe(checkout: Path, part: Part, result: Result) -> dict[str, Any]:
    from proa.lab.parts import results

    return {
        "name": part.name,
        "outcome": results.judge(checkout, part, result),
        "passed": result.tests.passed,
        "failed": result.tests.failed,
        "skipped": result.tests.skipped,
        "unlisted": results.unlisted(checkout, part, result),
        "seconds": result.seconds,
        "seconds_of": result.tests.seconds,
        "load": result.load,
        "seed": result.seed,
    }


def _text(row: dict[str, Any]) -> list[str]:
    times = ", ".join(f"{name} {seconds} s" for name, seconds in row["seconds_of"].items())
    took = f"{progress.duration(row['seconds'])}; {times}; load {row['load']}"
    lines = [f"{row['name']}: {row['outcome']}  ({took})"]
    lines += [f"  failed: {test}" for test in row["failed"]]
    lines += [f"  skipped: {test}: {reason}" for test, reason in row["skipped"].items()]
    if row["unlisted"]:
        lines.append("  It loads these files. Add them to its paths in tests/parts.toml:")
        lines += [f"    {file}" for file in row["unlisted"]]
    return lines
