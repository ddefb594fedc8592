"""Watch a machine update itself, or several machines form a cluster."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Mapping, Sequence

from proa import paths
from proa.cli.common import progress
from proa.lab.tours import (
    actions,
    autopilot,
    cluster,
    containers,
    data,
    deploy,
    fleet,
    health,
    install,
    kubernetes,
    metal,
    production,
    reboots,
    rollout,
    takeover,
    tour,
    updates,
    year,
)
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
The tour creates its own keys, releases and machine, and removes them at the end. The machine runs
in systemd-nspawn on this host's kernel, which needs root. With --qemu it has emulated hardware,
once with UEFI and once with BIOS, which takes about ten times as long without KVM. The tours
`install`, `takeover` and `metal` always have emulated hardware; without KVM, each can take half an
hour. So have `production` and `year`, which need root and can take more than an hour.

examples:
  proa tour
  proa tour production        three commands to a shop that stays patched; then two disasters
  proa tour year              a full disk, a leak, a hang and a dead server: the owner hears of each
  proa tour fleet             a shop answers while machines reboot, its database moves, and one dies
  proa tour cluster           three machines form a cluster, and a new one replaces a lost one
  proa tour reboots           five machines update one after another while their service goes on
  proa tour health            updates stop when they break something, and only then
  proa tour rollout           a release reaches 1,003 machines in waves; a bad one is taken back
  proa tour autopilot         a security fix appears in Debian, and reaches three machines
  proa tour containers        run an application in four ways, then update the system
  proa tour deploy            deploy Compose files with HTTPS, lose a machine, restore its data
  proa tour data              undo a migration, find a damaged backup, and upgrade PostgreSQL
  proa tour kubernetes        four nodes serve without a gap while they reboot and update
  proa tour install           an empty machine boots from the network; Proa is installed
  proa tour takeover          a server with Debian becomes a machine with Proa, over SSH
  proa tour metal             a server with mirrored, encrypted disks loses one, then the other
  proa tour --qemu
  proa tour --json | jq -r 'select(.ok | not) | .error'
  proa tour --keep            keep repository, releases, disks and logs

With --json, each step prints one object on a line: name, title, ok, seconds, evidence (a list of
lines) and error.
"""

EXITS = {
    0: "every step succeeded",
    ErrorKind.FAILED: "a step failed, and the steps after it did not run",
}


TOPICS: Mapping[str, Sequence[tour.Step]] = {
    "cluster": cluster.STEPS,
    "reboots": reboots.STEPS,
    "health": health.STEPS,
    "rollout": rollout.STEPS,
    "autopilot": autopilot.STEPS,
    "containers": containers.STEPS,
    "deploy": deploy.STEPS,
    "data": data.STEPS,
    "fleet": fleet.STEPS,
    "kubernetes": kubernetes.STEPS,
    "install": install.STEPS,
    "takeover": takeover.STEPS,
    "metal": metal.STEPS,
    "production": production.STEPS,
    "year": year.STEPS,
}
EMULATED = ("install", "takeover", "metal")
_WITH_OWN_RELEASES = ("kubernetes", "data", "fleet")


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "topic",
        nargs="?",
        choices=("updates", *TOPICS),
        default="updates",
        help="what to show (default: %(default)s)",
    )
    parser.add_argument("--qemu", action="store_true", help="use emulated hardware")
    parser.add_argument("--json", action="store_true", help="print one JSON object per step")
    parser.add_argument("--keep", action="store_true", help="keep the tour's files")


def run(args: argparse.Namespace) -> int:
    started = time.monotonic()
    steps: Sequence[tour.Step] = (*updates.STEPS, *(updates.BIOS_STEPS if args.qemu else ()))
    if args.topic != "updates":
        if args.qemu:
            raise UserError(
                f"--qemu does not work with `proa tour {args.topic}`", kind=ErrorKind.USAGE
            )
        steps = TOPICS[args.topic]
    if os.geteuid() != 0 and not (args.qemu or args.topic in EMULATED):
        hint = 'run it with sudo, such as: sudo "$(command -v proa)" tour'
        raise UserError("this tour needs root", hint=hint, kind=ErrorKind.USAGE)
    with tour.stage(paths.cache_dir(), keep=args.keep, emulated=args.qemu) as new_tour:
        if not args.qemu and args.topic not in _WITH_OWN_RELEASES:
            new_tour.later_releases = tuple(actions.RELEASES)
        for step in steps:
            with progress.announced(step.title) as current:
                new_tour.report = current.report
                result = tour.perform(new_tour, step)
            _show(result, as_json=args.json)
            if not result.ok:
                print("\nThe end of the machine's console:", file=sys.stderr)
                for line in tour.serial_tail(new_tour):
                    print(f"  {line}", file=sys.stderr)
                break
        home = new_tour.site.home
    took = progress.duration(time.monotonic() - started)
    if args.keep:
        print(f"The files are in {home}.", file=sys.stderr)
    if not result.ok:
        print(f"proa: step {result.name} failed after {took}", file=sys.stderr)
        return 1
    print(f"All {len(steps)} steps succeeded in {took}.", file=sys.stderr)
    return 0


def _show(result: tour.Result, *, as_json: bool) -> None:
    if as_json:
        fields = ("name", "title", "ok", "seconds", "evidence", "error")
        document = {name: getattr(result, name) for name in fields}
        document["seconds"] = round(result.seconds, 1)
        print(json.dumps(document, ensure_ascii=False), flush=True)
        return
    mark = progress.DONE if result.ok else progress.FAILED
    print(f"{mark} {result.title}  ({progress.duration(result.seconds)})")
    for line in (*result.evidence, *result.error.splitlines()):
        print(f"    {line}")
    sys.stdout.flush()
