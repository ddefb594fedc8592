"""Translate VMware's guestinfo variables: ``interface.0.name``, ``dns.server.0`` and others.

Source: coreos-cloudinit 1.14 (``-convert-netconf vmware``) and its documentation.
"""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.network import draft
from proa.machine.cloudconfig.network.draft import Draft, text_of
from proa.machine.cloudconfig.network.links import LinkProblems
from proa.machine.cloudconfig.network.netplan import Netplan
from proa.machine.cloudconfig.network.values import FLAG, NOTHING

Variables = dict[str, Value]

_INDEX = "(0|[1-9][0-9]{0,2})"
_KNOWN = re.compile(
    rf"interface\.{_INDEX}\.(name|mac|dhcp|role|ip\.{_INDEX}\.address"
    rf"|route\.{_INDEX}\.(gateway|destination))|dns\.(server|domain)\.{_INDEX}"
)
# Read by sources/vmware.py: the hostname and the cloud-config.
_ELSEWHERE = re.compile(r"hostname|coreos\.config\.(data|data\.encoding|url)|userdata.*|metadata.*")


def translate(root: Value, problems: LinkProblems) -> Netplan:
    variables: Variables = {}
    for word, node in root.entries():
        name = word.text.strip().lower().removeprefix("guestinfo.")
        value = root.below(node, printable(name))
        if _KNOWN.fullmatch(name):
            variables[name] = value
        elif not _ELSEWHERE.fullmatch(name):
            value.advise("is not a known variable; ignored")
    dns = {
        key: [group[""] for _, group in _numbered(root, variables, f"dns.{name}")]
        for key, name in (("addresses", "server"), ("search", "domain"))
    }
    network: Draft = {"nameservers": dns}
    for at, group in _numbered(root, variables, "interface"):
        if device := _device(at, group):
            if device["addresses"]:  # these interfaces get the name servers, as on CoreOS
                device["nameservers"] = dns
                network["nameservers"] = None
            mac = re.sub("[^0-9a-f]", "", text_of(group.get("mac")).lower())
            id = text_of(group.get("name")) or (f"mac-{mac}" if mac else "any")
            draft.add_device(network, "physical", group.get("name", at).part(id), at, device)
    return draft.document(problems, network)


def _numbered(at: Value, variables: Variables, name: str) -> list[tuple[Value, Variables]]:
    """Return the position and the variables of ``name.0``, those of ``name.1``, and so on."""
    groups: dict[int, Variables] = {}
    for full, value in variables.items():
        if full.startswith(f"{name}."):
            number, _, rest = full.removeprefix(f"{name}.").partition(".")
            groups.setdefault(int(number), {})[rest] = value
    return [
        (at.below(next(iter(group.values())).node, f"{name}.{number}"), group)
        for number, group in sorted(groups.items())
    ]


def _device(at: Value, group: Variables) -> Draft | None:
    dhcp = FLAG.read(group.get("dhcp", NOTHING))
    addresses = [ip["address"] for _, ip in _numbered(at, group, "ip") if ip["address"].text()]
    routes = []
    for place, route in _numbered(at, group, "route"):
        if missing := {"gateway", "destination"} - route.keys():
            place.reject(f"has no {missing.pop()}")
        elif route["destination"].text():
            routes.append(
                draft.mapping(place, {"to": route["destination"], "via": route["gateway"]})
            )
    static = bool(addresses or routes)
    if dhcp and static:
        group["dhcp"].advise("is ignored: there are addresses or routes")
    elif not dhcp and not static:
        at.advise("has no addresses and no dhcp; ignored")
        return None
    return {
        # Without name and MAC address, it applies to all cards, as on CoreOS.
        "match": draft.mapping(at, {"name": group.get("name"), "macaddress": group.get("mac")}),
        "dhcp4": not static,
        "dhcp6": not static,
        "addresses": addresses,
        "routes": routes,
    }
