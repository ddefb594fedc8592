"""What the health report adds to an update check of a machine.

    PYTHONPATH=src python -m benchmarks.checks > benchmarks/results/checks.txt

One machine in systemd-nspawn runs ``proa-update.service`` with and without the report, in turns.
A check without the report still looks at the ports, because verdicts need that.
The processor time is that of the whole machine, so it includes systemd and Docker. It needs root.
"""

from __future__ import annotations

import json
import statistics
import sys
from pathlib import Path

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.server.updates import machines
from proa.testbed.machines.shell import ShellError
from proa.wire.errors import UserError

RUNS = 9
CONTAINERS = 10


def main() -> int:
    try:
        with tour.stage(paths.cache_dir(), keep=False) as stage:
            releases.make_keys(stage.site)
            actions.serve_first(stage)
            actions.boot_first(stage)
            compare(stage)
    except (UserError, ShellError) as error:
        print(f"checks: {error}", file=sys.stderr)
        return 1
    return 0


def compare(stage: Tour) -> None:
    """Print the costs on a machine without containers, and then with some."""
    stage.run("sudo proactl update")
    with stage.site.fleet() as fleet:
        machines.approve_all(fleet)
    print(f"one update check (median of {RUNS})      processor   ratio     request   ratio")
    measure(stage, "no containers")
    image = actions.container_image(stage)
    stage.current()[1].run("sudo docker import - hello", stdin=image)
    for _ in range(CONTAINERS):
        stage.run("sudo docker run -d --restart=always --stop-signal=KILL hello busybox sleep 9999")
    measure(stage, f"{CONTAINERS} containers")


def measure(stage: Tour, workload: str) -> None:
    guest = Path(__file__).with_name("checks_guest.py").read_bytes()
    output = stage.current()[1].run(f"sudo python3 - {RUNS}", stdin=guest, timeout=900)
    medians = {
        mode: [statistics.median(values) for values in zip(*runs, strict=True)]
        for mode, runs in json.loads(output.splitlines()[-1]).items()
    }
    plain_seconds, plain_size = medians["without"]
    for mode, (seconds, size) in medians.items():
        name = "no report" if mode == "without" else f"report {mode}"
        processor = f"{1000 * seconds:8.0f} ms{seconds / plain_seconds:8.2f}"
        print(f"{workload:<16}{name:<20}{processor}{size:10.0f} B{size / plain_size:8.2f}")


if __name__ == "__main__":
    sys.exit(main())
