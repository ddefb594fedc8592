"""Write and read the settings of this machine's etcd, and those for reaching an owner's etcd.

A member of a ``proa.cluster`` has them in a file of variables. An owner sets them in drop-ins of
etcd.service and locksmithd.service: with ``coreos.etcd2`` and ``coreos.locksmith``, or directly.
There is no other record, so the files that another release has left in /run mean the same here.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from proa.machine.system import unitfile
from proa.machine.system.assignments import assignments
from proa.wire.record import dataclass

if TYPE_CHECKING:  # slow to import for cloud-config
    from proa.machine.system.machine import System

LOCAL = "http://127.0.0.1:2379"

# --- An owner's etcd ----------------------------------------------------------------------------

FILES = (
    "etc/default/etcd",
    "etc/systemd/system/etcd.service",
    "etc/systemd/system/etcd.service.d/*.conf",
    "run/systemd/system/etcd.service.d/*.conf",
)
"""Where an owner can set options of etcd, also on its command line."""


@dataclass(frozen=True)
class OwnEtcd:
    """How to reach it. ``member`` is the name of the member on this machine, or ""."""

    urls: list[str]
    member: str
    authority: str
    certificate: str
    key: str


def drop_in(variables: unitfile.Variables, directories: Iterable[str]) -> bytes:
    """Return the drop-in of etcd.service for the options in a cloud-config."""
    if "ETCD_NAME" not in dict(variables):
        # The machine ID, as on CoreOS: hostnames may be the same, names of members may not.
        variables = (*variables, ("ETCD_NAME", "%m"))
    # As root ("+"): the user etcd cannot create directories outside of its home.
    install = "ExecStartPre=+/usr/bin/install -d -o etcd -g etcd -m 0700 -- "
    commands = (install + unitfile.command_word(path) for path in directories)
    return unitfile.environment_drop_in(variables, commands)


def is_in_cloud_config(system: System) -> bool:
    return system.path(unitfile.CLOUD_CONFIG_DROP_IN.format("etcd.service")).exists()


def own_etcd(system: System) -> OwnEtcd | None:
    """Return the etcd that the owner runs on this machine, or has named for locksmith."""
    etcd = unitfile.environment(system.root, "etcd.service")
    locksmith = unitfile.environment(system.root, "locksmithd.service")
    endpoint = locksmith.get("LOCKSMITHD_ENDPOINT")
    member = etcd.get("ETCD_NAME", "")
    if not (endpoint or member):
        return None
    host = system.text("/proc/sys/kernel/hostname")
    specifiers = {"%m": system.text("/etc/machine-id"), "%H": host, "%l": host.partition(".")[0]}

    def expanded(text: str) -> str:
        return re.sub("%[mHl]", lambda match: specifiers[match[0]], text)

    # Many machines cannot reach the public address that they advertise.
    urls = expanded(endpoint or f"{LOCAL},{etcd.get('ETCD_ADVERTISE_CLIENT_URLS', '')}")
    files = (locksmith.get(f"LOCKSMITHD_ETCD_{name}FILE", "") for name in ("CA", "CERT", "KEY"))
    return OwnEtcd(re.findall(r"[^,\s]+", urls) or [LOCAL], *map(expanded, (member, *files)))


# --- A member of a cluster ----------------------------------------------------------------------

KEY, CERTIFICATE, AUTHORITY = (
    f"/var/lib/proa/cluster/{name}.pem" for name in ("key", "cert", "ca")
)
QUOTA = 2 << 30
"""The bytes at which etcd stops storing data, and raises the alarm NOSPACE."""

# etcd.service reads the copy in /run, so the settings have no effect after leaving the cluster.
_SAVED = "/var/lib/proa/cluster/etcd.env"
_ACTIVE = "/run/proa/etcd.env"


def is_member(system: System) -> bool:
    return system.path(_SAVED).exists()


def data_directory(system: System) -> str:
    return assignments(system.text(_SAVED))["ETCD_DATA_DIR"]


def save_member(system: System, variables: Mapping[str, str]) -> None:
    text = "".join(f"{name}={value}\n" for name, value in variables.items())
    system.files.replace(system.path(_SAVED), text)


def activate_member(system: System, *, alone: bool, local: bool) -> bool:
    """Let etcd's next start use the saved settings. Return whether that changes anything.

    It can continue ``alone`` as the only member, and serve ``local`` programs without certificates.
    """
    active = system.path(_ACTIVE)
    text = system.path(_SAVED).read_text()
    if alone:
        text += "ETCD_FORCE_NEW_CLUSTER=true\n"
    if local:
        text = re.sub("(?m)^ETCD_LISTEN_CLIENT_URLS=.*", rf"\g<0>,{LOCAL}", text)
    changed = not active.exists() or active.read_text() != text
    system.files.replace(active, text)
    return changed


def remove_member(system: System) -> None:
    for path in (_SAVED, _ACTIVE):
        system.files.remove(system.path(path))


def for_member(
    cluster: str, name: str, address: str, peers: Mapping[str, str], *, data: str, new: bool
) -> dict[str, str]:
    """Return etcd's settings for the member ``name`` at ``address``.

    ``peers`` are the peer URLs of all members by name. ``data`` names the directory for the data,
    so that a machine that becomes a member again starts without its old data. A ``new`` cluster has
    no data yet.
    """
    certificates = {
        "TRUSTED_CA_FILE": AUTHORITY,
        "CERT_FILE": CERTIFICATE,
        "KEY_FILE": KEY,
        "CLIENT_CERT_AUTH": "true",
    }
    return {
        "ETCD_NAME": name,
        "ETCD_DATA_DIR": f"/var/lib/etcd/{data}",
        "ETCD_INITIAL_CLUSTER": ",".join(f"{peer}={url}" for peer, url in peers.items()),
        "ETCD_INITIAL_CLUSTER_STATE": "new" if new else "existing",
        "ETCD_INITIAL_CLUSTER_TOKEN": cluster,
        "ETCD_INITIAL_ADVERTISE_PEER_URLS": peer_url(address),
        "ETCD_LISTEN_PEER_URLS": peer_url(address),
        "ETCD_ADVERTISE_CLIENT_URLS": client_url(address),
        "ETCD_LISTEN_CLIENT_URLS": client_url(address),
        "ETCD_ENABLE_V2": "true",
        "ETCD_QUOTA_BACKEND_BYTES": str(QUOTA),
        # So that watches notice when this member hangs.
        "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL": "10s",
        "ETCD_AUTO_COMPACTION_MODE": "periodic",
        "ETCD_AUTO_COMPACTION_RETENTION": "1h",
        "GOGC": "50",  # by default, Go lets the heap double before it collects garbage
        **{f"ETCD_{name}": value for name, value in certificates.items()},
        **{f"ETCD_PEER_{name}": value for name, value in certificates.items()},
    }


def peer_url(address: str) -> str:
    """Return the URL at which a member serves the other members."""
    return f"https://{in_url(address)}:2380"


def client_url(address: str) -> str:
    """Return the URL at which a member serves other machines."""
    return f"https://{in_url(address)}:2379"


def in_url(address: str) -> str:
    """Return an IP address as it is written in URLs."""
    return f"[{address}]" if ":" in address else address
