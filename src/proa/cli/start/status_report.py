"""Show whether anything is wrong with the fleet, for ``proa status --fleet``."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from datetime import UTC, datetime

from proa import paths
from proa.cli.common import options, progress, target
from proa.server.monitoring import status
from proa.server.monitoring.status import FleetStatus
from proa.server.updates import autopilot
from proa.server.updates.autopilot import Autopilot
from proa.wire import words
from proa.wire.text import printable

PROBLEM_EXIT = 4


def show(args: argparse.Namespace) -> int:
    """Print the fleet's problems and autopilots, and return the exit status."""
    with target.connect(args, create=False, reading=True) as server:
        fleet = server.call(status.fleet_status)
        autopilots = server.call(autopilot.list_autopilots)
    if args.json:
        options.show_json(vars(fleet) | {"autopilots": autopilots})
    else:
        facts = [*_machines(fleet), *(line for pilot in autopilots for line in _autopilot(pilot))]
        print(*_problems(fleet), "", options.facts(facts), sep="\n")
    if paths.fleet_file():
        from proa.fleet import directory
        from proa.fleet.first_machine import signing

        if warning := signing.reminder(directory.load(), datetime.now(UTC)):
            progress.warn(warning)
    return PROBLEM_EXIT if fleet.issues else 0


def _problems(fleet: FleetStatus) -> Iterator[str]:
    if not fleet.issues:
        yield fleet.sentence
    for issue in fleet.issues:
        yield options.wrapped(issue.text)
        if issue.command:
            yield f"  next: {printable(issue.command)}"
    for advice in fleet.advice:
        yield options.wrapped(f"Advice: {advice.text}")
        yield f"  run: {printable(advice.command)}"


def _machines(fleet: FleetStatus) -> Iterator[tuple[str, str]]:
    behind = f", {fleet.behind:,} behind their channel" if fleet.behind else ""
    yield "machines", f"{fleet.machines:,}{behind}"
    kernels = fleet.variants if len(fleet.variants) > 1 else {}
    for label, counts in (("versions", fleet.versions), ("kernels", kernels)):
        if counts:
            text = ", ".join(f"{name} on {number:,}" for name, number in counts.items())
            left_out = f" (without {fleet.missing:,} off or missing)" if fleet.missing else ""
            yield label, text + left_out
    for name, reason in fleet.waiting.items():
        yield "waiting", printable(f"{name}: {reason}")


def _autopilot(pilot: Autopilot) -> Iterator[tuple[str, str]]:
    lines = pilot.summary.splitlines()
    if pilot.running_since:
        state = f"running since {words.time(pilot.running_since)}"
        lines = [printable(pilot.doing), *(() if pilot.succeeded else lines)]
    elif pilot.summary == autopilot.NOT_RUN_YET:
        state, lines = "waiting for the result of its first run", []
    else:
        state = f"{'succeeded' if pilot.succeeded else 'failed'} at {words.time(pilot.last_run_at)}"
    yield "autopilot", f"{pilot.channel}: {state}"
    yield from (("", line) for line in lines if line)
    for held in pilot.held:
        yield "held", f"{held.source} stays at {held.version}: {held.reason}"
