"""What machines in the lab need to run Kubernetes: its images, and help with systemd-nspawn."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.lab.services import kubernetes, registry
from proa.lab.services.images import Image
from proa.lab.services.software import Software
from proa.progress import Report
from proa.testbed.site import Site

PAGE = "This page is served by a pod on Proa."
WEB = Image(
    Software(packages=(), paths=(), scripts={"www/index.html": f"{PAGE}\n"}),
    command=("httpd", "-f", "-p", "8080", "-h", "/www"),
    stop_signal="SIGKILL",
)

DEBIANS_ETCD = {
    "kind": "ClusterConfiguration",
    "etcd": {"local": {"imageTag": kubernetes.ETCD_TAG}},
}

_NETWORK = "[Match]\nName=e*\n[Network]\nAddress={}/24\nGateway=10.0.2.2\n"

# In systemd-nspawn, control groups have no controllers, and the kernel's settings are read-only.
KUBELET_IN_NSPAWN = {
    "kind": "KubeletConfiguration",
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": ["none"],
    "featureGates": {"KubeletInUserNamespace": True},
    "evictionHard": dict.fromkeys(
        ("memory.available", "nodefs.available", "nodefs.inodesFree", "imagefs.available"), "0%"
    ),
    "imageGCHighThresholdPercent": 100,
}
PROXY_IN_NSPAWN = {
    "kind": "KubeProxyConfiguration",
    "conntrack": {
        "maxPerCore": 0,
        "min": 0,
        "tcpEstablishedTimeout": "0s",
        "tcpCloseWaitTimeout": "0s",
    },
}
# A quiet update removes its working directory. containerd would take a warning for an error.
_RUNC = r"""#!/usr/bin/env -S --chdir=/ sh
for word in "$@"; do
    if [ "${previous-}" = --bundle ]; then
        jq --arg id "${word##*/}" 'del(.process.oomScoreAdj)
            | .linux.cgroupsPath = "system.slice:cri-containerd:" + $id
            | del(.linux.resources | .memory, .cpu, .pids, .hugepageLimits, .unified)
        ' "$word/config.json" > "$word/config.new"
        mv "$word/config.new" "$word/config.json"
    fi
    previous=$word
done
exec /usr/sbin/runc "$@"
"""
_FAKE_SETTINGS = """#!/bin/sh
[ ! -e /dev/kmsg ] || exit 0
cp -a /dev/null /dev/kmsg
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" > "$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done
"""
FILES_FOR_NSPAWN = {
    "/opt/lab/runc": _RUNC,
    "/opt/lab/fake-settings": _FAKE_SETTINGS,
    "/etc/systemd/system/kubelet.service.d/lab.conf": (
        "[Service]\nExecStartPre=/opt/lab/fake-settings\n"
    ),
    "/etc/kubernetes/containerd.d/lab.toml": (
        'version = 3\n[plugins."io.containerd.cri.v1.runtime".containerd.runtimes.runc.options]\n'
        'BinaryName = "/opt/lab/runc"\nSystemdCgroup = true\n'
    ),
}


@dataclass(frozen=True)
class Lab:
    """The running services."""

    site: Site
    """A site whose builds get Kubernetes from the lab's mirror."""
    images: registry.Registry
    mirror: Path
    """The directory with the files of that mirror."""

    def registry_files(self) -> dict[str, str]:
        """Return the files with which containerd pulls all images from the lab."""
        certificate = "/etc/containerd/certs.d/lab.crt"
        hosts = f'server = "https://10.0.2.2:{self.images.port}"\nca = "{certificate}"\n'
        return {
            certificate: self.images.certificate.read_text(),
            "/etc/containerd/certs.d/_default/hosts.toml": hosts,
        }

    def write_files(self, *, emulated_at: str = "") -> str:
        """Return the key of a cloud-config that adapts a machine to the lab.

        ``emulated_at`` is the address of a machine in QEMU. Others run in systemd-nspawn.
        """
        in_nspawn = not emulated_at
        for_qemu = {  # an emulated node has little processor time left for an update
            "/etc/systemd/network/00-lab.network": _NETWORK.format(emulated_at),
            "/etc/proa/update.conf": "HEALTH_TIMEOUT=900\nREBOOT_STRATEGY=off\n",
            "/etc/systemd/system/proa-update.service.d/lab.conf": "[Service]\nCPUWeight=5000\n",
        }
        documents = [DEBIANS_ETCD, PROXY_IN_NSPAWN, *([KUBELET_IN_NSPAWN] if in_nspawn else [])]
        files = {
            **self.registry_files(),
            **(FILES_FOR_NSPAWN if in_nspawn else for_qemu),
            "/etc/proa/kubernetes.d/lab.yaml": "\n---\n".join(map(json.dumps, documents)),
        }
        entries = [
            {"path": path, "content": text, "permissions": "0755" if text[:2] == "#!" else "0644"}
            for path, text in files.items()
        ]
        return f"write_files: {json.dumps(entries)}\n"


@contextlib.contextmanager
def running(site: Site, minors: Sequence[str], report: Report) -> Iterator[Lab]:
    """Serve the programs and the images of some minor versions, and the image ``web``."""
    mirror = site.home / "kubernetes-mirror"
    kubernetes.add_containerd(mirror, kubernetes.containerd(site.cache, report))
    for minor in minors:
        programs = kubernetes.programs(site.cache, minor, report)
        kubernetes.add_release(mirror, kubernetes.RELEASES[minor], programs)
    with (
        kubernetes.serving(mirror) as variables,
        registry.running(site.home / "kubernetes-images", site.cache, report) as images,
    ):
        report("pushing the images of Kubernetes")
        for minor in minors:
            kubernetes.push_images(images, minor)
        images.push(WEB, "library/web:latest")
        with_mirror = dataclasses.replace(site, variables={**site.variables, **variables})
        yield Lab(with_mirror, images, mirror)


def recipe(minors: Sequence[str], files: Mapping[str, str] = {}) -> str:
    """Return a recipe with these versions of Kubernetes, and with more files."""
    lines = ["[os]", 'extends = "proa"', f"kubernetes = {json.dumps(list(minors))}"]
    for path, content in files.items():
        lines += ["[[files]]", f"path = {json.dumps(path)}", f"content = {json.dumps(content)}"]
    return "\n".join(lines) + "\n"
