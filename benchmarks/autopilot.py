"""How long each step of the autopilot takes, from a new package to the first wave of a rollout.

The package is OpenSSL, which the build tools contain too, so they are installed again. The test
machine runs one container, with a ``health_timeout`` of 100 seconds. The update server and a fleet
of three machines run on the same host. The time until the next run begins does not count.
"""

from __future__ import annotations

import json
import time

from proa import paths
from proa.lab.tours import autopilot, tour
from proa.progress import Report

STEPS = ("notice", "build", "try", "publish")
TOTAL = "to the first wave"
# Each has a new OpenSSL, which is also in the build tools, so nothing is cached.
MACHINES = {"nspawn": "auto", "qemu": "qemu"}


def measure(say: Report) -> dict[str, dict[str, float]]:
    """Return the seconds of each step, for each kind of test machine."""
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        stage.report = say
        autopilot.create(stage)
        autopilot.set_up(stage)
        return {name: _release(stage, machine, say) for name, machine in MACHINES.items()}


def _release(stage: tour.Tour, machine: str, say: Report) -> dict[str, float]:
    builder = autopilot.builder_of(stage)
    figures = {}
    settings = builder.site.home / f"{machine}.toml"
    text = builder.settings.read_text()
    settings.write_text(text.replace("[test]", f'[test]\nmachine = "{machine}"'))
    # The last rollout must have ended, so that the fleet runs one version.
    builder.site.proa("autopilot", "run", "--wait", "--config", settings, report=say)
    builder.mirror.upload("openssl", fixes=[autopilot.FIX])
    for step in STEPS:
        started = time.monotonic()
        output = builder.site.proa("autopilot", step, "--config", settings, "--json", report=say)
        figures[step] = time.monotonic() - started
    tour.expect(json.loads(output)["releases"][0]["state"] == "shipping", output)
    return figures | {TOTAL: sum(figures.values())}
