"""The packages and files that Proa's own programs need, and that a recipe must not leave out."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from pathlib import PurePosixPath


@dataclass(frozen=True)
class Need:
    """A package and its most important file. It is needed only ``beside`` another one, if set."""

    package: str
    path: str
    purpose: str
    beside: str = ""

    def is_removed_by(self, pattern: str) -> bool:
        # Each recipe makes thousands of these calls, and most patterns end with another name.
        name = pattern.rstrip("/.").rpartition("/")[2]
        if name not in self.path and not {*name} & {*"*?["}:
            return False
        path = PurePosixPath("/", self.path)
        return any(part.match(f"/{pattern}") for part in (path, *path.parents))


_PYTHON = "usr/lib/python3/dist-packages"
_NEEDS = (
    Need("systemd", "usr/bin/systemctl", "boot"),
    Need("systemd-sysv", "usr/sbin/shutdown", "reboot"),
    Need("systemd-repart", "usr/bin/systemd-repart", "partition the disk"),
    Need("systemd-resolved", "usr/lib/systemd/systemd-resolved", "resolve names"),
    Need("udev", "usr/bin/udevadm", "find disks and network cards"),
    Need("dbus-broker", "usr/bin/dbus-broker", "run health checks"),
    Need("kmod", "usr/bin/kmod", "load drivers"),
    Need("e2fsprogs", "usr/sbin/e2fsck", "create and repair the root file system"),
    Need("dosfstools", "usr/sbin/fsck.fat", "repair the boot partition"),
    Need("fdisk", "usr/sbin/sfdisk", "partition disks"),
    Need("cryptsetup-bin", "usr/sbin/veritysetup", "update without a reboot"),
    Need("dmsetup", "usr/sbin/dmsetup", "update without a reboot"),
    Need("iproute2", "usr/bin/ip", "set up the network"),
    Need("passwd", "usr/sbin/useradd", "create users"),
    Need("sudo", "usr/sbin/visudo", "give users root's rights"),
    Need("ca-certificates", "etc/ssl/certs/ca-certificates.crt", "download over HTTPS"),
    Need("python3", "usr/bin/python3", "run its programs"),
    Need("python3-tuf", f"{_PYTHON}/tuf", "verify updates"),
    Need("python3-yaml", f"{_PYTHON}/yaml", "read the cloud-config"),
    Need("python3-jinja2", f"{_PYTHON}/jinja2", "read cloud-config templates"),
    Need("jq", "usr/bin/jq", "start Docker", "docker.io"),
    Need("docker-cli", "usr/bin/docker", "run and check containers", "docker.io"),
    *(
        Need(package, path, purpose, engine)
        for engine in ("docker.io", "systemd-container")
        for package, path, purpose in (
            ("nftables", "usr/sbin/nft", "set up the firewall for containers"),
            ("iptables", "usr/sbin/iptables", "set up the firewall for containers"),
            ("curl", "usr/bin/curl", "download container images"),
            ("xz-utils", "usr/bin/xz", "unpack container images"),
            ("zstd", "usr/bin/zstd", "unpack container images"),
        )
    ),
    Need("etcd-client", "usr/bin/etcdctl", "save and restore a cluster", "etcd-server"),
    Need("knot", "usr/sbin/knotd", "resolve the names of a cluster's services", "etcd-server"),
)


def of(packages: Collection[str]) -> list[Need]:
    """Return what a release with these packages needs."""
    return [need for need in _NEEDS if not need.beside or need.beside in packages]
