"""The network of pods: a bridge on each node, and VXLAN between the nodes.

Unlike routes, VXLAN also works where a provider's network drops foreign addresses.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from typing import Any

from proa.machine.kubernetes import model
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system import kubernetes
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

CNI_FILE = "/etc/cni/net.d/10-proa.conflist"
# The firewall trusts interfaces whose names begin with "cni".
_BRIDGE = "cni0"
_TUNNEL = "cni-vxlan"
_VXLAN_BYTES = 50
_SCRIPT = "/run/proa/kubernetes-network"
_ETCD_PORTS = f"{{ 2379, 2380, {kubernetes.ETCD_PORT}, {kubernetes.ETCD_PEER_PORT} }}"

# When Docker starts, it lets the kernel drop forwarded packets that are not its own. It still
# decides which of its containers the pods may reach.
_CHAIN = "PROA-PODS"
_PAST_DOCKER = f"""\
*filter
:{_CHAIN} - [0:0]
-A {_CHAIN} -o docker0 -j RETURN
-A {_CHAIN} -o br-+ -j RETURN
-A {_CHAIN} -i cni+ -j ACCEPT
-A {_CHAIN} -o cni+ -m conntrack --ctstate ESTABLISHED,RELATED,DNAT -j ACCEPT
COMMIT"""


def check_address(networks: Networks, address: str) -> None:
    """Raise :class:`MachineError` if the rules would take a machine for a pod or a service."""
    for key, network in (("pods", networks.pods), ("services", networks.services)):
        if IPv4Address(address) in IPv4Network(network):
            message = f"the address {address} is in the cluster's network for {key}, {network}"
            raise MachineError(Code.UNEXPECTED, message)


def rules(node: Node, overview: Overview) -> str:
    """Return the table of nftables that keeps pods from etcd, and strangers from the tunnel."""
    pods = node.networks.pods
    addresses = {node.address, *overview.addresses.values(), *overview.control_planes.values()}
    vxlan = f"udp dport {kubernetes.VXLAN_PORT}"
    no_etcd = f"tcp dport {_ETCD_PORTS} reject with tcp reset"
    incoming = [f"ip saddr {pods} {no_etcd}"]
    forwarded = [f"ip saddr {pods} ip daddr @nodes {no_etcd}"]
    leaving = []
    if node.networks.network != "none":
        incoming += [f'iifname "{_BRIDGE}" {vxlan} drop', f"ip saddr != @nodes {vxlan} drop"]
        forwarded += [f"ip daddr @nodes {vxlan} drop"]
        leaving += [f"ip saddr {pods} ip daddr != {pods} masquerade fully-random"]
    chains = {
        "input": ["type filter hook input priority filter - 10", *incoming],
        "forward": ["type filter hook forward priority filter - 10", *forwarded],
        "postrouting": ["type nat hook postrouting priority srcnat + 10", *leaving],
    }
    lines = ["table ip proa-pods", "delete table ip proa-pods", "table ip proa-pods {"]
    lines.append(f"set nodes {{ type ipv4_addr; elements = {{ {', '.join(sorted(addresses))} }} }}")
    for name, statements in chains.items():
        lines += [f"chain {name} {{", *statements, "}"]
    return "\n".join([*lines, "}", ""])


def cni_settings(subnet: str, mtu: int) -> dict[str, object]:
    bridge = {
        "type": "bridge",
        "bridge": _BRIDGE,
        "isDefaultGateway": True,
        "forceAddress": True,
        "hairpinMode": True,
        "mtu": mtu,
        # In /run, because pods do not return their addresses when the power fails.
        "ipam": {"type": "host-local", "dataDir": "/run/cni/networks", "subnet": subnet},
    }
    host_ports = {"type": "portmap", "capabilities": {"portMappings": True}}
    return {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge, host_ports]}


def _mac(subnet: str) -> str:
    """Return the address of a node's tunnel. Other nodes derive it, too."""
    return f"02:70:{IPv4Network(subnet).network_address.packed.hex(':')}"


def _first(subnet: str) -> str:
    return str(IPv4Network(subnet).network_address)


def peer_commands(node: Node, overview: Overview, routed: set[str]) -> tuple[list[str], list[str]]:
    """Return the commands for ip(8) and for bridge(8). ``routed`` are the subnets with a route."""
    peers = {
        subnet: overview.addresses[name]
        for name, subnet in overview.subnets.items()
        if name != node.name
    }
    routes = [f"route delete {subnet} dev {_TUNNEL}" for subnet in sorted(routed - peers.keys())]
    forwarding = []
    for subnet, address in sorted(peers.items()):
        gateway = _first(subnet)
        routes.append(f"neighbor replace {gateway} lladdr {_mac(subnet)} dev {_TUNNEL}")
        routes.append(f"route replace {subnet} via {gateway} dev {_TUNNEL} onlink")
        forwarding.append(f"fdb replace {_mac(subnet)} dev {_TUNNEL} dst {address}")
    return routes, forwarding


def set_up(system: System, node: Node, overview: Overview) -> None:
    """Make the kernel's state match an overview. Connections are not disturbed."""
    _run(system, ["nft", "-f"], rules(node, overview))
    subnet = overview.subnets.get(node.name)
    if node.networks.network == "none" or not subnet:
        return
    _allow_forwarding(system)
    links = json.loads(system.output("ip", "-json", "-details", "address"))  # with their aliases
    mtu = min(_mtus(links, node.address), default=0) - _VXLAN_BYTES
    if mtu < 0:
        raise MachineError(Code.UNEXPECTED, f"no interface has the address {node.address}")
    commands = []
    tunnel = next((link for link in links if link["ifname"] == _TUNNEL), None)
    identity = f"{node.address} {subnet}"
    if tunnel is None or tunnel.get("ifalias") != identity:
        if tunnel is not None:
            commands.append(f"link delete {_TUNNEL}")
        kind = f"vxlan id 1 local {node.address} dstport {kubernetes.VXLAN_PORT} nolearning"
        commands.append(f"link add {_TUNNEL} address {_mac(subnet)} type {kind}")
    commands.append(f"address replace {_first(subnet)}/32 dev {_TUNNEL}")
    commands.append(f'link set {_TUNNEL} mtu {mtu} alias "{identity}" up')
    _run(system, ["ip", "-batch"], "\n".join(commands))
    routed = json.loads(system.output("ip", "-json", "-4", "route", "show", "dev", _TUNNEL))
    routes, forwarding = peer_commands(node, overview, {route["dst"] for route in routed})
    _run(system, ["bridge", "-batch"], "\n".join(forwarding))
    _run(system, ["ip", "-batch"], "\n".join(routes))
    model.write(system, CNI_FILE, json.dumps(cni_settings(subnet, mtu), indent=1), 0o644)


def _allow_forwarding(system: System) -> None:
    _run(system, ["iptables-restore", "--noflush"], _PAST_DOCKER)
    jump = ["FORWARD", "-j", _CHAIN]
    if system.run(["iptables", "-C", *jump], 60).code != 0:
        system.output("iptables", "-A", *jump)


def _mtus(links: list[dict[str, Any]], address: str) -> Iterator[int]:
    for link in links:
        if any(entry.get("local") == address for entry in link["addr_info"]):
            yield int(link["mtu"])


def _run(system: System, command: list[str], script: str) -> None:
    system.path(_SCRIPT).write_text(f"{script}\n")
    system.output(*command, str(system.path(_SCRIPT)))
