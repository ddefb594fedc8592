"""Run parts of `./proa test --all`, and keep the last result of each in results/parts.txt.

    sudo python3 -m benchmarks.parts               # all parts that have no record of a pass
    sudo python3 -m benchmarks.parts quiet boot

All parts together take hours, so each result is saved at once. To start over, delete the file.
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


def run(part: str) -> bool:
    """Run a part, save its result, and return whether it has passed."""
    git = ["git", "-C", CHECKOUT, "rev-parse", "--short", "HEAD"]
    commit = subprocess.check_output(git, text=True).strip()
    started = time.monotonic()
    passed = subprocess.run([CHECKOUT / "proa", "test", "--part", part]).returncode == 0
    minutes = (time.monotonic() - started) / 60
    save_result(part, ["passed" if passed else "failed", f"{minutes:.0f}", commit])
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART")
    named = parser.parse_args().parts
    known = tomllib.loads(PARTS.read_text())
    if unknown := [part for part in named if part not in known]:
        parser.error(f"there is no part {unknown[0]!r}; choose from: {', '.join(known)}")
    passed = {part for part, (result, *_) in read_results().items() if result == "passed"}
    results = [run(part) for part in named or known if named or part not in passed]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
