"""Read the interfaces of a netplan document, and check them together."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from proa.machine.cloudconfig.document import Problem, printable
from proa.machine.cloudconfig.document.parse import Node, Table
from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.network import netplan, values
from proa.machine.cloudconfig.network.netplan import Bond, Bridge, Ethernet, Route, Vlan

MAX_LINKS = 512
MAX_ITEMS = 1000
"""Most addresses, routes and rules of one description, together."""


class LinkProblems(Problems):
    """Problems, with the IDs of the links that have errors. ``None`` is the whole description."""

    def __init__(self) -> None:
        super().__init__()
        self.broken: set[str | None] = set()
        self._link: str | None = None

    @contextmanager
    def about(self, id: str) -> Iterator[None]:
        self._link = id
        yield
        self._link = None

    def add(self, node: Node, problem: Problem) -> None:
        super().add(node, problem)
        if problem.level == "error":
            self.broken.add(self._link)


class Link:
    """An interface. Others refer to it by ``id``, and its problems are reported ``at``."""

    def __init__(self, id: str, at: Value, keys: netplan.Device) -> None:
        self.id = id
        self.at = at
        self.keys = keys
        self.match = keys.match if isinstance(keys, Ethernet) else None
        self.rename = keys.set_name if isinstance(keys, Ethernet) else None
        self.ports = keys.interfaces if isinstance(keys, Bond | Bridge) else ()
        self.parent = keys.link if isinstance(keys, Vlan) else None
        self.below = (self.parent,) if self.parent else self.ports
        self.routes = [route for route in (keys.gateway4, keys.gateway6, *keys.routes) if route]

    @property
    def present_name(self) -> str | None:
        """The name before renaming, if it is known."""
        name = self.match.name if self.match else self.id
        return None if set(name or "") & set("*?[") else name

    @property
    def addressed(self) -> bool:
        return bool(self.keys.addresses) or self.is_dynamic(4) or self.is_dynamic(6)

    def is_dynamic(self, version: int) -> bool:
        """Return True if addresses of an IP version may come from DHCP or a router."""
        return self.keys.dhcp4 if version == 4 else self.keys.dhcp6 or bool(self.keys.accept_ra)

    def reaches(self, route: Route) -> bool:
        """Return True if a route has no gateway, or one in a static network of this link."""
        via = route.via
        return not via or any(
            via in a.interface.network or via == a.peer for a in self.keys.addresses
        )

    def is_on_link(self, route: Route) -> bool:
        """Return whether to mark a gateway as on-link. One outside all networks needs that."""
        via = route.via
        if not via or via.is_unspecified:  # 0.0.0.0 means none
            return False
        if route.on_link or via.is_link_local or self.reaches(route):
            return bool(route.on_link)
        if self.is_dynamic(via.version):
            # The lease may not cover the gateway, and if it does, the mark is harmless. Without
            # static addresses, networkd sets it by itself.
            return bool(self.keys.addresses) and route.on_link is None
        return True


def read(document: netplan.Netplan, problems: LinkProblems) -> list[Link]:
    """Return the links that can be configured."""
    links = list(_described(document, problems))
    link_ids = {link.id for link in links}
    implied = {id: link.at for link in links for id in link.below if id not in link_ids}
    links += [Link(id, at, Ethernet(values.NOTHING)) for id, at in implied.items()]
    routes = document.routes if isinstance(document, netplan.Translated) else ()
    items = sum(len((*k.routes, *k.keys.addresses, *k.keys.routing_policy)) for k in links)
    if len(links) > MAX_LINKS:
        links[MAX_LINKS].at.error(f"there are more than {MAX_LINKS} links")
    elif links and items + len(routes) > MAX_ITEMS:
        links[-1].at.error(f"there are more than {MAX_ITEMS} addresses, routes and rules")
    else:
        _report_contradictions(links)
    if None in problems.broken:
        return []
    links = _without(problems.broken, links)
    for route in routes:
        _assign(route, links, guess=not problems.broken)
    masters = {port: link.id for link in links for port in link.ports}
    for link in links:
        if link.id in masters:
            _make_port(link, masters[link.id])
        _warn(link)
    return links


def _described(document: netplan.Netplan, problems: LinkProblems) -> Iterator[Link]:
    for kind, section in netplan.KINDS.items():
        mapping = document.at(kind)
        for key, node in getattr(document, kind):
            word = mapping.part(key.text, key)
            value = mapping.below(node, printable(key.text))
            if key.repeats:
                value.advise("is there twice; the last one applies")
            if key.text == "renderer":
                netplan.RENDERER.read(value)
                continue
            with problems.about(key.text.strip()):
                value.strict = not isinstance(value.node, Table)  # otherwise, the rows decide
                keys = section(value)
                complete = section is not Vlan or values.require(keys, "id", "link")
                id = (values.ID if "match" in keys else values.NAME).read(word)
            if id and (complete or id in problems.broken):
                yield Link(id, word, keys)


def _report_contradictions(links: list[Link]) -> None:
    by_id: dict[str, Link] = {}
    by_name: dict[str, Link] = {}
    masters: dict[str, str] = {}
    vlans: dict[tuple[str, int], Link] = {}
    for link in links:
        name = link.rename or link.present_name
        if by_id.setdefault(link.id, link) is not link:
            link.at.error(f'"{link.id}" is defined twice')
        elif name and by_name.setdefault(name, link) is not link:
            link.at.error(f'two links would have the name "{name}"')
        for port in link.ports:
            if masters.setdefault(port, link.id) != link.id:
                link.at.error(f'"{port}" cannot be a port of "{masters[port]}" and "{link.id}"')
        tag = link.keys.id if isinstance(link.keys, Vlan) else None
        if link.parent and tag is not None and vlans.setdefault((link.parent, tag), link) != link:
            link.at.error(f'"{link.parent}" has VLAN {tag} twice')
    if below := {link.id: link.below for link in links if link.below}:
        from graphlib import CycleError, TopologicalSorter

        try:
            TopologicalSorter(below).prepare()
        except CycleError as error:
            for id in error.args[1]:
                by_id[id].at.error(f'"{id}" depends on itself')


def _without(broken: set[str | None], links: list[Link]) -> list[Link]:
    """Leave out broken links, those on top of them, and those that only carry them.

    Their cards then use DHCP. So do all cards if no link with an address remains.
    """
    gone = [link for link in links if link.id in broken]
    while gone:
        ids = {link.id for link in gone}
        links = [link for link in links if link.id not in ids]
        idle = {id for k in gone for id in k.below} - {id for k in links for id in k.below}
        gone = [k for k in links if ids & {*k.below} or (k.id in idle and not k.addressed)]
        for link in gone:
            link.at.warn(f'"{link.id}" is left out: it belongs to an interface with an error')
    return links if not broken or any(k.addressed and k.id != "lo" for k in links) else []


def _assign(route: Route, links: list[Link], guess: bool) -> None:
    """Add a route to the link that reaches its gateway, or else to the first with an address."""
    version = route.to.version if route.to else 4
    as_written = sorted(links, key=lambda k: (n.line, n.column) if (n := k.at.node) else ())
    having = [
        link
        for link in as_written
        if (link.keys.dhcp4 if version == 4 else link.keys.dhcp6)
        or any(address.interface.version == version for address in link.keys.addresses)
    ]
    if near := [link for link in having if link.reaches(route)]:
        near[0].routes.append(route)
    elif having and guess:
        having[0].routes.append(route)
        message = f"no device reaches the gateway {route.via}"
        route.whole.warn(f'{message}; the route is assigned to "{having[0].id}"')
    else:
        route.whole.warn(f"the route to {route.to} needs a device with an address; ignored")


def _make_port(link: Link, master: str) -> None:
    """Remove the settings that the kernel would not use."""
    link.routes = []
    for name, row in netplan.Addressing.rows.items():
        if getattr(link.keys, name) != row.default:
            setattr(link.keys, name, row.default)
            ignored = (
                f'its own addresses, routes and DNS settings are ignored; set them on "{master}"'
            )
            link.at.warn(f'"{link.id}" is a port of "{master}": {ignored}')


def _warn(link: Link) -> None:
    """Warn about settings that probably do not have the intended effect."""
    keys = link.keys
    # With a /32 or /128 address, the gateway is always outside.
    single = any(address.interface.network.num_addresses == 1 for address in keys.addresses)
    for route in () if single else link.routes:
        assumed = link.is_on_link(route) and not route.on_link
        if assumed and route.via and not link.is_dynamic(route.via.version):
            message = f'the gateway {route.via} is outside all networks of "{link.id}"'
            link.at.warn(f"{message}; assuming that it is on this link")
    if not keys.dhcp4:
        keys.dhcp4_overrides.whole.advise("is ignored: add dhcp4: true")
    if not keys.dhcp6:
        keys.dhcp6_overrides.whole.advise("is ignored: add dhcp6: true")
    if "lo" in link.ports:
        link.at.warn('"lo" is the loopback and cannot be a port')
    if isinstance(keys, Bond) and keys.parameters.primary not in (None, *link.ports):
        keys.parameters.at("primary").advise("is ignored: name one of the ports")
    if isinstance(keys, Bridge):
        for port, _ in (*keys.parameters.path_cost, *keys.parameters.port_priority):
            if port not in link.ports:
                link.at.warn(f'the settings for "{port}" are ignored: add it to "{link.id}"')
    if not (link.match and (link.match.macaddress or link.match.driver)):
        for name in {"set_name", "wakeonlan"} & keys.values().keys():
            keys.at(name).advise("may have no effect: select the card by its MAC address")
