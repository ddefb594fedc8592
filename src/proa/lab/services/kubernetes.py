"""Kubernetes for labs that cannot reach its sites: a mirror with their layout, and its images.

The programs are conda-forge's builds, and containerd is that of Debian testing.
"""

from __future__ import annotations

import contextlib
import functools
import http.server
import io
import ssl
import subprocess
import tarfile
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from proa import file_locks
from proa.factory import cache, digest
from proa.factory.debian import apt, archive
from proa.factory.debian.extract import extract
from proa.lab.services import conda
from proa.lab.services.images import Image
from proa.lab.services.mirror import without_proxy
from proa.lab.services.registry import Registry
from proa.lab.services.software import Software
from proa.progress import Report
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

RELEASES = {"1.33": "1.33.4", "1.34": "1.34.3"}
"""The patch release that the lab has of each minor version."""
ETCD_TAG = "3.5.16-0"
"""The lab has only Debian's etcd."""

_COMPONENTS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
_CONDA_PACKAGES = ("kubernetes-server", "kubernetes-node", "kubernetes-client")
_LIBRARIES = f"usr/lib/{HOST.triplet}"
_WITH_LIBC = Software(
    packages=("libc6",),
    paths=tuple(f"{_LIBRARIES}/lib{name}.so.*" for name in ("c", "dl", "pthread", "resolv")),
)
_WITH_IPTABLES = Software(
    packages=("iptables",),
    paths=(*_WITH_LIBC.paths, "usr/sbin/xtables-nft-multi", f"{_LIBRARIES}/xtables"),
    scripts={
        f"usr/sbin/{name}": f'#!/bin/sh\nexec xtables-nft-multi {name} "$@"\n'
        for family in ("iptables", "ip6tables")
        for name in (family, f"{family}-save", f"{family}-restore")
    },
)
_ETCD = Image(Software(packages=("etcd-server",), paths=("usr/bin/etcd",)), command=("etcd",))
_WAIT_FOR_SIGTERM = ("sh", "-c", "trap exit TERM; sleep inf & wait")
_PAUSE = Image(Software(packages=(), paths=()), command=_WAIT_FOR_SIGTERM, user="65535")
# conda-forge's CoreDNS is older than the options of the plugin "cache" in kubeadm's Corefile.
_START_DNS = (
    "sed -e '/cache 30 {/,/}/c cache 30' -e /reload/d /etc/coredns/Corefile > /dev/shm/Corefile;"
    " exec coredns -conf /dev/shm/Corefile"
)
_DNS = Image(_WITH_LIBC, entrypoint=("sh", "-c", _START_DNS), command=())


def _cached(caches: Path, name: str) -> Path:
    return caches / "kubernetes" / name


def _from_conda(caches: Path, name: str, packages: list[str], report: Report) -> Path:
    """Return the directory with the programs of some packages."""
    target = _cached(caches, name)
    with file_locks.held(caches / "kubernetes.lock"):
        if not target.exists():
            report(f"downloading {name}")
            with cache.scratch(caches) as work:
                conda.install(packages, work / "programs", work, "--no-deps")
                target.parent.mkdir(exist_ok=True)
                (work / "programs/bin").rename(target)
    return target


def programs(caches: Path, minor: str, report: Report) -> Path:
    """Return the directory with kubeadm, kubelet and the others of a minor version."""
    version = RELEASES[minor]
    packages = [f"{name}={version}" for name in _CONDA_PACKAGES]
    return _from_conda(caches, f"kubernetes-{version}", packages, report)


def containerd(caches: Path, report: Report) -> Path:
    """Return an archive of containerd, with the name and the layout of upstream's."""
    directory = _cached(caches, "containerd")
    with file_locks.held(caches / "kubernetes.lock"), cache.scratch(caches) as work:
        if not directory.exists():
            report("downloading containerd")
            package = _download_from_testing("containerd", work)
            extract([package], work)
            version = package.name.split("_")[1].partition("+")[0]
            (work / "done").mkdir()
            name = work / f"done/containerd-{version}-linux-{HOST.name}.tar.gz"
            with tarfile.open(name, "w:gz", compresslevel=1) as tar:
                tar.add(work / "usr/bin", "bin")
            directory.parent.mkdir(exist_ok=True)
            (work / "done").rename(directory)
    return next(directory.iterdir())


