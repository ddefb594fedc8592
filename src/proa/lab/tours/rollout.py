"""The tour of rollouts: a good release arrives in waves, and a bad one stops and is taken back."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import health
from proa.lab.tours.actions import HEALTH_TIMEOUT, build
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Step, StepFailed, Tour, expect
from proa.testbed import site, up

SIMULATED = 1000
SHOPS = ("web-1", "web-2")
DATABASE = "db-1"
NAMES = (*SHOPS, DATABASE)
GOOD = "1.1.0"
BAD = "1.1.1"
_ALL = SIMULATED + len(NAMES)
_CONFIG = """\
#cloud-config
proa:
  update: {{enrol_token: "{token}", health_timeout: {timeout}}}
coreos:
  update: {{group: alpha, server: "http://10.0.2.2:{port}/v1/update/"}}
"""
_HEALTHY_FOR = ("--healthy-for", "5s")
_SECONDS = 600


def create(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = build(tour, "1.0.0")
    up.publish(tour.site, "1.0.0")
    port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(
        "--check-interval", "5s", port=port, log=log, die_with_parent=True
    )
    tour.server_port = port
    token = tour.site.proa("token", "create", "tour", "--scope", "enrol").strip()
    machines = tour.cluster = cluster.create(tour.site, tour.site.release("1.0.0"))
    for name in NAMES:
        machines.add(name, _CONFIG.format(token=token, timeout=HEALTH_TIMEOUT, port=port))
        machines.start(name)
    tour.report("waiting for the machines")
    for name in NAMES:
        wait_for(machines, name, "committed", "proactl status")
        # Otherwise, the first check is minutes after the boot.
        machines.run(name, "sudo systemctl start proa-update.service")
    health.start_shop(tour, SHOPS)
    return [
        *evidence,
        "$ proa token create tour --scope enrol",
        "the machines enrol with this token, which is in their cloud-config",
        f"{' and '.join(SHOPS)} run the shop, and {DATABASE} does not",
    ]


def simulate(tour: Tour) -> list[str]:
    command = ["lab", "fleet", "--machines", str(SIMULATED), "--install-time", "3s"]
    command += ["--failing", BAD, "--failure-rate", "100%"]
    server = f"http://127.0.0.1:{tour.server_port}"
    tour.helper = tour.site.start(*command, "--server", server, log=tour.site.home / "fleet.log")
    _wait_for_versions(tour, {"1.0.0": _ALL})
    return [f"$ proa {' '.join(command)} &", *shown(tour, "machines", "--limit", "5")]


def ship(tour: Tour) -> list[str]:
    build(tour, GOOD)
    up.publish(tour.site, GOOD, channel=None)
    evidence = shown(tour, "rollout", "start", "alpha", GOOD, *_HEALTHY_FOR)
    _wait_for_rollout(tour, "reach wave 3", lambda rollout: rollout["wave"] >= 3)
    evidence += ["later:", *shown(tour, "rollout")]
    _wait_for_rollout(tour, "end", lambda rollout: rollout["state"] == "done")
    _wait_for_versions(tour, {GOOD: _ALL})
    return [*evidence, "later:", *shown(tour, "rollout"), _check_real_machines(tour)]


def stop(tour: Tour) -> list[str]:
    releases.provide(tour.site, BAD, tour.report, health.recipe_without(health.TIME_ZONES))
    up.publish(tour.site, BAD, channel=None, allow_back=True)
    canaries = ("--canary", SHOPS[0], "--canary", DATABASE)
    started = shown(tour, "rollout", "start", "alpha", BAD, *_HEALTHY_FOR, *canaries)
    stopped = _wait_for_rollout(tour, "stop", lambda rollout: rollout["state"] == "stopped")
    expect(stopped["wave"] == 1, f"the rollout has reached wave {stopped['wave']}")
    _wait_for_versions(tour, {GOOD: _ALL - 1, BAD: 1})
    return [
        f"{BAD} lacks a time zone that the shop needs; it is published with --allow-back",
        started[0],
        f"the shop fails on {SHOPS[0]}, which rolls back; {DATABASE} has no shop and commits {BAD}",
        *shown(tour, "rollout"),
    ]


def explain(tour: Tour) -> list[str]:
    evidence = shown(tour, "why", SHOPS[0])
    expect("container shop" in "".join(evidence), "\n".join(["the shop is not named:", *evidence]))
    return [*evidence, *shown(tour, "why", DATABASE), *shown(tour, "why", "sim-1")]


def take_back(tour: Tour) -> list[str]:
    evidence = shown(tour, "rollout", "back", "alpha")
    _wait_for_versions(tour, {GOOD: _ALL})
    return [*evidence, "later:", *shown(tour, "why", DATABASE), _check_real_machines(tour)]


def shown(tour: Tour, *arguments: str) -> list[str]:
    """Run a ``proa`` command, and return it with its output."""
    lines = tour.site.proa(*arguments).splitlines()
    return [f"$ proa {' '.join(arguments)}", *(f"  {line}".rstrip() for line in lines)]


def _check_real_machines(tour: Tour) -> str:
    for name in NAMES:
        wait_for(tour.machines(), name, GOOD, "proactl status | grep '^Running.*committed'")
    for name in SHOPS:
        health.wait_for_shop(tour, name)
    return f"all {_ALL:,} machines run {GOOD}, and the shop answers on {' and '.join(SHOPS)}"


def _wait_for_rollout(
    tour: Tour, goal: str, is_reached: Callable[[dict[str, Any]], bool]
) -> dict[str, Any]:
    end = time.monotonic() + _SECONDS
    while not is_reached(rollout := json.loads(tour.site.proa("rollout", "--json"))[0]):
        tour.report(f"wave {rollout['wave']} of {len(rollout['waves'])}")
        if rollout["state"] not in ("running", "paused") or time.monotonic() > end:
            raise StepFailed(f"the rollout did not {goal}:\n{tour.site.proa('rollout')}")
        time.sleep(2)
    return dict(rollout)


def _wait_for_versions(tour: Tour, expected: Mapping[str, int]) -> None:
    """Wait until the enrolled machines have committed these versions."""
    end = time.monotonic() + _SECONDS
    while True:
        machines = json.loads(tour.site.proa("machines", "--trust", "signed", "--json"))
        versions = Counter(machine["version"] for machine in machines if not machine["waits_for"])
        if versions == expected:
            return
        tour.report("waiting for the last machines")
        expect(time.monotonic() < end, f"the machines run {dict(versions)} instead of {expected}")
        time.sleep(2)


STEPS: Sequence[Step] = (
    Step("create", "Start three machines, two of them with a web shop", create),
    Step("simulate", f"Add {SIMULATED:,} simulated machines", simulate),
    Step("ship", "A good release arrives everywhere, in waves", ship),
    Step("stop", "A release that breaks the shop stops in the first wave", stop),
    Step("why", "Ask why machines run what they run", explain),
    Step("back", "Take the release back, also where it was committed", take_back),
)
