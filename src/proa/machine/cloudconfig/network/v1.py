"""Translate version 1, cloud-init's own format: a list of devices with their subnets.

Source: cloud-init's "Networking config Version 1" and its JSON schema.
"""

from __future__ import annotations

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section
from proa.machine.cloudconfig.document.types import keys_of, list_of
from proa.machine.cloudconfig.network import draft
from proa.machine.cloudconfig.network.draft import MOVED, Draft, add, text_of, words
from proa.machine.cloudconfig.network.links import LinkProblems
from proa.machine.cloudconfig.network.netplan import USE_NETWORKD, Netplan
from proa.machine.cloudconfig.network.values import FLAG, choice, entry, require

_SUBNETS: dict[str, Draft] = {
    "dhcp": {"dhcp4": True},
    "dhcp4": {"dhcp4": True},
    "dhcp6": {"dhcp6": True},
    "ipv6_dhcpv6-stateful": {"dhcp6": True, "accept_ra": True},
    "ipv6_dhcpv6-stateless": {"accept_ra": True},  # networkd starts DHCPv6 if a router asks for it
    "ipv6_slaac": {"accept_ra": True},
    **{name: {} for name in ("static", "static4", "static6", "manual", "loopback")},
}


class _Subnet(Section):
    type = Key(choice(*_SUBNETS), "manual", "where the address comes from")
    control = Key(choice("manual", "auto", "hotplug"), "auto", "when the device comes up")
    address = netmask = prefix = broadcast = pointopoint = gateway = metric = MOVED
    dns_nameservers = dns_search = mtu = MOVED
    routes = draft.LIST
    ipv4 = ipv6 = draft.UNUSED
    scope = Ignored(USE_NETWORKD)


class _Device(Section):
    type = name = mac_address = mtu = wakeonlan = optional = MOVED
    accept_ra = Key(FLAG, None, "a subnet that needs router advertisements overrides it")
    subnets = Key(list_of(keys_of(_Subnet)), (), "addresses, routes and DNS")
    keep_configuration = Ignored("use critical in version 2")


class _Bond(_Device):
    bond_interfaces = params = MOVED


class _Bridge(_Device):
    bridge_interfaces = params = MOVED


class _Vlan(_Device):
    vlan_link = vlan_id = MOVED


class _Nameserver(Section):
    type = address = search = interface = MOVED


class _Top(Section):
    version = config = MOVED


_DEVICES = {
    "physical": _Device,
    "loopback": _Device,
    "bond": _Bond,
    "bridge": _Bridge,
    "vlan": _Vlan,
}
_REQUIRED = {"vlan": ("vlan_link", "vlan_id")}


def translate(root: Value, problems: LinkProblems) -> Netplan:
    config = _Top(root).at("config")
    config.strict = True
    network: Draft = {}
    devices: list[tuple[str, _Device, Draft]] = []
    nameservers: list[_Nameserver] = []
    for item in () if config.word == "disabled" else config.items():
        type = entry(item, "type")
        kind = type.word.strip()
        with problems.about(text_of(entry(item, "name"))):
            if kind == "nameserver":
                nameservers.append(_Nameserver(item))
            elif kind == "route":
                add(network, {"routes": [draft.route(item)]})
            elif not kind:
                item.reject('must be a mapping with a type (the key is "type", in lower case)')
            elif kind not in _DEVICES:
                type.reject(f"{type.quoted} is not supported; use {', '.join(_DEVICES)}")
            elif require(keys := _DEVICES[kind](item), "name", *_REQUIRED.get(kind, ())):
                devices.append((kind, keys, _device(kind, keys)))
    by_name = {text_of(keys.name): device for _, keys, device in devices} | {"": network}
    for server in nameservers:
        if (owner := by_name.get((server.at("interface").text() or "").strip())) is not None:
            add(owner, _dns(server.address, server.search))
        else:
            name = server.at("interface").quoted
            server.whole.warn(f"name servers are for {name}, which does not exist")
    for kind, keys, device in devices:
        draft.add_device(network, kind, keys.at("name"), keys.whole, device)
    return draft.document(problems, network)


def _device(kind: str, keys: _Device) -> Draft:
    device: Draft = {
        "mtu": keys.mtu or next((subnet.mtu for subnet in keys.subnets if subnet.mtu), None),
        "wakeonlan": keys.wakeonlan,
        "optional": keys.optional,
        "accept_ra": keys.accept_ra,
    }
    for subnet in keys.subnets:
        add(device, _subnet(subnet))
    mac = keys.mac_address
    if kind == "physical" and mac:
        return device | {"match": {"macaddress": mac}, "set_name": keys.name}
    if isinstance(keys, _Vlan):
        device |= {"link": keys.vlan_link, "id": keys.vlan_id}
    elif isinstance(keys, _Bond | _Bridge):
        params = draft.parameters(kind, draft.split(keys.at("params"), "")[1])
        ports = words(keys.at(f"{kind}_interfaces")) + words(params.pop("ports", None))
        own_mac = params.pop("mac_address" if kind == "bond" else "hw", None)
        return device | {"interfaces": ports, "parameters": params, "macaddress": mac or own_mac}
    return device | {"macaddress": mac}


def _subnet(keys: _Subnet) -> Draft:
    require(keys, "type")
    if keys.type.startswith("static") and "address" not in keys:
        keys.whole.reject(f"is {keys.type} but has no address")
    method = _SUBNETS[keys.type]
    netmask = keys.netmask or keys.prefix
    return {
        **method,
        **{f"{n}_overrides": {"route_metric": keys.metric} for n in method if n != "accept_ra"},
        **draft.address(keys.address, netmask, broadcast=keys.broadcast, peer=keys.pointopoint),
        **_dns(keys.dns_nameservers, keys.dns_search),
        "routes": [draft.default_route(keys.gateway, keys.metric), *map(draft.route, keys.routes)],
        "activation_mode": "manual" if keys.control == "manual" else None,
    }


def _dns(addresses: Value | None, search: Value | None) -> Draft:
    return {"nameservers": {"addresses": words(addresses), "search": words(search)}}
