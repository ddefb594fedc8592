"""Proa's client for etcd, etcdctl, and the Python library etcd3gw, with a real cluster.

    PYTHONPATH=src python -m benchmarks.cluster > benchmarks/results/cluster.txt

Each client sends one request after another to three members on this computer. Then the member that
it uses fails while it stores values, and the longest time without a stored value counts:

    killed      its process is killed
    silent      its process stops, and its connections stay open
    cut off     it loses the other members, but still accepts requests

Clients and members run in a tree of Debian 13 with its own network.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.cluster_guest import CLIENTS, FIGURES, MACHINES

from proa import paths
from proa.factory import build, cache
from proa.factory.debian.sdk import Sdk
from proa.factory.debian.tree import unpack
from proa.wire.errors import UserError

PACKAGES = ("etcd-client", "etcd-server", "iproute2", "nftables", "python3", "python3-etcd3gw")
HERE = Path(__file__).resolve().parent

Results = Mapping[str, Mapping[str, float | None]]


def main() -> int:
    try:
        with cache.scratch(paths.cache_dir()) as work:
            results: Results = run(work, "cluster_guest.py")
    except UserError as error:
        say(f"cluster: {error}")
        return 1
    show(results)
    return 0


def run(work: Path, program: str) -> Any:
    """Run a program in a tree with etcd and its clients, and return its JSON output."""
    _, _, packages = build.prepare(PACKAGES, paths.cache_dir(), say)
    root = work / "root"
    root.mkdir()
    unpack(packages, root)
    say("measuring for some minutes")
    output = Sdk(root, "clients").run(
        ["unshare", "--net", "python3", f"/benchmarks/{program}"],
        work=work,
        binds={"/src": HERE.parent / "src", "/benchmarks": HERE},
    )
    return json.loads(output)


def show(results: Results) -> None:
    """Print the figures, and the ratios of Proa's to those of the others."""
    print(f"{'':<22}" + "".join(f"{client:>10}" for client in CLIENTS))
    for name, unit in FIGURES.items():
        shown = [_text(results[client][name]) for client in CLIENTS]
        print(f"{f'{name}, {unit}':<22}" + "".join(f"{text:>10}" for text in shown))
    print()
    ours = results["proa"]
    for client in CLIENTS[1:]:
        theirs = results[client]
        ratios = (
            f"{name} {mine / other:.2f}"
            for name in FIGURES
            if (mine := ours[name]) and (other := theirs[name])
        )
        print(f"proa / {client}: {', '.join(ratios)}")
    reach = results["reach"]
    print(f"\na change reaches {MACHINES} machines: median {reach['median']:.0f} ms, ", end="")
    print(f"p99 {reach['p99']:.0f} ms")


def _text(figure: float | None) -> str:
    return "never" if figure is None else f"{figure:.{0 if figure >= 100 else 1}f}"


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
