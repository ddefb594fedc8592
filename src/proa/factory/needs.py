"""The packages and files that Proa's own programs need, and what fails without each."""

from __future__ import annotations

import functools
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import PurePosixPath

_KERNEL = "the kernel"


@dataclass(frozen=True)
class Need:
    """A package and its most important file. It is needed only ``beside`` another one, if set.

    Without an ``essential`` one, a machine cannot boot, update or start Docker. The package, or a
    substitute, is installed anyway if a recipe has the one that it ``comes_with``.
    """

    package: str
    path: str
    purpose: str
    beside: str = ""
    essential: bool = False
    comes_with: str = ""

    def is_installed(self, packages: Collection[str]) -> bool:
        return self.package in packages or self.comes_with in (*packages, _KERNEL)

    def is_removed_by(self, pattern: str) -> bool:
        # Each recipe makes thousands of these calls, and most patterns end with another name.
        name = pattern.rstrip("/.").rpartition("/")[2]
        if name not in self.path and not {*name} & {*"*?["}:
            return False
        path = PurePosixPath("/", self.path)
        return any(part.match(f"/{pattern}") for part in (path, *path.parents))


@functools.lru_cache(maxsize=1024)  # the autopilot loads the same recipe many times in a run
def is_removed(need: Need, patterns: tuple[str, ...]) -> bool:
    """Return whether a recipe's ``remove.paths`` include the file of a need."""
    return any(map(need.is_removed_by, patterns))


def _essential(package: str, path: str, purpose: str, comes_with: str = "") -> Need:
    return Need(package, path, purpose, essential=True, comes_with=comes_with)


_PYTHON = "usr/lib/python3/dist-packages"
_DOCKER = "docker.io"
_XFS = "use XFS: new ones get ext4, and those with XFS reject this release"
_NEEDS = (
    _essential("systemd", "usr/bin/systemctl", "boot", "libpam-systemd"),
    _essential("systemd-sysv", "usr/sbin/shutdown", "reboot", "libpam-systemd"),
    _essential("systemd-repart", "usr/bin/systemd-repart", "partition the disk"),
    _essential(
        "systemd-resolved", "usr/lib/systemd/systemd-resolved", "resolve names", "libnss-resolve"
    ),
    _essential("udev", "usr/bin/udevadm", "find disks and network cards", _KERNEL),
    _essential("dbus-broker", "usr/bin/dbus-broker", "run health checks", "libpam-systemd"),
    _essential("kmod", "usr/bin/kmod", "load drivers", _KERNEL),
    _essential("e2fsprogs", "usr/sbin/e2fsck", "create and repair ext4 file systems"),
    _essential("cryptsetup-bin", "usr/sbin/veritysetup", "verify updates"),
    _essential("python3", "usr/bin/python3", "run its programs", "python3-tuf"),
    _essential("python3-tuf", f"{_PYTHON}/tuf", "verify updates"),
    _essential("python3-yaml", f"{_PYTHON}/yaml", "read the cloud-config"),
    Need("jq", "usr/bin/jq", "start Docker", _DOCKER, essential=True),
    Need(
        "iptables", "usr/sbin/iptables", "start Docker", _DOCKER, essential=True, comes_with=_DOCKER
    ),
    Need("xfsprogs", "usr/sbin/mkfs.xfs", _XFS),
    Need("xfsprogs", "usr/sbin/xfs_repair", _XFS),
    Need("dosfstools", "usr/sbin/fsck.fat", "repair the boot partition"),
    Need("fdisk", "usr/sbin/sfdisk", "partition data disks"),
    Need("dmsetup", "usr/sbin/dmsetup", "update without a reboot", comes_with="cryptsetup-bin"),
    Need("iproute2", "usr/bin/ip", "recognise a copied disk, and resolve names in a cluster"),
    Need("passwd", "usr/sbin/useradd", "create users", comes_with="openssh-server"),
    Need("sudo", "usr/sbin/visudo", "give users root's rights"),
    Need(
        "ca-certificates",
        "etc/ssl/certs/ca-certificates.crt",
        "download over HTTPS",
        comes_with="python3-tuf",
    ),
    Need("python3-jinja2", f"{_PYTHON}/jinja2", "read cloud-config templates"),
    Need("docker-cli", "usr/bin/docker", "run and check containers", _DOCKER),
    *(
        Need(package, path, purpose, engine)
        for engine in (_DOCKER, "systemd-container")
        for package, path, purpose in (
            ("nftables", "usr/sbin/nft", "keep containers away from the cloud's metadata"),
            ("curl", "usr/bin/curl", "download the images of system containers"),
            ("xz-utils", "usr/bin/xz", "unpack container images that are compressed with xz"),
            ("zstd", "usr/bin/zstd", "unpack container images that are compressed with zstd"),
        )
    ),
    Need("etcd-client", "usr/bin/etcdctl", "save and restore a cluster", "etcd-server"),
    Need("knot", "usr/sbin/knotd", "resolve the names of a cluster's services", "etcd-server"),
)


def of(packages: Collection[str]) -> list[Need]:
    """Return what a release with these packages needs."""
    return [need for need in _NEEDS if not need.beside or need.beside in packages]
