"""Describe a server's network as it is now, in netplan's format (docs/reference/network.md)."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from proa.wire.errors import UserError

# The kernel, DHCP and routers create these routes again.
_AUTOMATIC = ("kernel", "dhcp", "ra")
_IPV6_METRIC = 1024  # of routes without a metric
_COMMON_RULES = (0, 32766, 32767)
_KNOWN_FLAGS = {"onlink", "linkdown"}

_HINT = "describe the network in the file network-config, and pass its directory to --config"


def describe(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration of all network cards that have an address.

    ``facts`` has the output of ``ip --json``: ``addresses``, ``routes4``, ``routes6`` and
    ``rules``, and ``resolv.conf``. Raises :class:`UserError` for a network that this cannot
    describe.
    """
    if any(rule.get("priority") not in _COMMON_RULES for rule in facts["rules"]):
        raise _unknown("it uses policy routing (ip rule)")
    interfaces = {entry["ifname"]: entry for entry in facts["addresses"]}
    defaults = {"routes4": "0.0.0.0/0", "routes6": "::/0"}
    routes = [
        {**route, "dst": default if route["dst"] == "default" else route["dst"]}
        for name, default in defaults.items()
        for route in facts[name]
    ]
    for route in routes:
        device = interfaces.get(route.get("dev", ""), {})
        if route["dst"] in defaults.values() and not _is_card(device):
            raise _unknown(f"{route.get('dev', 'several interfaces')} has the default route")
    cards = {name: entry for name, entry in interfaces.items() if _is_card(entry)}
    ethernets = {
        name: card
        for name, entry in cards.items()
        if (card := _card(entry, [route for route in routes if route.get("dev") == name]))
    }
    servers, search = _names(facts["resolv.conf"])
    for card in ethernets.values():
        if not card["dhcp4"] and servers:
            card["nameservers"] = {"addresses": servers, "search": search}
    return {"version": 2, "ethernets": ethernets}


def _is_card(entry: Mapping[str, Any]) -> bool:
    return entry.get("link_type") == "ether" and "linkinfo" not in entry


def _card(entry: Mapping[str, Any], routes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the configuration of a network card, or {} if it has none."""
    addresses = [
        address
        for address in entry.get("addr_info", ())
        if address.get("scope") not in ("link", "host")
    ]
    if not addresses:
        return {}
    static = [
        address
        for address in addresses
        if not address.get("dynamic") and not address.get("temporary")
    ]
    if peer := next((address["address"] for address in static if "address" in address), None):
        raise _unknown(f"{entry['ifname']} has a point-to-point address ({peer})")
    dynamic_families = {address["family"] for address in addresses if address.get("dynamic")}
    is_advertised = any(route.get("protocol") == "ra" for route in routes)
    card: dict[str, Any] = {
        "match": {"macaddress": entry.get("permaddr", entry["address"])},
        "dhcp4": "inet" in dynamic_families,
        "accept-ra": "inet6" in dynamic_families or is_advertised,
    }
    if static:
        card["addresses"] = [f"{address['local']}/{address['prefixlen']}" for address in static]
        if entry["mtu"] != 1500 and not card["dhcp4"]:
            card["mtu"] = entry["mtu"]
    if card["dhcp4"]:  # the same identity in memory and after the installation
        card["dhcp-identifier"] = "mac"
        # dhclient does not mark its routes.
        routes = [route for route in routes if route["dst"] != "0.0.0.0/0"]
    if described := list(_routes(routes)):
        card["routes"] = described
    return card


def _routes(routes: Sequence[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    for route in routes:
        target = route["dst"]
        if route.get("protocol") in _AUTOMATIC or target.startswith(("fe80:", "ff00:")):
            continue
        flags = set(route.get("flags", ()))
        if route.get("type", "unicast") != "unicast" or "via" in route or flags - _KNOWN_FLAGS:
            raise _unknown(f"the route to {target} is of an uncommon kind")
        described = {"to": target}
        if "gateway" in route:
            described["via"] = route["gateway"]
        else:
            described["scope"] = "link"
        if "onlink" in flags:
            described["on-link"] = True
        if route.get("metric", _IPV6_METRIC) != _IPV6_METRIC:
            described["metric"] = route["metric"]
        yield described


def _names(resolv_conf: str) -> tuple[list[str], list[str]]:
    """Return the name servers and the search domains."""
    servers = re.findall(r"(?m)^nameserver\s+(\S+)", resolv_conf)
    search = re.findall(r"(?m)^search\s+(.*)", resolv_conf)
    return (
        # Link-local ones come from routers.
        [server for server in servers if not server.startswith("127.") and "%" not in server],
        [domain for line in search for domain in line.split() if domain != "."],
    )


def _unknown(reason: str) -> UserError:
    return UserError(f"cannot copy the server's network configuration: {reason}", hint=_HINT)
