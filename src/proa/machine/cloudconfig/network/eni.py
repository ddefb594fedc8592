"""Translate Debian's ``/etc/network/interfaces``, like coreos-cloudinit and ifupdown.

Source: interfaces(5), and coreos-cloudinit 1.14 (``-convert-netconf debian``). Routes and addresses
are the same as there, and what it ignored silently causes a warning. As there, an interface without
``auto`` comes up too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from proa.machine.cloudconfig.document import Refused, printable
from proa.machine.cloudconfig.document.parse import Text, canonical
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section
from proa.machine.cloudconfig.network import draft, values
from proa.machine.cloudconfig.network.draft import MOVED, Draft, text_of, words
from proa.machine.cloudconfig.network.links import LinkProblems
from proa.machine.cloudconfig.network.netplan import ROUTE, USE_NETWORKD, Netplan

MAX_SIZE = 128 * 1024
"""Longest file in characters."""

Line = list[Value]
"""The words of a line."""

_METHODS = {
    "inet": ("static", "dhcp", "manual", "loopback"),
    "inet6": ("static", "dhcp", "auto", "manual", "loopback"),
}
_STANZAS = ("iface", "auto", "no-auto-down", "no-scripts")
_IGNORED = {
    **dict.fromkeys(("source", "source-directory"), "put all interfaces into this file"),
    **dict.fromkeys(("mapping", "rename"), "select the card with hwaddress"),
    "template": "repeat the options for each interface",
}
_UP = ("pre-up", "up", "post-up")
_HOOKS = (*_UP, "down", "pre-down", "post-down")
_OTHER_NAMES = {"dns_nameserver": "dns_nameservers", "slaves": "bond_slaves"}


class _Options(Section):
    """The options of a stanza, except for hooks and those of bonds and bridges."""

    address = netmask = gateway = broadcast = pointopoint = metric = hostname = mtu = MOVED
    dns_nameservers = dns_search = dns_domain = vlan_raw_device = vlan_id = MOVED
    hwaddress = Key(values.MAC, None, "selects a card, or sets the address", strict=True)
    accept_ra = privext = Key(values.number(0, 2).then(lambda _, n: n > 0), None, "0 is off")
    network = draft.UNUSED
    wpa_ssid = Ignored("run wpa_supplicant in a container", also="wpa_psk")
    scope = Ignored(
        USE_NETWORKD,
        also="""autoconf dad_attempts dad_interval preferred_lifetime leasehours leasetime vendor
        client media request_prefix dhcp ll_attempts ll_interval ethernet_wol""",
    )


class _Interface:
    """What all stanzas of an interface say."""

    def __init__(self, name: Value) -> None:
        self.name = name
        self.options: dict[str, Value] = {}
        self.device: Draft = {}

    @property
    def master(self) -> str:
        name = text_of(self.options.get("bond_master"))
        return "" if name.lower() == "none" else name

    @property
    def kind(self) -> str:
        if text_of(self.name) == "lo":
            return "loopback"
        if "vlan_raw_device" in self.options:
            return "vlan"
        # cloud-init repeats the options of a bond for each of its members.
        if "bond_slaves" in self.options or ("bond_mode" in self.options and not self.master):
            return "bond"
        if "bridge_ports" in self.options:
            return "bridge"
        return "vlan" if "." in self.name.word else "physical"


def translate(text: str, problems: LinkProblems) -> Netplan:
    if len(text) > MAX_SIZE:
        raise Refused(f"the interfaces file is larger than {MAX_SIZE // 1024} KiB")
    interfaces: dict[str, _Interface] = {}
    for head, *body in _stanzas(text, problems):
        label = head[1] if len(head) > 1 else head[0]
        label.key = printable(text_of(label))
        name = text_of(label).partition(":")[0]  # an alias like eth0:1 begins with its interface
        with problems.about(name):
            if _is_supported(head):
                _add_stanza(interfaces.setdefault(name, _Interface(label.part(name))), head, body)
    for name, port in interfaces.items():
        if port.master and port.master in interfaces and interfaces[port.master].kind == "bond":
            draft.add(interfaces[port.master].device, {"interfaces": [port.name]})
        elif port.master:
            with problems.about(name):
                master = port.options["bond_master"]
                master.error(f"{master.key}: there is no bond {master.quoted}")
    network: Draft = {}
    for name, interface in interfaces.items():
        if name == "lo":  # Ubuntu's images list the name servers of all interfaces here
            network["nameservers"] = interface.device.pop("nameservers")
        with problems.about(name):
            device = interface.device | _keys_of_kind(interface, interfaces.get(interface.master))
        draft.add_device(network, interface.kind, interface.name, interface.name, device)
    return draft.document(problems, network)


# Stanzas.


def _lines(text: str, problems: LinkProblems) -> Iterator[Line]:
    """Yield the lines without comments. A backslash at the end joins the next line."""
    start = 1
    joined = ""
    for number, raw in enumerate(re.split("\r*\n|\r", f"{text}\n"), start=1):
        joined += raw.removesuffix("\\")
        if raw.endswith("\\"):
            continue
        matches = re.finditer(r"[^\s\ufeff\u200b]+", joined)
        line = [Value(problems, Text(m[0], start, m.start() + 1), strict=True) for m in matches]
        if line and not line[0].word.startswith("#"):
            yield line
        start = number + 1
        joined = ""


def _stanzas(text: str, problems: LinkProblems) -> Iterator[list[Line]]:
    """Yield the lines of each ``iface`` stanza."""
    stanzas: list[list[Line]] = []
    for line in _lines(text, problems):
        first = line[0]
        if first.word in (*_STANZAS, *_IGNORED) or first.word.startswith("allow-"):
            stanzas.append([line])
        elif stanzas:
            stanzas[-1].append(line)
        else:
            first.error(f"{first.quoted} is before the first iface or auto")
            return
    for stanza in stanzas:
        first = stanza[0][0]
        if first.word == "iface":
            yield stanza
        elif first.word in _IGNORED:
            first.warn(f"{first.word} is ignored: {_IGNORED[first.word]}")
        else:
            for stray, *_ in stanza[1:]:
                stray.warn(f"{stray.quoted} is ignored: put options below an iface line")


def _is_supported(head: Line) -> bool:
    if len(head) != 4:
        head[0].error("iface needs a name, a family and a method, like: iface eth0 inet dhcp")
    elif not (methods := _METHODS.get(head[2].word)):
        head[2].error(f"the family {head[2].quoted} is not supported; use inet or inet6")
    elif head[3].word not in methods:
        head[3].error(f"invalid config method {head[3].quoted}: not one of {', '.join(methods)}")
    return not any(word.rejected for word in head)


def _options(label: Value, lines: list[Line]) -> dict[str, Value]:
    options: dict[str, Value] = {}
    for word, *rest in lines:
        name = _OTHER_NAMES.get(canonical(word.word), canonical(word.word))
        if name == "hwaddress" and rest and rest[0].word == "ether":
            del rest[0]
        at = label.below((rest[0] if rest else word).node, printable(canonical(word.word)))
        if not rest:
            at.advise("has no value; ignored")
            continue
        if name in options and name in ("dns_nameservers", "dns_search"):
            rest.insert(0, options[name])
        elif name in options:
            at.advise("is there twice; the last one applies")
        options[name] = at.part(" ".join(map(text_of, rest)))
    return options


def _add_stanza(interface: _Interface, head: Line, body: list[Line]) -> None:
    label = head[1]
    version = 6 if head[2].word == "inet6" else 4
    method = head[3].word
    options = _options(label, [line for line in body if line[0].word not in _HOOKS])
    interface.options |= options
    keys = _Options(draft.split(draft.mapping(label, options), ("bond_", "bridge_"))[0])
    if method == "static":
        draft.add(interface.device, _static(label, version, keys))
    else:
        for name in ("address", "netmask", "broadcast", "pointopoint", "gateway"):
            keys.at(name).advise("is ignored: it needs the method static")
    if method == "dhcp":
        dhcp = {"hostname": keys.hostname, "route_metric": keys.metric}
        interface.device |= {f"dhcp{version}": True, f"dhcp{version}_overrides": dhcp}
    else:
        keys.at("hostname").advise("is ignored: it needs the method dhcp")
    search = words(keys.dns_domain) + words(keys.dns_search)
    common = {
        "accept_ra": (method == "auto" or None) if keys.accept_ra is None else keys.accept_ra,
        "ipv6_privacy": keys.privext,
        "mtu": keys.mtu,
        "macaddress": keys.hwaddress,
        "nameservers": {"addresses": words(keys.dns_nameservers), "search": search},
        "routes": [_hook(label, line) for line in body if line[0].word in _HOOKS],
    }
    draft.add(interface.device, common)


def _static(label: Value, version: int, keys: _Options) -> Draft:
    if not keys.address:
        label.reject("is static but has no address")
    elif (":" in keys.address.word) != (version == 6):
        label.reject(f"needs an IPv{version} address, not {keys.address.quoted}")
    options = {"broadcast": keys.broadcast, "peer": keys.pointopoint}
    return {
        **draft.address(
            keys.address, keys.netmask, label=label if ":" in label.word else None, **options
        ),
        "routes": [draft.default_route(keys.gateway, keys.metric)],
    }


# Commands that add routes. Options may come in any order, as with coreos-cloudinit.

_ADDS_ROUTE = re.compile(
    r"(\S*/)?(route (-A inet6 )?add|ip (-[46] )?(route|ro|r) (add|replace))"
    r" (?P<arguments>[^;&|]*)(\|\| (true|:)|(?P<more>.*))"
)
_DELETES_ROUTE = re.compile(r"(\S*/)?(route|ip) (\S+ ){0,2}(del|delete)( .*)?")
_ARGUMENTS = {"-net": "to", "-host": "to", "gw": "via"} | {
    name: name for name in ("via", "metric", "table", "netmask", "dev")
}


def _hook(label: Value, line: Line) -> Value | None:
    """Return the route that a command adds. Other commands are ignored."""
    hook = label.below(line[0].node, line[0].word)
    command = " ".join(map(text_of, line[1:]))
    if hook.word in _UP and (adding := _ADDS_ROUTE.fullmatch(command)):
        keys, unknown = _route(adding["arguments"].split())
        device = keys.pop("dev", text_of(label)).partition(":")[0]
        route = draft.mapping(hook, keys)
        if "via" in keys and all(keys.values()) and values.is_valid(ROUTE, route):
            if unknown or adding["more"]:
                hook.warn(f"{label.key}: only the route of the {hook.word} command is used")
            if device != text_of(label).partition(":")[0] and "$" not in device:
                hook.warn(f"{label.key}: dev is ignored; move the command to that interface")
            return route
    if not _DELETES_ROUTE.fullmatch(command):  # networkd deletes routes by itself
        instead = "only routes with a gateway are supported; run other commands in a unit"
        hook.warn(f"{label.key}: the {hook.word} command is ignored: {instead}")
    return None


def _route(arguments: list[str]) -> tuple[Draft, list[str]]:
    """Translate the arguments of ``route add`` or ``ip route add``; also return unknown ones."""
    keys: Draft = {}
    bare: list[str] = []
    rest = iter(arguments)
    for word in rest:
        if word in _ARGUMENTS:
            keys[_ARGUMENTS[word]] = next(rest, "")
        elif word == "onlink":
            keys["on_link"] = True
        else:
            bare.append(word)
    keys["to"] = keys.get("to") or (bare.pop(0) if bare else "")
    if netmask := keys.pop("netmask", ""):
        keys["to"] = f"{keys['to'].partition('/')[0]}/{netmask}"
    if keys.get("table") == "main":
        del keys["table"]
    return keys, bare


# Cards, VLANs, bonds and bridges.


def _keys_of_kind(interface: _Interface, bond: _Interface | None) -> Draft:
    kind = interface.kind
    device = interface.device
    own = {}
    for name, value in interface.options.items():
        owner = name.partition("_")[0]
        if name == "bond_master" or (bond and owner == "bond" != kind and name in bond.options):
            continue
        if owner == kind:
            own[name] = value
        elif owner in ("bond", "bridge", "vlan"):
            value.advise(f"is ignored: set it on a {owner}")
    if kind == "vlan":
        return _vlan(interface.name, own)
    if kind not in ("bond", "bridge"):
        # Clouds use this address to identify the network card that they call eth0.
        return {"card": device.get("macaddress") if kind == "physical" else None}
    parameters = draft.parameters(kind, own)
    parameters["primary"] = next(iter(words(parameters.get("primary"))), None)
    ports = words(parameters.pop("slaves" if kind == "bond" else "ports", None))
    if ports and ports[0].word in ("all", "regex"):
        ports[0].reject(f"needs the names of the ports; {ports[0].word} is not supported")
        ports = []
    return {
        "interfaces": [p for p in ports if p.word != "none"] + device.get("interfaces", []),
        "macaddress": parameters.pop("hw", device.get("macaddress")),
        "parameters": parameters,
    }


def _vlan(name: Value, options: dict[str, Value]) -> Draft:
    """Translate a VLAN. Its ID and its parent are in its name, unless options give them."""
    id = options.get("vlan_id")
    if not id and (match := re.fullmatch(r"(?:.*\.|vlan)([0-9]{1,4})", text_of(name))):
        id = name.below(name.node, "vlan_id").part(match[1])
    elif not id:
        name.error(f"the name {name.quoted} contains no VLAN ID; use a name like eth0.5 or vlan5")
    return {"id": id, "link": options.get("vlan_raw_device") or text_of(name).rpartition(".")[0]}
