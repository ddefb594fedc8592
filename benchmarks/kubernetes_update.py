"""Update a worker of Kubernetes from one release to the next, and watch its pods.

The worker runs in QEMU, with dm-verity and control groups that work. The control plane runs in
systemd-nspawn.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass

from proa.lab import kubernetes, releases
from proa.lab.tours import actions
from proa.lab.tours import kubernetes as steps
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PAGE, PLANES, STATUS, TIMEOUT, WORKER, kubectl
from proa.lab.tours.tour import Tour, expect
from proa.progress import Report
from proa.testbed import up
from proa.testbed.machines import machine

_NEXT = "1.2.0"
# One connection to a pod on the other node stays open, and each line goes through a volume.
_KEEP_CONNECTION = """
while :; do cat /secret/word > /data/word && cat /data/word; sleep 5; done | nc {} 7000
"""


@dataclass(frozen=True)
class Outcome:
    before: Mapping[str, str]
    """The pod of each container, by the ID of its first process."""
    after: Mapping[str, str]
    answered: int
    """How many requests a pod on the other node has sent to the worker's pod with success."""
    unanswered: int

    @property
    def restarted(self) -> list[str]:
        return sorted({pod for _, pod in self.before.items() ^ self.after.items()})


def measure(tour: Tour, report: Report) -> Outcome:
    tour.report = report
    _start(tour)
    machines = tour.machines()
    _, worker = tour.current()
    up.publish(tour.site, _NEXT, deltas=0)  # an emulated node needs minutes for a delta
    report(f"staging {_NEXT} on the worker")
    tour.run("sudo systemctl start proa-update.service", timeout=2 * TIMEOUT)
    _run_pods(tour)
    boot = machine.boot_id(worker)
    before = steps.processes(worker)

    report(f"starting {_NEXT}")
    actions.allow_quiet_updates(worker)
    tour.run("sudo systemctl start --no-block proa-reboot.service")
    # Each login would slow the worker down, so the control plane is asked.
    wait_for(machines, PLANES[0], "rebooting (", "proactl reboot status", TIMEOUT)
    wait_for(machines, PLANES[0], "no machine", "sleep 10; proactl reboot status", 2 * TIMEOUT)
    actions.wait_for_commit(tour, _NEXT, "")
    expect(machine.boot_id(worker) == boot, "the worker has rebooted")
    after = steps.processes(worker)
    lines = kubectl(machines, "logs client").splitlines()

    report("checking the connection, the volumes and a new pod")
    kubectl(machines, """patch secret word -p '{"stringData": {"word": "after\\n"}}'""")
    wait_for(machines, PLANES[0], "after", "sudo kubectl logs --tail=1 listener", TIMEOUT)
    _run_pod(tour, "late", WORKER, "wget -qO- http://server/; sleep inf")
    wait_for(machines, PLANES[0], PAGE, "sudo kubectl logs late", TIMEOUT)
    return Outcome(before, after, lines.count(PAGE), len(lines) - lines.count(PAGE))


def _start(tour: Tour) -> None:
    config = steps.prepare(tour, [steps.VERSION], size=1)
    changed = kubernetes.recipe([steps.VERSION], steps.HARMLESS)
    releases.provide(tour.site, _NEXT, tour.report, changed)
    machines = tour.machines()
    steps.start(tour, config, PLANES[:1])
    wait_for(machines, PLANES[0], "1 member, healthy")
    machines.run(PLANES[0], "sudo systemctl mask --now proa-update.timer")
    tour.report("starting the worker in QEMU")
    steps.start_emulated(tour, config, WORKER)
    wait_for(machines, PLANES[0], "2 of 2 nodes Ready", f"sleep 10; {STATUS}", 2 * TIMEOUT)
    wait_for(machines, PLANES[0], "default", "sudo kubectl get serviceaccount default", TIMEOUT)
    kubectl(machines, "rollout status --timeout=9m -n kube-system daemonset/kube-proxy")


def _run_pods(tour: Tour) -> None:
    machines = tour.machines()
    kubectl(machines, "create secret generic word --from-literal='word=before\n'")
    listener = _run_pod(tour, "listener", PLANES[0], "sleep inf | nc -l -p 7000")
    _run_pod(tour, "talker", WORKER, _KEEP_CONNECTION.format(listener))
    server = _run_pod(tour, "server", WORKER, "exec httpd -f -p 80 -h /www")
    kubectl(machines, "expose pod server --port=80")
    # An emulated node is too slow for more.
    _run_pod(tour, "client", PLANES[0], steps.ASK.format(host=server, limit=60, pause=1))
    wait_for(machines, PLANES[0], "before", "sudo kubectl logs --tail=1 listener")


def _run_pod(tour: Tour, name: str, node: str, script: str) -> str:
    """Start a pod with two volumes that is never restarted. Return its address."""
    volumes = {"secret": {"secret": {"secretName": "word"}}, "data": {"emptyDir": {}}}
    container = {
        "name": name,
        "image": "web",
        "command": ["sh", "-c", script],
        "volumeMounts": [{"name": volume, "mountPath": f"/{volume}"} for volume in volumes],
    }
    specification = {
        "nodeName": node,
        "restartPolicy": "Never",
        "containers": [container],
        # By default, pods are evicted when an emulated node takes five minutes for the update.
        "tolerations": [{"operator": "Exists"}],
        "volumes": [{"name": volume, **source} for volume, source in volumes.items()],
    }
    metadata = {"name": name, "labels": {"app": name}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": specification}
    machines = tour.machines()
    kubectl(machines, "apply -f -", json.dumps(pod))
    kubectl(machines, f"wait --for=condition=Ready --timeout=9m pod/{name}")
    return kubectl(machines, f"get pod {name} -o jsonpath={{.status.podIP}}")
