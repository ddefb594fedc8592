"""The tour of Kubernetes: a service keeps answering while nodes reboot, roll back and update."""

from __future__ import annotations

import dataclasses
import json
import time
from collections.abc import Sequence

from proa.lab import kubernetes, releases
from proa.lab.kubernetes import PAGE
from proa.lab.machines import cluster, soft_reboot
from proa.lab.machines.cluster import Cluster
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Step, Tour, expect
from proa.machine.kubernetes.model import ENDPOINT
from proa.progress import ignore
from proa.testbed import site, up
from proa.testbed.machines import accelerator, machine, nspawn, shell
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import Shell

VERSION = "1.34"
PLANES = ("node-1", "node-2", "node-3")
WORKER = "node-4"
STATUS = "sudo proactl kubernetes status"
TIMEOUT = 900
"""Seconds for a change of the cluster. Four nodes share the processors of one host."""

_BOOT = "cat /proc/sys/kernel/random/boot_id"
_RELEASE = ". /usr/lib/os-release; echo $VERSION_ID"
_UPDATE = "sudo systemctl start --no-block proa-update.service"
_IS_IDLE = "proactl reboot status --json | jq '.machines == []'"
_PROCESSES = """
for task in /run/kubernetes-containerd/io.containerd.runtime.v2.task/k8s.io/*; do
    pid=$(cat $task/init.pid) && [ -e /proc/$pid ] || continue
    echo $pid $(jq -r '.annotations["io.kubernetes.cri.sandbox-name"]' $task/config.json)
done
"""
_SETTINGS = """\
  update: {health_timeout: 150, reboot_delay: 1}
  firewall: [30080]
coreos:
  update: {group: alpha, server: "URL/v1/update/"}
"""
_WEB = """\
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 4
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: web}}
      containers:
        - name: web
          image: web
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 5, timeoutSeconds: 5}
          # Until all nodes have stopped sending it requests.
          lifecycle: {preStop: {sleep: {seconds: 10}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: web}
spec: {minAvailable: 3, selector: {matchLabels: {app: web}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: shell}
spec:
  selector: {matchLabels: {app: shell}}
  template:
    metadata: {labels: {app: shell}}
    spec: {containers: [{name: shell, image: web}]}
"""
ASK = "while :; do wget -qO- -T {limit} http://{host}/ || echo FAILED $(date) & sleep {pause}; done"
_ASK_WEB = ["sh", "-c", ASK.format(host="web", limit=10, pause=0.1)]
# CoreDNS passes a name from outside of Kubernetes on to its node. Only the lookup counts.
_RESOLVED = "resolved"
_CONNECT = f"wget -T 1 --spider http://{ENDPOINT}.:9/ 2>&1"
_LOOK_UP = f"{_CONNECT} | grep -q '^Connecting to' && echo {_RESOLVED} || echo NO ADDRESS $(date)"
_ASK_NAMES = ["sh", "-c", f"while :; do {_LOOK_UP}; sleep 0.5; done"]
_CLIENT = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "client"},
    "spec": {
        "nodeName": WORKER,
        "containers": [
            {"name": "client", "image": "web", "command": _ASK_WEB},
            {"name": "names", "image": "web", "command": _ASK_NAMES},
        ],
    },
}
BROKEN = {
    "/etc/systemd/system/kubelet.service.d/zz.conf": "[Service]\nExecStart=\nExecStart=false\n"
}
"""The files of a release whose kubelet does not start."""
HARMLESS = {"/usr/share/motd": "This is the next release.\n"}
"""Those of a release that works."""


def kubectl(machines: Cluster, arguments: str, stdin: str = "", *, on: str = PLANES[0]) -> str:
    return machines.shells[on].run(f"sudo kubectl {arguments}", stdin=stdin.encode(), timeout=600)


def in_pod(machines: Cluster, node: str, command: str) -> str:
    """Run a shell command in a pod on a node, and return what it prints even if it fails."""
    pod = kubectl(machines, f"get pod -o name -l app=shell --field-selector spec.nodeName={node}")
    return kubectl(machines, f"exec -i {pod} -- sh", f"{command}; true")


def processes(remote: Shell) -> dict[str, str]:
    """Return the pod of each container on a node, by the ID of its first process."""
    lines = remote.run("sudo sh", stdin=_PROCESSES.encode(), timeout=300).splitlines()
    return dict(line.split() for line in lines)


def _shown(command: str, output: str) -> list[str]:
    return [command, *(f"  {line}" for line in output.splitlines())]


