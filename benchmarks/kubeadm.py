"""Set up Kubernetes with kubeadm on the packages of Debian 13's cloud image, in systemd-nspawn.

This favours Debian: the programs are installed before the clock starts, the first control plane
is the API's endpoint instead of a load balancer, and static routes replace a network add-on.
"""

from __future__ import annotations

import json
import shutil
import sys
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor

from proa.factory import build, system
from proa.factory.debian import tree
from proa.lab import kubernetes
from proa.lab.machines import debian
from proa.lab.machines.cluster import Cluster
from proa.lab.machines.rented import PLUG_IN
from proa.lab.services.kubernetes import RELEASES, containerd, programs
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.kubernetes import PLANES, TIMEOUT, VERSION, WORKER
from proa.lab.tours.tour import Tour
from proa.testbed import process
from proa.testbed.machines import machine, node, nspawn, shell

_PACKAGES = (*debian.PACKAGES.split(), "containernetworking-plugins", "jq", "runc")
_CONTAINERD = "unix:///run/kubernetes-containerd/containerd.sock"
_TOKEN = "abcdef.0123456789abcdef"  # noqa: S105
_CERTIFICATE_KEY = "0" * 64
_KUBEADM = "kubeadm.k8s.io/v1beta4"
# As in kubeadm's packages.
_KUBELET = """\
[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \\
  --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml \\
  $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=10
"""
_CONTAINERD_UNIT = """\
[Service]
Type=notify
Environment=PATH=/usr/local/bin:/usr/sbin:/usr/bin
ExecStart=/usr/local/bin/containerd
Delegate=yes
KillMode=process
"""
# $0 is the directory, $1 the name, $2 the control group, $3 Proa's /usr, and the rest connects the
# network.
_BOOT = r"""
cd "$0"; name=$1 cgroup=/sys/fs/cgroup/proa-lab/$2 usr=$3; shift 3
touch net; unshare --net="$PWD/net" true; "$@"
mkdir -p usr /run/systemd; mount -t erofs -o ro "$usr" usr; mount -t tmpfs tmpfs /run/systemd
mount -t cgroup2 cgroup2 /sys/fs/cgroup; mkdir -p "$cgroup"; echo $$ > "$cgroup/cgroup.procs"
lib=$PWD/usr/lib/$(uname -m)-linux-gnu
SYSTEMD_NSPAWN_API_VFS_WRITABLE=network exec "$lib"/ld-linux-*.so.? \
  --library-path "$lib:$lib/systemd" usr/bin/systemd-nspawn -q -D root -M "$name" --register=no \
  --keep-unit --network-namespace-path="$PWD/net" --timezone=off --resolv-conf=off \
  --console=read-only --link-journal=no --system-call-filter='add_key keyctl bpf' \
  --capability=CAP_NET_ADMIN,CAP_IPC_LOCK,CAP_BPF --drop-capability=CAP_AUDIT_CONTROL -b < /dev/null
"""


class _Debian(nspawn.Machine):
    def boot(self, machines: Cluster) -> None:
        unshare = ("unshare", "--pid", "--mount-proc", "--propagation=private", "--kill-child")
        name = self.record.name
        usr = machines.release / "usr.erofs"  # for its systemd-nspawn
        script = ("sh", "-ec", _BOOT, str(self.directory), name, node.cgroup(self.directory), usr)
        plug_in = (sys.executable, "-c", PLUG_IN, machines.emulator.sdk, name)
        command = [*machines.network.enter(), *unshare, *map(str, (*script, *plug_in))]
        log = self.directory / "serial.log"
        self.remember(
            qemu=process.start(command, directory=self.directory, log=log, die_with_parent=True)
        )


def start(tour: Tour, _cloud_config: str) -> float:
    """Start the machines and run kubeadm on them. Return when they were powered on."""
    machines = tour.machines()
    addresses = {name: machines.network.new_address() for name in (*PLANES, WORKER)}
    guests = [_create(tour, name, addresses) for name in addresses]
    started = time.monotonic()
    for guest in guests:
        guest.boot(machines)

    def run(name: str, action: str) -> None:
        wait_for(machines, name, "active", "systemctl is-active containerd | grep -x active")
        command = f"sudo kubeadm {action} --config=/etc/kubeadm.yaml"
        machines.run(name, f"{command} 2>&1", timeout=TIMEOUT)

    run(PLANES[0], "init --upload-certs")
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: run(name, "join"), (*PLANES[1:], WORKER)))
    return started


