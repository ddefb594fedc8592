"""How long the first `./proa up` takes with an empty cache, and then `proactl status`."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from proa import paths
from proa.factory import cache

RELEASED = "4f5d4ec"
CHECKOUT = Path(__file__).resolve().parents[1]
UP = "./proa up"
STATUS = "proactl status"

_TIME_STATUS = """
until systemctl is-active --quiet proa-health; do sleep 4; done
TIMEFORMAT=%R
for _ in 1 2 3; do time proactl status > /dev/null || exit; done 2>&1
"""


def measure(say: Callable[[str], None]) -> dict[str, dict[str, float]]:
    """Return the seconds of this checkout and of the released commit."""
    with cache.scratch(paths.cache_dir()) as work:
        sources = work / "sources"
        sources.mkdir()
        files = subprocess.check_output(["git", "-C", CHECKOUT, "archive", RELEASED])
        subprocess.run(["tar", "-x", "-C", sources], input=files, check=True)
        return {
            "proa": first_up(CHECKOUT, work / "proa", say),
            RELEASED: first_up(sources, work / RELEASED, say),
        }


def first_up(sources: Path, work: Path, say: Callable[[str], None]) -> dict[str, float]:
    """Return the seconds of both commands, with a new cache in ``work``."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environment = inherited | {
        "PROA_CACHE": str(work / "cache"),
        "PROA_HOME": str(work / "home"),
        "PIP_NO_CACHE_DIR": "1",
    }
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
