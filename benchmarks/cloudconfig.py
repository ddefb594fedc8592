"""Compare how Proa, Debian's cloud-init and a shell script apply the same cloud-config.

    PYTHONPATH=src python -m benchmarks.cloudconfig
    PYTHONPATH=src python -m benchmarks.cloudconfig --rounds 5 --peers proa,cloud-init --json

All of them run in the same guest. The document is cloudconfig.yaml, the script cloudconfig.sh.
After each boot, cloudconfig_effects.py checks for each key whether it has taken effect, and missing
effects are listed. The figures are medians over all rounds:

    ssh     seconds until sshd may start. This includes the whole script, Proa's local stage, and
            cloud-init's generator, start and stages "local" and "network".
    all     seconds until everything is applied
    CPU     CPU time of all processes, in seconds
    MB      peak memory of the largest process

Each peer boots twice: "first" is a new machine, "second" the same one without any changes.
"cloud-init" is Debian's default without the features that Proa's program does not have either (see
CLOUD_INIT in cloudconfig_guest.py). "cloud-init-lean" has only the modules that the document needs.
For ca_certs, the script and cloud-init spend most of their time in update-ca-certificates, which
Proa does not use; measure the other keys with --without ca_certs.

Without KVM, the guest's clock counts instructions of 1 ns each, so a busy host hardly changes the
results. Needs root. Nothing is installed on the host.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import statistics
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import yaml
from benchmarks import cloudconfig_effects as effects
from benchmarks import cloudconfig_guest as guest
from benchmarks.cloudconfig_guest import Boot

from proa import paths
from proa.factory import cache, privileges
from proa.testbed.machines import accelerator
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator
from proa.wire.errors import UserError

HERE = Path(__file__).parent
PEERS = ("script", "proa", "cloud-init", "cloud-init-lean")
# The faults of the metadata service, and the peers that are measured with it.
SERVICES = ("at-once", "slow=1", "silent")
WAITING = ("proa", "cloud-init")
# A run without any cloud-config program, in which every check must fail.
NOTHING = "nothing"
KINDS = ("first", "second")
# The stages that sshd does not wait for. Unlike cloud-init's network stage, Proa's does not delay
# sshd, and it runs only if something must be downloaded.
_LATE = {"proa": ("network", "final"), "script": ()}
_LATE_OF_CLOUD_INIT = ("config", "final")
# The stage of the main process, whose time includes the other stages.
_MAIN_PROCESS = "all"


@dataclass(frozen=True)
class Row:
    """Medians of a peer for one kind of boot, in seconds and bytes. ``undone`` are missing keys."""

    peer: str
    boot: str
    ssh: float
    all: float
    cpu: float
    memory: int
    stages: Mapping[str, float]
    undone: tuple[str, ...]
    failed: tuple[str, ...]


def main(arguments: Sequence[str] | None = None) -> int:
    args = parse(arguments)
    try:
        privileges.require_root()
        document = yaml.safe_load((HERE / "cloudconfig.yaml").read_bytes())
        document = {key: value for key, value in document.items() if key not in args.without}
        keys = effects.leaf_keys(document)
        versions, boots = measure(args, document)
        rows = summary((boot for boot in boots if "+" not in boot.peer), document)
        waits = waiting(boots)
    except UserError as error:
        say(f"cloudconfig: {error}")
        return 1
    if args.json:
        result: dict[str, object] = {"versions": versions, "keys": keys, "rounds": args.rounds}
        result["rows"] = [dataclasses.asdict(row) for row in rows]
        print(json.dumps({**result, "services": waits}, indent=1))
    else:
        show(rows, versions, len(keys), args.rounds)
        show_waits(waits)
    return 0


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benchmarks.cloudconfig",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="new machines for each peer (default: %(default)s)"
    )
    parser.add_argument(
        "--peers", default=",".join(PEERS), help="separated by commas (default: %(default)s)"
    )
    parser.add_argument(
        "--without",
        action="append",
        choices=guest.OPTIONAL,
        default=[],
        help="remove a key from the document and from the script",
    )
    parser.add_argument(
        "--services",
        default=",".join(SERVICES),
        help="faults of the metadata service (default: %(default)s)",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=3600,
        metavar="S",
        help="time limit for the guest (default: %(default)s s)",
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the guest's results and log")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    args = parser.parse_args(arguments)
    args.peers = [name for name in args.peers.split(",") if name]
    args.services = [name for name in args.services.split(",") if name]
    if unknown := {*args.peers} - {*PEERS}:
        parser.error(f"unknown peer {', '.join(sorted(unknown))}: choose from {', '.join(PEERS)}")
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    return args


def measure(
    args: argparse.Namespace, document: effects.Document
) -> tuple[dict[str, str], list[Boot]]:
    """Build and boot the guest; return the versions of all programs and the boots."""
    caches = paths.cache_dir()
    with cache.scratch(caches) as work:
        system = guest.make(work, caches, HERE, say)
        fastest = accelerator.choose(Emulator(system.tools.path), system.kernel, caches)
        if fastest is Accelerator.TCG:
            # Then a busy host changes how long the run takes, but not its results.
            fastest = Accelerator.ICOUNT
        clock = "real time" if fastest is Accelerator.KVM else "1 ns per instruction"
        # In turn, so that changes in the host's load affect all peers.
        runs = [(NOTHING, 0), *((p, n) for n in range(args.rounds) for p in args.peers)]
        # Once each, because these times depend on the service and hardly vary.
        runs += [(f"{p}+{s}", 0) for p in WAITING for s in args.services if p in args.peers]
        say(f"booting the guest for {len(runs)} runs ({fastest})")
        try:
            kernel, boots = guest.run(system, work, document, runs, fastest, args.timeout)
        finally:
            if args.keep and (work / "results").exists():
                args.keep.mkdir(parents=True, exist_ok=True)
                for name in ("results", "serial.log"):
                    (args.keep / name).write_bytes((work / name).read_bytes())
        return {**system.versions, "kernel": kernel, "clock": f"{fastest}, {clock}"}, boots


def summary(boots: Iterable[Boot], document: effects.Document) -> list[Row]:
    """Return the medians by peer and kind of boot.

    Raises :class:`UserError` if a check passes on a machine without any cloud-config program.
    """
    groups: dict[tuple[str, str], list[Boot]] = {}
    for boot in boots:
        groups.setdefault((boot.peer, boot.kind), []).append(boot)
    for boot in groups.pop((NOTHING, "first"), []):
        undone = effects.missing(document, boot.state)
        if vacuous := sorted({*effects.leaf_keys(document)} - {*undone}):
            raise UserError(f"the checks of {', '.join(vacuous)} pass on an unconfigured machine")
    groups.pop((NOTHING, "second"), None)
    return [row(samples, document) for samples in groups.values()]


def row(boots: Sequence[Boot], document: effects.Document) -> Row:
    """Return the medians of one peer for one kind of boot."""
    undone = {key for boot in boots for key in effects.missing(document, boot.state)}
    failed = {f"{s.name} ({s.status})" for boot in boots for s in boot.stages if s.status}
    by_stage: dict[str, list[float]] = {}
    for boot in boots:
        for stage in boot.stages:
            by_stage.setdefault(stage.name, []).append(stage.elapsed)
    return Row(
        peer=boots[0].peer,
        boot=boots[0].kind,
        ssh=round(statistics.median(until_ssh(boot) for boot in boots), 2),
        all=round(statistics.median(until_all(boot) for boot in boots), 2),
        cpu=round(statistics.median(sum(s.cpu for s in boot.stages) for boot in boots), 2),
        memory=round(statistics.median(max(s.memory for s in b.stages) for b in boots)),
        stages={name: round(statistics.median(times), 2) for name, times in by_stage.items()},
        undone=tuple(key for key in effects.leaf_keys(document) if key in undone),
        failed=tuple(sorted(failed)),
    )


def steps(boot: Boot) -> dict[str, float]:
    """Return the time of each stage in seconds, without the main process."""
    return {stage.name: stage.elapsed for stage in boot.stages if stage.name != _MAIN_PROCESS}


def until_ssh(boot: Boot) -> float:
    late = _LATE.get(boot.peer, _LATE_OF_CLOUD_INIT)
    return sum(seconds for name, seconds in steps(boot).items() if name not in late)


def until_all(boot: Boot) -> float:
    return sum(steps(boot).values())


def waiting(boots: Iterable[Boot]) -> dict[str, dict[str, float]]:
    """Return the seconds until everything is applied, by fault of the service and by peer."""
    result: dict[str, dict[str, float]] = {}
    for boot in boots:
        peer, _, service = boot.peer.partition("+")
        if service:
            result.setdefault(service, {})[peer] = round(until_all(boot), 2)
    return result


def show_waits(waits: Mapping[str, Mapping[str, float]]) -> None:
    """Print how long boots take with each fault of the metadata service."""
    for service, times in waits.items():
        cells = []
        for peer, seconds in times.items():
            base = waits.get(SERVICES[0], {}).get(peer)
            more = "" if base is None or service == SERVICES[0] else f" (+{seconds - base:.2f})"
            cells.append(f"{peer} {seconds:.2f} s{more}")
        print(f"metadata service, {service}: {', '.join(cells)}")


def show(rows: Sequence[Row], versions: Mapping[str, str], keys: int, rounds: int) -> None:
    """Print the table, the ratios, and missing effects."""
    print(f"{keys} keys, median of {rounds} rounds")
    print(", ".join(f"{name} {version}" for name, version in versions.items()))
    print(f"\n{'peer':17}{'boot':8}{'ssh s':>8}{'all s':>8}{'CPU s':>8}{'MB':>7}  keys applied")
    for r in rows:
        figures = f"{r.ssh:8.2f}{r.all:8.2f}{r.cpu:8.2f}{r.memory / 1e6:7.1f}"
        print(f"{r.peer:17}{r.boot:8}{figures}  {keys - len(r.undone)} of {keys}")
    print()
    for text in ratios(rows):
        print(text)
    for r in rows:
        if len(r.stages) > 1:
            parts = ", ".join(
                f"{name} {t:.2f}" for name, t in r.stages.items() if name != _MAIN_PROCESS
            )
            print(f"{r.peer}, {r.boot} boot: {parts}")
        if r.undone:
            print(f"{r.peer}, {r.boot} boot, NOT APPLIED: {', '.join(r.undone)}")
        if r.failed:
            print(f"{r.peer}, {r.boot} boot, failed: {', '.join(r.failed)}")


def ratios(rows: Sequence[Row]) -> list[str]:
    """Return a line for each other peer: Proa's figures divided by its own."""
    lines = []
    by_name = {(row.peer, row.boot): row for row in rows}
    for (peer, kind), other in by_name.items():
        ours = by_name.get(("proa", kind))
        if ours is None or peer == "proa":
            continue
        figures = ("ssh", "all", "cpu", "memory")
        parts = [
            f"{name} {getattr(ours, name) / getattr(other, name):.2f}"
            for name in figures
            if getattr(other, name)
        ]
        lines.append(f"proa / {peer}, {kind} boot: {', '.join(parts)}")
    return lines


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    raise SystemExit(main())
