"""Connect this machine with the others in the map.

systemd-networkd creates the interface from two files, also at each boot and in release 0.3.0.
Its reload would end the sessions with all peers, so ``netlink`` changes an existing interface.
"""

from __future__ import annotations

from collections.abc import Sequence

from proa.machine.fleet import KEY, NETDEV, NETWORK, SOCKETS, keys, netlink, store
from proa.machine.fleet.netlink import KEEPALIVE_SECONDS, Tunnel
from proa.machine.system import file_locks
from proa.machine.system.machine import System
from proa.wire import fleet_map
from proa.wire.errors import UserError
from proa.wire.fleet_map import (
    INTERFACE,
    MACHINE_ADDRESSES,
    OWN_PORTS,
    PROXY_PORT,
    SHARING_ADDRESSES,
    WIREGUARD_PORT,
    Peer,
)

MTU = 1380
"""It fits into 1460, as in Google's cloud, also over IPv6. mss.nft tells containers about it."""

_HEADER = "# Proa writes this file from the fleet's map.\n"
_WAIT = ("/usr/lib/systemd/systemd-networkd-wait-online", "--timeout=30", f"-i{INTERFACE}")
_RULES_FILE = "/run/proa/private-network.nft"
_TABLE = "inet proa-private"
_OWN_PORTS = f"ip daddr {MACHINE_ADDRESSES} tcp dport {OWN_PORTS[0]}-{OWN_PORTS[-1]}"
# Docker gives a container's packets the machine's address, so only the sender can tell them apart.
# Without the interface, the default route would take the packets, unencrypted.
_RULES = f"""\
table {_TABLE}
delete table {_TABLE}
table {_TABLE} {{
    chain input {{
        type filter hook input priority filter - 30;
        iifname {{ "lo", "{INTERFACE}" }} accept
        {_OWN_PORTS} reject with tcp reset
    }}
    chain forward {{
        type filter hook forward priority filter - 30;
        {_OWN_PORTS} reject with tcp reset
    }}
    chain postrouting {{
        type filter hook postrouting priority filter;
        ip daddr {{ {MACHINE_ADDRESSES}, {SHARING_ADDRESSES} }} \
            oifname != {{ "lo", "{INTERFACE}" }} drop
    }}
    chain output {{
        type filter hook output priority filter - 30;
        ip saddr {MACHINE_ADDRESSES} tcp dport {PROXY_PORT} meta skuid != 0 reject with tcp reset
    }}
}}
"""


def apply(system: System) -> None:
    """Create, change or remove the interface."""
    with file_locks.acquire(system.run_dir / "wireguard.lock"):
        known = store.read(system)
        if known.machines:  # also without the interface, because programs still use the addresses
            system.files.replace(system.path(_RULES_FILE), _RULES)
            system.output("nft", "-f", str(system.path(_RULES_FILE)))
        if system.identity_is_held and system.path(NETDEV).exists():
            message = "this machine may be a copy, so it stays out of the private network"
            raise UserError(message, hint="see `proactl identity` on it")
        name = store.own_name(system)
        own = known.machines.get(name)
        if own is None or own.is_removed or own.public_key != keys.public_key(system):
            _leave(system)
            return
        tunnels = [
            Tunnel(peer.public_key, peer.address, fleet_map.endpoint(own, peer))
            for peer in known.others(name).values()
        ]
        _join(system, own, tunnels)


def netdev_file(tunnels: Sequence[Tunnel]) -> str:
    """Return the file that describes the interface."""
    lines = [
        *("[NetDev]", f"Name={INTERFACE}", "Kind=wireguard", f"MTUBytes={MTU}", ""),
        *("[WireGuard]", f"PrivateKeyFile={KEY}", f"ListenPort={WIREGUARD_PORT}"),
    ]
    for tunnel in tunnels:
        lines += ["", "[WireGuardPeer]", f"PublicKey={tunnel.public_key}"]
        lines += [f"AllowedIPs={address}/32" for address in tunnel.allowed]
        lines.append(f"PersistentKeepalive={KEEPALIVE_SECONDS}")
        if host := tunnel.endpoint:
            lines.append(f"Endpoint={f'[{host}]' if ':' in host else host}:{WIREGUARD_PORT}")
    return _HEADER + "\n".join(lines) + "\n"


def network_file(address: str) -> str:
    """Return the file that gives the interface its address."""
    return (
        f"{_HEADER}[Match]\nName={INTERFACE}\n\n"
        # Otherwise, a machine without any other network would count as online and healthy.
        "[Link]\nRequiredForOnline=no\n\n"
        f"[Network]\nAddress={address}/{fleet_map.NETWORK.prefixlen}\nLinkLocalAddressing=no\n"
        "IPv6AcceptRA=no\n"
    )


def _join(system: System, own: Peer, tunnels: Sequence[Tunnel]) -> None:
    is_new = not system.path(NETDEV).exists()
    has_new_address = _write(system, NETWORK, network_file(own.address))
    _write(system, NETDEV, netdev_file(tunnels))
    if is_new:
        system.output("/usr/lib/proa/update-firewall")  # before the first handshake
    if has_new_address or not _device(system):
        system.output("networkctl", "reload")
    if system.run(_WAIT, 120).code != 0:
        raise UserError(
            f"systemd-networkd has not set up {INTERFACE}; see `networkctl status {INTERFACE}`"
        )
    if "DEVTYPE=wireguard" in _device(system):
        netlink.set_tunnels(keys.private_key(system), tunnels, system.now())


def _leave(system: System) -> None:
    if system.path(NETWORK).exists():
        system.files.remove(system.path(NETDEV))
        system.run(["systemctl", "stop", *SOCKETS], 60)
        if _device(system):
            system.output("ip", "link", "delete", INTERFACE)
        system.files.remove(system.path(NETWORK))
        system.output("networkctl", "reload")


def _device(system: System) -> str:
    return system.text(f"/sys/class/net/{INTERFACE}/uevent")


def _write(system: System, path: str, text: str) -> bool:
    """Return whether the file had another text."""
    if system.text(path) == text.rstrip("\n"):
        return False
    system.path(path).parent.mkdir(parents=True, exist_ok=True)
    system.files.replace(system.path(path), text)
    return True