def prepare(tour: Tour, minors: Sequence[str], size: int = 3) -> str:
    """Publish 1.0.0, and create a cluster without machines. Return their cloud-config."""
    releases.make_keys(tour.site)
    lab = tour.services.enter_context(kubernetes.running(tour.site, minors, tour.report))
    tour.kubernetes = lab
    tour.site = lab.site
    releases.provide(tour.site, "1.0.0", tour.report, kubernetes.recipe(minors))
    up.publish(tour.site, "1.0.0")
    tour.server_port = site.server_port()
    log = tour.site.home / "server.log"
    tour.server = tour.site.serve(port=tour.server_port, log=log, die_with_parent=True)
    url = f"http://10.0.2.2:{tour.server_port}"
    options = ("--url", url, "--size", str(size), "--kubernetes", minors[0])
    config = tour.site.proa("cluster", "new", *options)
    tour.cluster = cluster.create(tour.site, tour.site.release("1.0.0"))
    return config + _SETTINGS.replace("URL", url)


def start(tour: Tour, config: str, names: Sequence[str]) -> None:
    """Start machines in systemd-nspawn with a cloud-config from :func:`prepare`."""
    for name in names:
        tour.machines().add(name, config + tour.kubernetes_lab().write_files())
    for name in names:
        tour.machines().start(name)


def start_emulated(tour: Tour, config: str, name: str) -> None:
    """Start one more machine in QEMU. It becomes the tour's current machine."""
    machines = tour.machines()
    address = machines.network.new_address()
    kernel = machines.release / "vmlinuz"
    record = dataclasses.replace(
        nspawn.new_record(name),
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(machines.emulator, kernel, tour.site.cache),
        memory_mib=2048,
    )
    guest = machine.create(
        tour.site.machines / name,
        record,
        machines.emulator,
        disk=machines.release / "disk.raw",
        ssh_keys=[shell.make_key(tour.site.ssh_key)],
        user_data=config + tour.kubernetes_lab().write_files(emulated_at=address),
    )
    guest.tap = machines.network.add_tap(address)
    machines.network.forward(record.ssh_port, address, machine.SSH)
    tour.machine = guest
    tour.shell = guest.shell(tour.site.ssh_key)
    guest.start(machines.emulator, die_with_parent=True)
    up.wait_for_boot(guest, tour.shell, ignore)


def create(tour: Tour) -> list[str]:
    config = prepare(tour, [VERSION])
    # Now, because a build takes much longer beside four nodes.
    releases.provide(tour.site, "1.1.0", tour.report, kubernetes.recipe([VERSION], BROKEN))
    releases.provide(tour.site, "1.2.0", tour.report, kubernetes.recipe([VERSION], HARMLESS))
    machines = tour.machines()
    started = time.monotonic()
    start(tour, config, PLANES)
    tour.report("waiting for the cluster")
    wait_for(machines, PLANES[0], "3 members, healthy", seconds=TIMEOUT)
    start(tour, config, [WORKER])
    tour.report("waiting for Kubernetes")
    status = wait_for(machines, PLANES[0], "4 of 4 nodes Ready, 3 of 3 control", STATUS, TIMEOUT)
    return [
        f"$ proa cluster new --kubernetes {VERSION}",
        f"{time.monotonic() - started:.0f} s after the first machine began to boot:",
        *_shown(f"{PLANES[0]}$ {STATUS}", status),
    ]


def deploy(machines: Cluster) -> None:
    """Run the service ``web``, and a pod for commands on each node."""
    wait_for(machines, PLANES[0], "default", "sudo kubectl get serviceaccount default", TIMEOUT)
    kubectl(machines, "apply -f -", _WEB)
    own = (f"-n kube-system {name}" for name in ("daemonset/kube-proxy", "deployment/coredns"))
    for name in ("deployment/web", "daemonset/shell", *own):
        kubectl(machines, f"rollout status --timeout=9m {name}")


def serve(tour: Tour) -> list[str]:
    machines = tour.machines()
    tour.report("waiting for the pods")
    deploy(machines)
    evidence = []
    for name in (*PLANES, WORKER):
        page = in_pod(machines, name, "for _ in $(seq 12); do wget -qO- -T 5 http://web/; done")
        expect(page.splitlines() == [PAGE] * 12, f"a pod on {name} gets no answer:\n{page}")
        evidence.append(f"a pod on {name}$ wget -qO- http://web/ → {PAGE}")
    kubectl(machines, "apply -f -", json.dumps(_CLIENT))
    kubectl(machines, "wait --for=condition=Ready --timeout=9m pod/client")
    return [*evidence, f"from now on, a pod on {WORKER} asks ten times a second"]


