"""Render a network as files for systemd-networkd, udev and systemd-resolved.

File names come from the IDs of the links, so that the same network always gives the same files. An
exact match comes before a pattern, because networkd uses the first file that matches.

Format: systemd.network(5), systemd.netdev(5), systemd.link(5), resolved.conf(5) of systemd 257.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from proa.machine.cloudconfig.network.model import (
    Addressing,
    Assigned,
    Description,
    DhcpOptions,
    Link,
    Match,
    Route,
    Rule,
    is_outside,
)
from proa.machine.system.record import dataclass

Setting = tuple[str, object]
"""A key and its value. Settings with the value ``None`` or "" are left out."""
Section = tuple[str, list[Setting]]

# The page is docs/guides/network.md. Another text here would change every machine's network files.
_HEAD = (
    "# From this machine's network description (docs/network.md), written anew when it changes.\n"
)

# The settings of systemd's 99-default.link, except for the name.
_DEFAULT_LINK: list[Setting] = [
    ("AlternativeNamesPolicy", "database onboard slot path mac"),
    ("MACAddressPolicy", "persistent"),
]
_DEFAULT_NAMES: Setting = ("NamePolicy", "keep kernel database onboard slot path")


@dataclass(frozen=True)
class NetworkFile:
    """A file with a path relative to ``/etc`` or ``/run``, like ``systemd/network/…``."""

    path: str
    content: str


def render(network: Description) -> tuple[NetworkFile, ...]:
    """Return the files that configure a network, sorted by path."""
    files = [file for link in network.links for file in _files(link, network)]
    if network.nameservers or network.search:
        resolve = ("Resolve", _names(network.nameservers, network.search))
        files.append(NetworkFile("systemd/resolved.conf.d/10-proa.conf", _text([resolve])))
    return tuple(sorted(files, key=lambda file: file.path))


def _files(link: Link, network: Description) -> Iterator[NetworkFile]:
    exact = link.match is None or link.match.exact
    stem = f"systemd/network/{10 if exact else 15}-proa-{link.id}"
    if link.kind == "loopback" and link.addressing == Addressing():
        return  # no configuration needed
    if link.rename or link.card or link.wake_on_lan:
        yield NetworkFile(f"{stem}.link", _text(_link(link)))
    if not link.preexisting:
        yield NetworkFile(f"{stem}.netdev", _text(_netdev(link)))
    yield NetworkFile(f"{stem}.network", _text(_network(link, network)))


# Files for udev.


def _link(link: Link) -> list[Section]:
    """Return the settings for udev, with all defaults, because it reads only one file."""
    name = link.id if link.card else link.rename
    match = Match(mac=link.card) if link.card else link.match or Match(link.id)
    settings: list[Setting] = [
        ("Name", name) if name else _DEFAULT_NAMES,
        *_DEFAULT_LINK,
        ("WakeOnLan", "magic" if link.wake_on_lan else None),
    ]
    return [("Match", _match(match, "OriginalName", match.name)), ("Link", settings)]


def _netdev(link: Link) -> list[Section]:
    settings: list[Setting] = [("Name", link.id), ("Kind", link.kind), ("MACAddress", link.mac)]
    return [
        ("NetDev", settings),
        ("VLAN", [("Id", link.vlan_id if link.kind == "vlan" else None)]),
        (link.kind.title(), list(link.parameters)),
    ]


# Files for networkd.


def _network(link: Link, network: Description) -> list[Section]:
    masters = [other for other in network.links if link.id in other.members]
    vlans = [other for other in network.links if other.parent == link.id]
    addressing = link.addressing
    dhcp = {(True, True): "yes", (True, False): "ipv4", (False, True): "ipv6"}
    # A bridge has no carrier without ports, but services must be able to listen on it.
    without_carrier = link.ignore_carrier or link.kind in ("bridge", "dummy")
    settings: list[Setting] = [
        *((other.kind.title(), other.id) for other in masters),
        *(("PrimarySlave", True) for other in masters if other.primary == link.id),
        *(("VLAN", other.id) for other in vlans),
        ("DHCP", dhcp.get((addressing.dhcp4, addressing.dhcp6))),
        # A port has no addresses, because its master has them.
        ("LinkLocalAddressing", False if masters else _link_local(addressing.link_local)),
        ("IPv6AcceptRA", addressing.accept_ra),
        ("IPv6PrivacyExtensions", addressing.ipv6_privacy),
        ("IPv6MTUBytes", addressing.ipv6_mtu),
        ("KeepConfiguration", addressing.critical or None),
        ("ConfigureWithoutCarrier", without_carrier or None),
        *_names(addressing.nameservers, addressing.search),
    ]
    of_ports = [setting for other in masters for setting in other.ports]
    return [
        ("Match", _network_match(link)),
        ("Link", _link_of_network(link, bool(masters))),
        ("Network", settings),
        *_dhcp(link),
        *(("Address", _address(assigned)) for assigned in addressing.addresses),
        *(("Route", _route(route, addressing)) for route in addressing.routes),
        *(("RoutingPolicyRule", _rule(rule)) for rule in addressing.rules),
        ("Bridge", [(key, value) for id, key, value in of_ports if id == link.id]),
    ]


def _network_match(link: Link) -> list[Setting]:
    if link.match is None:
        return [("Name", link.id)]
    if not link.rename:
        return _match(link.match, "Name", link.match.name)
    # Match the MAC address even if renaming failed. Without one, match the new name.
    return _match(link.match, "Name", "" if link.match.mac else link.rename)


def _match(match: Match, name_key: str, name: str) -> list[Setting]:
    if not (match.mac or match.driver or name):
        return [("Type", "ether"), ("Kind", "!*")]
    return [
        # The permanent one: VLANs, bonds and bridges take over the MAC address of a port, and a
        # bond changes those of its ports.
        ("PermanentMACAddress", match.mac),
        ("Driver", " ".join(match.driver)),
        (name_key, name),
    ]


def _link_of_network(link: Link, is_port: bool) -> list[Setting]:
    addressing = link.addressing
    required: object = None
    if link.optional or (link.kind == "bridge" and not link.members):
        required = False
    elif (
        not (is_port or addressing.dynamic or addressing.addresses) and addressing.link_local == ()
    ):
        required = "carrier"  # the boot must not wait for an address
    return [
        ("MTUBytes", link.mtu),
        ("MACAddress", link.mac if link.preexisting else None),
        ("ActivationPolicy", link.activation),
        ("RequiredForOnline", required),
    ]


def _link_local(families: tuple[str, ...] | None) -> object:
    return None if families is None else len(families) == 2 or next(iter(families), False)


def _dhcp(link: Link) -> Iterator[Section]:
    addressing = link.addressing
    for version, enabled, configured in (
        (4, addressing.dhcp4, addressing.dhcp4_options),
        (6, addressing.dhcp6, addressing.dhcp6_options),
    ):
        if not enabled:
            continue
        options = configured or DhcpOptions()
        # As for interfaces without a description (~proa-dhcp.network).
        settings: list[Setting] = [("UseDomains", options.use_domains or "yes")]
        if version == 4:
            settings += [
                ("UseMTU", link.mtu is None and options.use_mtu is not False),
                ("UseRoutes", options.use_routes),
                ("ClientIdentifier", "mac" if addressing.dhcp_by_mac else None),
            ]
        settings += [
            ("UseDNS", options.use_dns),
            ("UseNTP", options.use_ntp),
            ("UseHostname", options.use_hostname),
            ("SendHostname", options.send_hostname),
            ("Hostname", options.hostname),
            ("RouteMetric", options.route_metric),
        ]
        yield f"DHCPv{version}", settings


def _address(assigned: Assigned) -> list[Setting]:
    interface, peer = assigned.interface, assigned.peer
    return [
        ("Address", interface),
        ("Peer", f"{peer}/{interface.network.prefixlen}" if peer else None),
        ("Broadcast", assigned.broadcast),
        ("Label", assigned.label),
        ("PreferredLifetime", 0 if assigned.deprecated else None),
    ]


def _route(route: Route, addressing: Addressing) -> list[Setting]:
    return [
        ("Destination", route.to),
        ("Gateway", route.via),
        ("GatewayOnLink", (route.via and route.on_link) or is_outside(route, addressing) or None),
        ("Metric", route.metric),
        ("Table", route.table),
        ("Scope", route.scope),
        ("Type", route.type),
        ("MTUBytes", route.mtu),
        ("PreferredSource", route.source),
        ("InitialCongestionWindow", route.congestion_window),
        ("InitialAdvertisedReceiveWindow", route.receive_window),
    ]


def _rule(rule: Rule) -> list[Setting]:
    return [
        ("From", rule.source),
        ("To", rule.to),
        ("Table", rule.table),
        ("Priority", rule.priority),
        ("FirewallMark", rule.mark),
        ("TypeOfService", rule.type_of_service),
        ("Family", "both" if rule.source is None and rule.to is None else None),
    ]


def _names(nameservers: Iterable[object], search: Iterable[str]) -> list[Setting]:
    return [*(("DNS", server) for server in nameservers), ("Domains", " ".join(search))]


# Text.


def _text(sections: Iterable[Section]) -> str:
    """Return the content of a file, without settings that have no value and empty sections."""
    blocks = []
    for name, settings in sections:
        lines = [_line(key, value) for key, value in settings if value is not None and value != ""]
        if lines:
            blocks.append(f"[{name}]\n" + "".join(lines))
    return _HEAD + "\n".join(blocks)


def _line(key: str, value: object) -> str:
    text = {True: "yes", False: "no"}[value] if isinstance(value, bool) else str(value)
    if not text.isprintable() or not text.isascii() or text.endswith("\\"):
        raise ValueError("unchecked value")  # a bug in a reader; see values
    return f"{key}={text}\n"
