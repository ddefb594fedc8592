"""How long the first `./proa up` and `./proa test` take with an empty cache.

`./proa up` counts until the machine accepts SSH. When the machine is healthy, the user core runs
`proactl status` three times, and the median counts.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from proa.progress import Report

RELEASED = "4f5d4ec"
CHECKOUT = Path(__file__).resolve().parents[1]
UP = "./proa up"
STATUS = "proactl status"
TEST = "./proa test"

Figures = dict[str, float]

_TIME_STATUS = """
until systemctl is-active --quiet proa-health; do sleep 4; done
TIMEFORMAT=%R
for _ in 1 2 3; do time proactl status > /dev/null || exit; done 2>&1
"""


def measure(run: Callable[[Path, Path, Report], Figures], say: Report) -> dict[str, Figures]:
    """Return the seconds that ``run`` measures for this checkout and for the released commit."""
    # The tests also run programs as other users, who must be able to reach this directory.
    with tempfile.TemporaryDirectory(prefix="proa-", dir="/var/tmp") as directory:
        work = Path(directory)
        work.chmod(0o755)
        sources = work / "sources"
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", CHECKOUT, sources], check=True)
        subprocess.run(["git", "-C", sources, "checkout", "--quiet", RELEASED], check=True)
        return {
            "proa": run(CHECKOUT, work / "proa", say),
            RELEASED: run(sources, work / RELEASED, say),
        }


def _environment(work: Path) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return inherited | {
        "PROA_CACHE": str(work / "cache"),
        "PROA_HOME": str(work / "home"),
        "PIP_NO_CACHE_DIR": "1",
    }


def wait_for(tests: subprocess.Popen[bytes]) -> int:
    """Return the exit status of `proa test`. After Ctrl-C, let it stop its machines first."""
    try:
        return tests.wait()
    except KeyboardInterrupt:
        tests.wait()  # subprocess.run would kill it, and leave pytest running
        raise


def first_test(sources: Path, work: Path, say: Report) -> Figures:
    """Return the seconds of the default tests, with a new cache in ``work``."""
    os.sync()
    started = time.monotonic()
    command = [sys.executable, sources / "proa", "test"]
    if wait_for(subprocess.Popen(command, env=_environment(work), stdout=sys.stderr)):
        print(f"Tests of {work.name} have failed, which can change their time.")
    seconds = time.monotonic() - started
    say(f"{work.name}: {seconds:.0f} s")
    return {TEST: seconds}


def first_up(sources: Path, work: Path, say: Report) -> Figures:
    """Return the seconds of `up` and then `proactl status`, with a new cache in ``work``."""
    environment = _environment(work)
    proa = [sys.executable, str(sources / "proa")]
    os.sync()
    started = time.monotonic()
    try:
        with subprocess.Popen(
            [*proa, "up"],
            env=environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as up:
            for line in up.stderr or ():
                say(f"{time.monotonic() - started:6.1f} {line.rstrip()}")
        if up.returncode:
            sys.exit(f"`proa up` has failed in {sources}")
        seconds = time.monotonic() - started
        times = subprocess.check_output([*proa, "ssh", _TIME_STATUS], env=environment, text=True)
        return {UP: seconds, STATUS: statistics.median(map(float, times.split()))}
    finally:
        subprocess.run([*proa, "down"], env=environment, capture_output=True, check=False)
