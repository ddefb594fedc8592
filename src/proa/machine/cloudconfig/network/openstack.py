"""Translate OpenStack's ``network_data.json``: links, the networks on them, and services.

Source: nova's JSON schema of it, and what cloud-init makes of it. Interfaces are found by their
MAC addresses; the ids in the file are names of the host's devices and mean nothing here.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import keys_of, list_of, table
from proa.machine.cloudconfig.network import draft
from proa.machine.cloudconfig.network.draft import MOVED, UNUSED, Draft, text_of, words
from proa.machine.cloudconfig.network.links import LinkProblems
from proa.machine.cloudconfig.network.netplan import Netplan
from proa.machine.cloudconfig.network.values import choice, entry, require

_STATIC: dict[str, Draft] = {
    "ipv4": {},
    "static": {},
    # A static address disables router advertisements, unless another network needs them.
    "ipv6": {"accept_ra": False},
    "static6": {"accept_ra": False},
}
_TYPES = _STATIC | {
    "ipv4_dhcp": {"dhcp4": True},
    "ipv6_dhcp": {"dhcp6": True, "accept_ra": True},
    "ipv6_dhcpv6-stateful": {"dhcp6": True, "accept_ra": True},
    "ipv6_dhcpv6-stateless": {"accept_ra": True},
    "ipv6_slaac": {"accept_ra": True},
}


class _Service(Section):
    type = address = MOVED


def _nameserver(keys: _Service) -> Value | None:
    if text_of(keys.type).lower() == "dns":
        return keys.address
    keys.whole.advise(f"has the unknown type {keys.at('type').quoted}; ignored")
    return None


_SERVICES = Key(list_of(table(_Service, _nameserver)), (), "name servers")


class _Network(Section):
    type = Key(choice(*_TYPES), "ipv4_dhcp", "where the address comes from")
    link = ip_address = netmask = gateway = dns_nameservers = MOVED
    routes = draft.LIST
    services = _SERVICES
    id = network_id = neutron_network_id = metadata = UNUSED


class _Link(Section):
    id = type = name = mtu = ethernet_mac_address = MOVED
    vif_id = neutron_port_id = UNUSED


class _Vlan(_Link):
    vlan_link = vlan_id = vlan_mac_address = MOVED


class _Top(Section):
    links = networks = draft.LIST
    services = _SERVICES


def translate(root: Value, problems: LinkProblems) -> Netplan:
    top = _Top(root)
    names = _names(top.links)
    addressing: dict[str, Draft] = {id: {} for id in names}
    for item in top.networks:
        link = entry(item, "link")
        with problems.about(names.get(text_of(link), "")):
            more = table(_Network, _network).read(item)
        if more and text_of(link) in names:
            draft.add(addressing[text_of(link)], more)
        elif more:
            item.warn(f"a network is on the link {link.quoted}, which does not exist; ignored")
    network: Draft = {"nameservers": {"addresses": list(top.services)}}
    for item in top.links:
        id = _text(item, "id")
        kind = _text(item, "type").lower()
        with problems.about(names[id]):
            device = _device(item, kind, names)
        if device:
            virtual = kind in ("bond", "vlan")
            name = entry(item, "name" if virtual and _text(item, "name") else "id").part(names[id])
            draft.add_device(network, kind if virtual else "", name, item, device | addressing[id])
    return draft.document(problems, network)


def _text(item: Value, name: str) -> str:
    return text_of(entry(item, name))


def _names(links: Sequence[Value]) -> dict[str, str]:
    """Return the interface name for each link ID."""
    names = {_text(link, "id"): _text(link, "id") for link in links}
    used: set[str] = set()
    for kind in ("bond", "vlan"):
        for number, link in enumerate(k for k in links if _text(k, "type").lower() == kind):
            name = _text(link, "name") or f"bond{number}"
            if kind == "vlan" and not _text(link, "name"):
                below = names.get(_text(link, "vlan_link"), "")
                tag = _text(link, "vlan_id")
                name = f"{below}.{tag}" if below.startswith("bond") else f"vlan{tag}"
            if name in used:  # the same VLAN on another card
                name = f"{name}.{number}"
            used.add(name)
            names[_text(link, "id")] = name
    return names


def _device(item: Value, kind: str, names: Mapping[str, str]) -> Draft | None:
    def name_of(id: Value) -> Value:
        if text_of(id) not in names:
            id.error(f"{id.key}: there is no link {id.quoted}")
        return id.part(names.get(text_of(id), text_of(id)))

    item, options = draft.split(item, "bond_" if kind == "bond" else ())
    keys = keys_of(_Vlan if kind == "vlan" else _Link).read(item)
    if not keys or not require(keys, "id", *(("vlan_link", "vlan_id") if kind == "vlan" else ())):
        return None
    mac = keys.ethernet_mac_address
    device: Draft = {"mtu": keys.mtu}
    require(keys, "type")
    if kind == "bond":
        params = draft.parameters(kind, options)
        ports = [name_of(port) for port in words(params.pop("links", None)) if port.text()]
        if text_of(params.get("primary")):
            params["primary"] = name_of(params["primary"])
        return device | {"macaddress": mac, "interfaces": ports, "parameters": params}
    if isinstance(keys, _Vlan):
        device["macaddress"] = keys.vlan_mac_address or mac
        return device | {"link": name_of(keys.at("vlan_link")), "id": keys.vlan_id}
    if mac:
        return device | {"match": {"macaddress": mac}, "set_name": keys.name}
    if not keys.name:
        item.reject("has no ethernet_mac_address")
    return device | {"match": {"name": keys.name}}


def _network(keys: _Network) -> Draft:
    require(keys, "link", "type")
    static = keys.type in _STATIC
    if static and "ip_address" not in keys:
        keys.whole.reject(f"is {keys.type} but has no ip_address")
    return {
        **_TYPES[keys.type],
        **draft.address(keys.ip_address if static else None, keys.netmask),
        "routes": [draft.default_route(keys.gateway), *map(draft.route, keys.routes)],
        "nameservers": {"addresses": [*words(keys.dns_nameservers), *keys.services]},
    }