def _download_from_testing(package: str, work: Path) -> Path:
    mirror = archive.find_mirrors().archive
    (work / "sources.list").write_text(f"deb [signed-by={archive.KEYRING}] {mirror} testing main\n")
    for name in ("lists/partial", "archives/partial"):
        (work / name).mkdir(parents=True)
    for command in (["update"], ["download", package]):
        result = apt.run(["env", f"--chdir={work}", "apt-get", "-q", *command], work, {})
        if result.returncode != 0:
            raise UserError(f"cannot download {package}:\n{apt.tail(result.stderr)}")
    return next(work.glob(f"{package}_*.deb"))


class _Handler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_: Any) -> None:
        pass


@contextlib.contextmanager
def serving(directory: Path, tls: ssl.SSLContext | None = None) -> Iterator[dict[str, str]]:
    """Serve a mirror on the loopback interface. Yield the variables with which builds use it.

    With ``tls``, they are for builds on the lab's machines.
    """
    handler = functools.partial(_Handler, directory=str(directory))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
            url = f"https://{HOST_SEEN_FROM_GUEST}:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield {
                "PROA_KUBERNETES_MIRROR": f"{url}/kubernetes",
                "PROA_CONTAINERD_MIRROR": f"{url}/containerd",
                **without_proxy(),
            }
        finally:
            server.shutdown()


def add_release(mirror: Path, version: str, source: Path, architecture: str = HOST.name) -> None:
    """Publish the programs in ``source`` as the newest patch release of Kubernetes."""
    release = mirror / "kubernetes/release"
    for name in ("kubeadm", "kubectl", "kubelet"):
        _publish(source / name, release / f"v{version}/bin/linux/{architecture}/{name}", ".sha256")
    (release / f"stable-{version.rpartition('.')[0]}.txt").write_text(f"v{version}")


def add_containerd(mirror: Path, packed: Path) -> None:
    version = packed.name.split("-")[1]
    _publish(packed, mirror / f"containerd/v{version}/{packed.name}", ".sha256sum")


def _publish(source: Path, target: Path, suffix: str) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.symlink_to(source)
    name = f"  {target.name}\n" if suffix == ".sha256sum" else ""
    target.with_name(target.name + suffix).write_text(digest.of_file(source) + name)


def push_images(registry: Registry, minor: str) -> None:
    """Push what kubeadm's manifests name, below the names that its own registry uses."""
    directory = programs(registry.caches, minor, registry.report)
    version = f"--kubernetes-version=v{RELEASES[minor]}"
    output = subprocess.check_output([directory / "kubeadm", "config", "images", "list", version])
    names = (line.partition("/")[2] for line in output.decode().split())
    tags: Mapping[str, str] = dict(name.split(":") for name in names)
    for name in _COMPONENTS:
        image = Image(_WITH_IPTABLES if name == "kube-proxy" else _WITH_LIBC, command=(name,))
        registry.push(image, f"{name}:{tags[name]}", more=[_layer(directory / name)])
    dns = _from_conda(registry.caches, "coredns", ["coredns=1.8.4"], registry.report) / "coredns"
    registry.push(_DNS, f"coredns/coredns:{tags['coredns/coredns']}", more=[_layer(dns)])
    registry.push(_ETCD, f"etcd:{ETCD_TAG}")
    for tag in {tags["pause"], "3.10", "3.10.1"}:  # containerd has another default
        registry.push(_PAUSE, f"pause:{tag}")


def _layer(program: Path) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as tar, program.open("rb") as file:
        entry = tarfile.TarInfo(f"usr/local/bin/{program.name}")
        entry.size = program.stat().st_size
        entry.mode = 0o755
        tar.addfile(entry, file)
    return content.getvalue()