def _create(tour: Tour, name: str, addresses: dict[str, str]) -> _Debian:
    machines = tour.machines()
    cache = tour.site.cache
    directory = tour.site.machines / name
    root = directory / "root"
    root.mkdir(parents=True)
    tree.unpack(build.prepare(_PACKAGES, cache, tour.report)[2], root)
    for program in ("kubeadm", "kubectl", "kubelet"):
        shutil.copy(programs(cache, VERSION, tour.report) / program, root / "usr/bin")
    with tarfile.open(containerd(cache, tour.report)) as archive:
        archive.extractall(root / "usr/local")  # noqa: S202
    for path, text in _files(tour, name, addresses).items():
        file = root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755 if text.startswith("#!") else 0o644)
    guest = _Debian(directory, nspawn.new_record(name))
    machines.network.forward(guest.record.ssh_port, addresses[name], machine.SSH)
    machines.machines[name] = guest
    machines.shells[name] = guest.shell(tour.site.ssh_key)
    return guest


def _files(tour: Tour, name: str, addresses: dict[str, str]) -> dict[str, str]:
    subnets = {other: f"10.244.{number}.0/24" for number, other in enumerate(addresses)}
    routes = [
        {"to": subnets[other], "via": addresses[other]} for other in addresses if other != name
    ]
    card = {
        "addresses": [f"{addresses[name]}/24"],
        "routes": [{"to": "0.0.0.0/0", "via": "10.0.2.2"}, *routes],
        "nameservers": {"addresses": ["10.0.2.254"]},  # nobody has it, but CoreDNS needs one
    }
    ipam = {"type": "host-local", "subnet": subnets[name]}
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipMasq": True, "ipam": ipam}
    key = shell.make_key(tour.site.ssh_key)
    user = {"name": "core", "sudo": "ALL=(ALL) NOPASSWD:ALL", "ssh_authorized_keys": [key]}
    commands = ["sysctl net.ipv4.ip_forward=1", "systemctl start containerd"]
    seed = "/var/lib/cloud/seed/nocloud"
    settings = system.directory() / "kubernetes/usr/share/proa/kubernetes/containerd.toml"
    return {
        **tour.kubernetes_lab().registry_files(),
        **kubernetes.FILES_FOR_NSPAWN,
        "/etc/machine-id": "",
        "/etc/cloud/cloud.cfg.d/90-lab.cfg": "datasource_list: [NoCloud]\n",
        f"{seed}/meta-data": json.dumps({"instance-id": name, "local-hostname": name}),
        f"{seed}/network-config": json.dumps({"version": 2, "ethernets": {"eth0": card}}),
        f"{seed}/user-data": f"#cloud-config\n{json.dumps({'users': [user], 'runcmd': commands})}",
        "/etc/containerd/config.toml": settings.read_text(),
        "/etc/systemd/system/containerd.service": _CONTAINERD_UNIT,
        "/etc/systemd/system/kubelet.service": _KUBELET,
        "/etc/cni/net.d/10-pods.conflist": json.dumps(
            {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
        ),
        "/etc/kubeadm.yaml": "\n---\n".join(map(json.dumps, _documents(name, addresses))),
    }


def _documents(name: str, addresses: dict[str, str]) -> list[dict[str, object]]:
    endpoint = f"{addresses[PLANES[0]]}:6443"
    registration = {"criSocket": _CONTAINERD, "taints": [], "ignorePreflightErrors": ["all"]}
    if name != PLANES[0]:
        token = {"apiServerEndpoint": endpoint, "token": _TOKEN, "unsafeSkipCAVerification": True}
        join: dict[str, object] = {
            "apiVersion": _KUBEADM,
            "kind": "JoinConfiguration",
            "nodeRegistration": registration,
            "discovery": {"bootstrapToken": token},
        }
        if name != WORKER:
            join["controlPlane"] = {"certificateKey": _CERTIFICATE_KEY}
        return [join]
    return [
        {
            "apiVersion": _KUBEADM,
            "kind": "InitConfiguration",
            "nodeRegistration": registration,
            "bootstrapTokens": [{"token": _TOKEN}],
            "certificateKey": _CERTIFICATE_KEY,
        },
        {
            "apiVersion": _KUBEADM,
            **kubernetes.DEBIANS_ETCD,
            "kubernetesVersion": f"v{RELEASES[VERSION]}",
            "controlPlaneEndpoint": endpoint,
            "networking": {"podSubnet": "10.244.0.0/16"},
        },
        {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            **kubernetes.KUBELET_IN_NSPAWN,
            "failSwapOn": False,
        },
        {"apiVersion": "kubeproxy.config.k8s.io/v1alpha1", **kubernetes.PROXY_IN_NSPAWN},
    ]
