"""Find the addresses at which other hosts reach this machine."""

from __future__ import annotations

import json
import re

from proa.machine.system.machine import System

# Container engines, Kubernetes and the name server give these links the same addresses on many
# machines, and only a fleet's machines reach its private network.
_INTERNAL = re.compile(
    r"lo$|br-[0-9a-f]{12}$|docker|podman|lxcbr|virbr|veth|v[ez]-|cni|flannel|cali|cilium|kube-"
    r"|names$|proa0$"
)


def own(system: System) -> tuple[str, ...]:
    """Return the addresses, first those of the link with the default route, and IPv4 first."""
    result = system.run(["ip", "-json", "address", "show", "up"], 60)
    if result.code != 0:
        return ()
    primary = _default_link(system)
    addresses = [
        (link["ifname"] != primary, address["family"] != "inet", address["local"])
        for link in json.loads(result.output)
        if "ifname" in link and (link["ifname"] == primary or not _INTERNAL.match(link["ifname"]))
        for address in link.get("addr_info", ())
        if address.get("scope") == "global" and not address.get("temporary")
    ]
    addresses.sort(key=lambda entry: entry[:2])  # the kernel lists a link's primary address first
    return tuple(dict.fromkeys(address for _, _, address in addresses))


def _default_link(system: System) -> str:
    """Return the link with the best default route for IPv4, or else for IPv6, or ""."""
    # The columns that matter are the link, the mask or the prefix length, and the metric.
    rows = (line.split() for line in system.text("/proc/net/route").splitlines()[1:])
    routes = [(int(row[6]), row[0]) for row in rows if row[7] == "00000000"]
    if not routes:
        rows = (line.split() for line in system.text("/proc/net/ipv6_route").splitlines())
        routes = [(int(row[5], 16), row[9]) for row in rows if row[1] == "00" and row[9] != "lo"]
    return min(routes, default=(0, ""))[1]