def _answers(machines: Cluster) -> str:
    """Fail the step if a request of the client has failed. Return how many it has made."""
    lines = kubectl(machines, "logs client --all-containers").splitlines()
    others = [line for line in lines if line not in (PAGE, _RESOLVED)]
    expect(not others, "\n".join([f"not all {len(lines)} requests were answered:", *others[:20]]))
    requests = lines.count(PAGE)
    lookups = lines.count(_RESOLVED)
    return f"the client: all {requests} requests and {lookups} lookups of another name answered"


def wait_until_idle(machines: Cluster) -> str:
    """Wait until no machine reboots, and return the status of Kubernetes."""
    wait_for(machines, PLANES[0], "true", _IS_IDLE, TIMEOUT)
    status = machines.run(PLANES[0], STATUS)
    expect("drained" not in status and "cordoned" not in status, status)
    return status


def reboot(tour: Tour) -> list[str]:
    machines = tour.machines()
    name = PLANES[1]
    pods = f"get pods -o name -l app=web --field-selector spec.nodeName={name}"
    before = kubectl(machines, pods).split()
    boot = machines.run(name, _BOOT)
    machines.run(name, "sudo proactl reboot")
    tour.report(f"waiting until {name} is drained")
    drained = wait_for(machines, PLANES[0], "drained for a reboot", STATUS, TIMEOUT)
    tour.report(f"waiting until {name} is back")
    wait_until_idle(machines)
    expect(machines.run(name, _BOOT) != boot, f"{name} has not rebooted")
    left = set(before) & set(kubectl(machines, pods).split())
    expect(bool(before) and not left, f"the pods {before} have not left {name}")
    return [
        f"{name}$ sudo proactl reboot",
        *_shown(f"{PLANES[0]}$ {STATUS}", drained),
        f"{name} is Ready again, and takes pods",
        _answers(machines),
    ]


def reject(tour: Tour) -> list[str]:
    machines = tour.machines()
    up.publish(tour.site, "1.1.0")
    first = PLANES[2]
    machines.run(first, _UPDATE)
    tour.report(f"waiting until {first} has its turn")
    wait_for(machines, PLANES[0], "rebooting (", "proactl reboot status", TIMEOUT)
    for name in machines.machines:
        if name != first:
            machines.run(name, _UPDATE)
    tour.report(f"waiting until {first} has rolled back")
    blocked = wait_for(machines, PLANES[0], "1.1.0 has failed", "proactl reboot status", TIMEOUT)
    expect("kubelet" in blocked, f"the verdict does not name kubelet:\n{blocked}")
    status = wait_until_idle(machines)
    for name in machines.machines:
        version = machines.run(name, _RELEASE)
        expect(version == "1.0.0", f"{name} runs {version}")
    return [
        "1.1.0 has a kubelet that does not start",
        *_shown("$ proactl reboot status", blocked),
        *_shown(f"$ {STATUS}", status),
        _answers(machines),
    ]


def update(tour: Tour) -> list[str]:
    machines = tour.machines()
    kubectl(machines, "rollout status --timeout=9m deployment/web")
    before = {name: processes(remote) for name, remote in machines.shells.items()}
    up.publish(tour.site, "1.2.0", deltas=0)
    for remote in machines.shells.values():
        soft_reboot.allow(remote)
        remote.run(_UPDATE)
    for name in machines.machines:
        tour.report(f"waiting until {name} runs 1.2.0")
        wait_for(machines, name, "1.2.0", _RELEASE, TIMEOUT)
    wait_for(machines, PLANES[0], "true", _IS_IDLE, TIMEOUT)
    evidence = ["1.2.0 has the same kernel"]
    for name, remote in machines.shells.items():
        status = json.loads(remote.run("proactl status --json"))
        running = f"{status['version']}, {status['condition']}"
        expect(running == "1.2.0, committed", f"{name} runs {running}")
        after = processes(remote)
        restarted = {pod for pid, pod in before[name].items() if after.get(pid) != pod}
        expect(not restarted, f"these pods on {name} have restarted: {', '.join(restarted)}")
        pods = len(set(before[name].values()))
        evidence.append(f"{name}: {running}; its {pods} pods have the same processes")
    return [*evidence, *_shown(f"$ {STATUS}", wait_until_idle(machines)), _answers(machines)]


STEPS: Sequence[Step] = (
    Step("create", "Start three control planes and a worker with one cloud-config", create),
    Step("serve", "Reach a service by its name from each node", serve),
    Step("reboot", "Drain a node and reboot it", reboot),
    Step("reject", "Stop at a release that breaks kubelet after the first machine", reject),
    Step("update", "Update all nodes while their pods keep running", update),
)
