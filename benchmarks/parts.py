"""Run parts of `./proa test --all`, and keep the last result of each in results/parts.txt.

    sudo python3 -m benchmarks.parts               # those that have not passed with this source
    sudo python3 -m benchmarks.parts quiet boot
    python3 -m benchmarks.parts --list

All parts together take hours, so each result is saved at once. A pass counts until src/, os/, the
libraries or the part's own test files change.
"""

from __future__ import annotations

import argparse
import fcntl
import subprocess
import sys
import time
import tomllib
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[1]
RESULTS = CHECKOUT / "benchmarks/results/parts.txt"
PARTS = CHECKOUT / "tests/parts.toml"
SOURCE = ("src", "os", "proa", "requirements.lock")


def read_results() -> dict[str, list[str]]:
    """Return the result, the minutes and the commit of each part that has run."""
    lines = RESULTS.read_text().splitlines()[1:] if RESULTS.exists() else []
    return {name: columns for name, *columns in map(str.split, lines)}


def save_result(part: str, columns: list[str]) -> None:
    with PARTS.open() as lock:  # other parts may run at the same time
        fcntl.flock(lock, fcntl.LOCK_EX)
        results = read_results() | {part: columns}
        rows = [("part", ["result", "minutes", "commit"]), *sorted(results.items())]
        lines = ("{:22} {:8}{:>7}  {}\n".format(name, *values) for name, values in rows)
        RESULTS.write_text("".join(lines))


def has_passed(part: str, tests: list[str]) -> bool:
    """Return whether a part has passed with the source and the test files of this checkout."""
    results = read_results()
    if part not in results:
        return False
    result, _, commit = results[part]
    test_files = [test.partition("::")[0] for test in tests]
    paths = [*SOURCE, *(f"tests/{file}" for file in test_files)]
    compare = ["git", "-C", CHECKOUT, "diff", "--quiet", commit, "--", *paths]
    return result == "passed" and subprocess.run(compare, capture_output=True).returncode == 0


def wait_for(tests: subprocess.Popen[bytes]) -> int:
    """Return the exit status of `proa test`. After Ctrl-C, let it stop its machines first."""
    try:
        return tests.wait()
    except KeyboardInterrupt:
        tests.wait()  # subprocess.run would kill it, and leave pytest running
        raise


def run(part: str) -> bool:
    """Run a part, save its result, and return whether it has passed."""
    git = ["git", "-C", CHECKOUT, "rev-parse", "--short", "HEAD"]
    commit = subprocess.check_output(git, text=True).strip()
    started = time.monotonic()
    passed = wait_for(subprocess.Popen([CHECKOUT / "proa", "test", "--part", part])) == 0
    minutes = (time.monotonic() - started) / 60
    save_result(part, ["passed" if passed else "failed", f"{minutes:.0f}", commit])
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--list", action="store_true", help="only print which parts would run")
    args = parser.parse_args()
    known = tomllib.loads(PARTS.read_text())
    if unknown := [part for part in args.parts if part not in known]:
        parser.error(f"there is no part {unknown[0]!r}; choose from: {', '.join(known)}")
    chosen = args.parts or [part for part, tests in known.items() if not has_passed(part, tests)]
    if args.list:
        print(*chosen, sep="\n")
        return 0
    try:
        results = [run(part) for part in chosen]
    except KeyboardInterrupt:
        return 130
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
