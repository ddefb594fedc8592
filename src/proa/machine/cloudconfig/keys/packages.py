"""``packages``: Debian packages that the system has already, or that an extension adds."""

from __future__ import annotations

from collections.abc import Mapping

from proa.machine.cloudconfig.document.parse import Items, Table
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.types import FILLED, TEXT, accepts, list_of, mapping_of
from proa.machine.cloudconfig.document.values import INSTEAD

EXTENSIONS: Mapping[str, str] = {
    **dict.fromkeys(("docker-compose", "docker-compose-plugin", "docker-compose-v2"), "compose"),
    **dict.fromkeys(("lxc", "lxc-utils"), "lxc"),
    **dict.fromkeys(("nfs-common", "nfs-utils"), "nfs"),
    **dict.fromkeys(("open-iscsi", "iscsi-initiator-utils"), "iscsi"),
    **dict.fromkeys(("wireguard", "wireguard-tools"), "wireguard"),
    "lvm2": "lvm",
    **{name: name for name in ("podman", "open-vm-tools", "qemu-guest-agent", "smartmontools")},
}
"""package → the extension that has it, also by the names of other distributions."""

BASE = frozenset(
    (
        *("apt-transport-https", "bash", "bash-completion", "ca-certificates", "cloud-init"),
        *("containerd", "containerd.io", "coreutils", "cryptsetup", "curl", "dbus", "dmsetup"),
        *("docker", "docker-ce", "docker-ce-cli", "docker-cli", "docker.io", "dosfstools"),
        *("e2fsprogs", "etcd", "etcd-client", "etcd-server", "fdisk", "iproute2", "iptables"),
        *("iputils-ping", "jq", "less", "lsb-release", "nftables", "openssh-client"),
        *("openssh-server", "procps", "python3", "python3-yaml", "runc", "sudo", "systemd"),
        *("systemd-container", "systemd-resolved", "systemd-timesyncd", "tar", "tzdata", "udev"),
        *("util-linux", "vim-tiny", "xz-utils", "zstd", "acl", "rsync", "mdadm", "xfsprogs"),
        "restic",
    )
)
"""Packages that need not be installed: the system has them, or does not need them."""


@FILLED.then
def _extension(value: Value, name: str) -> str | None:
    if name not in EXTENSIONS and name not in BASE:
        value.advise(f"{value.quoted} cannot be installed; {INSTEAD}")
    return EXTENSIONS.get(name)


@accepts(list_of(TEXT, single=True), mapping_of(TEXT, list_of(list_of(TEXT, single=True))))
def _names(item: Value) -> list[Value]:
    """An item is a name, [name, version] or {apt: [such items]}."""
    items = [item]
    if isinstance(item.node, Table):
        items = [package for _, names in item.pairs() for package in names.items()]
    return [
        name
        for package in items
        for name in (package.items()[:1] if isinstance(package.node, Items) else [package])
    ]


@list_of(_names).then
def PACKAGES(_: Value, items: tuple[list[Value], ...]) -> tuple[str, ...]:
    """Return the extensions that have the packages, and warn about all others."""
    return tuple(
        extension for names in items for name in names if (extension := _extension.read(name))
    )
