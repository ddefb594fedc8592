"""Kubernetes on Proa, and kubeadm on Debian 13: time until Ready, and the memory of a node.

    PYTHONPATH=src python -m benchmarks.kubernetes > benchmarks/results/kubernetes.txt

Each cluster has three control planes and a worker in systemd-nspawn, with the same programs and
images. The time counts from power-on until all nodes and all pods of Kubernetes are ready. The
memory is the proportional set size of all processes of an idle machine; its anonymous part cannot
be read from a disk again. The processor time includes the lab's services. Then a worker of Proa in
QEMU updates its system, which needs an otherwise idle host.

The memory of a control plane is the mean of all three, and the processor time is that of the whole
host, divided by four. Proa also runs the cluster's agent on each node, and the cluster's etcd on
each control plane. kubeadm leaves both pods of CoreDNS on the first control plane, where they share
their program's memory.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from benchmarks import kubeadm, kubernetes_update

from proa import paths
from proa.lab.machines.cluster import Cluster
from proa.lab.tours import kubernetes, tour
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PLANES, TIMEOUT, VERSION, WORKER
from proa.lab.tours.tour import Tour, expect
from proa.machine.kubernetes import api
from proa.testbed.machines.shell import ShellError
from proa.wire.errors import UserError

_NAMES = (*PLANES, WORKER)
# The four pods of each control plane, kube-proxy on each node, and CoreDNS.
_PODS = 4 * len(PLANES) + len(_NAMES) + 2
_IDLE_SECONDS = 40
# kubectl would take processor time from the machines.
_WAIT_FOR_API = "until curl -fsk https://127.0.0.1:6443/readyz; do sleep 2; done"
_MEMORY = "sudo sh -c 'cat /proc/[0-9]*/smaps_rollup 2>/dev/null; true' | grep ^Pss"

Start = Callable[[Tour, str], float]
"""Starts a cluster, and returns when its first machine was powered on."""


Figures = Mapping[str, float]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="of each cluster (default: 3)")
    parser.add_argument("--no-update", action="store_true", help="skip the update in QEMU")
    options = parser.parse_args()
    try:
        runs = [(measure(start_proa), measure(kubeadm.start)) for _ in range(options.runs)]
        show([ours for ours, _ in runs], [theirs for _, theirs in runs])
        if not options.no_update:
            with tour.stage(paths.cache_dir(), keep=False) as stage:
                show_update(kubernetes_update.measure(stage, say))
    except (UserError, ShellError) as error:
        say(f"kubernetes: {error}")
        return 1
    return 0


def start_proa(stage: Tour, config: str) -> float:
    machines = stage.machines()
    for name in _NAMES:
        machines.add(name, config + stage.kubernetes_lab().write_files())
    started = time.monotonic()
    for name in PLANES:
        machines.start(name)
    # The first three machines become the control planes.
    wait_for(machines, PLANES[0], "3 members", seconds=TIMEOUT)
    machines.start(WORKER)
    return started


def measure(start: Start) -> Figures:
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        stage.report = say
        started = start(stage, kubernetes.prepare(stage, [VERSION]))
        machines = stage.machines()
        for name in PLANES:
            machines.run(name, _WAIT_FOR_API, timeout=TIMEOUT)
        while not _is_ready(machines):
            expect(time.monotonic() - started < TIMEOUT, "the cluster does not become Ready")
            time.sleep(2)
        figures = {"time until Ready, s": time.monotonic() - started}
        time.sleep(_IDLE_SECONDS)
        before = _processor_seconds()
        time.sleep(_IDLE_SECONDS)
        used = (_processor_seconds() - before) / len(_NAMES)
        figures["idle node, % of a processor"] = 100 * used / _IDLE_SECONDS
        for role, names in (("control plane", PLANES), ("worker", [WORKER])):
            memory = [_memory(machines, name) for name in names]
            total, anonymous = map(statistics.mean, zip(*memory, strict=True))
            figures[f"memory of a {role}, MiB"] = total
            figures[f"  anonymous on a {role}"] = anonymous
    say(str(figures))
    return figures


def _is_ready(machines: Cluster) -> bool:
    command = "sudo kubectl --kubeconfig=/etc/kubernetes/admin.conf get nodes,pods -A -o json"
    try:
        items = json.loads(machines.run(PLANES[0], command))["items"]
    except ShellError:
        return False
    return sum(map(api.is_ready, items)) == len(_NAMES) + _PODS


def _processor_seconds() -> float:
    """Return how long the host's processors have been busy."""
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def _memory(machines: Cluster, name: str) -> tuple[float, float]:
    """Return the total and its anonymous part. Of three samples, a timer disturbs at most one."""
    samples = []
    for _ in range(3):
        lines = machines.run(name, _MEMORY).splitlines()
        samples.append((_mib(lines, "Pss:"), _mib(lines, "Pss_Anon:")))
        time.sleep(2)
    return sorted(samples)[1]


def _mib(lines: Sequence[str], field: str) -> float:
    return sum(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024


def show(ours: list[Figures], theirs: list[Figures]) -> None:
    runs = f"median of {len(ours)} runs" if len(ours) > 1 else "one run"
    print(f"Kubernetes {VERSION}, three control planes and a worker; {runs}\n")
    print(f"{'':<34}{'Proa':>8}{'kubeadm':>9}{'ratio':>7}")
    for title in ours[0]:
        proa = statistics.median(figures[title] for figures in ours)
        peer = statistics.median(figures[title] for figures in theirs)
        print(f"{title:<34}{proa:8.0f}{peer:9.0f}{proa / peer:7.2f}", flush=True)


def show_update(outcome: kubernetes_update.Outcome) -> None:
    pods = len(set(outcome.before.values()))
    print(f"\npods restarted by a system update: {len(outcome.restarted)} of {pods}")
    print(f"requests answered: {outcome.answered} of {outcome.answered + outcome.unanswered}")


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
