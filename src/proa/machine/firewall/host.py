"""Read what the firewall depends on: the lists, sshd, logins, the cluster, tunnels and bridges.

Most of it comes from files, because the rules are loaded before the network and sshd start.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Sequence
from ipaddress import ip_address

from proa.machine.firewall.policy import ETCD, Login, names
from proa.machine.fleet import NETDEV
from proa.machine.system import FIREWALL_LISTS, kubernetes
from proa.machine.system.disk import listing
from proa.machine.system.firewall import CLUSTER_PEERS, Address, Rule, parse
from proa.machine.system.machine import System
from proa.wire.fleet_map import INTERFACE, OWN_PORTS

_CLUSTER_CONF = "/etc/proa/cluster.conf"
_NETWORK_DIRECTORIES = ("/etc/systemd/network", "/run/systemd/network", "/usr/lib/systemd/network")
_GUEST_PORTS = ("veth", "tun", "dummy")
"""The kinds of interfaces with which a bridge leads only to containers and virtual machines."""
_ACCEPTED = r"^Accepted \S+ for \S+ from (\S+) port [0-9]+ "


def listed(system: System) -> list[Rule] | None:
    """Return the rules of all documents, or None if none of them has ``proa.firewall``."""
    paths = [
        path
        for path in listing(system.path(FIREWALL_LISTS))
        if not path.name.startswith(".") and not path.name.endswith("~")
    ]
    if not paths:
        return None
    rules = []
    for path in paths:
        for line in path.read_text("utf-8", "replace").splitlines():
            if entry := line.partition("#")[0].strip():
                try:
                    rules.append(parse(entry))
                except ValueError as error:  # the file was edited by hand
                    print(f'{FIREWALL_LISTS}/{path.name}: "{entry}" {error}; ignored')
    return rules


def always_open(system: System, rules: Sequence[Rule]) -> Iterator[Rule]:
    """Yield what is open besides the listed ``rules``, and rejects everyone without a key."""
    if system.path(_CLUSTER_CONF).exists():
        yield ETCD
    if system.path(NETDEV).exists():
        yield Rule(OWN_PORTS[0], OWN_PORTS[-1], interface=INTERFACE)
    if kubernetes.is_enabled(system) and not any(
        names(rule, kubernetes.API_PORT) for rule in rules
    ):
        yield Rule(kubernetes.API_PORT, kubernetes.API_PORT)
    texts = [*_network_files(system, "netdev"), *_texts(system, "/etc/wireguard", "*.conf")]
    for port in re.findall(r"(?mi)^[ \t]*ListenPort[ \t]*=[ \t]*([0-9]+)", "\n".join(texts)):
        with contextlib.suppress(ValueError):  # 0 lets the kernel choose
            yield parse(f"{port}/udp")


def cluster_services(system: System) -> tuple[list[int], list[Address]]:
    """Return the ports of this machine's services, and the addresses of the cluster's machines."""
    if not system.path(_CLUSTER_CONF).exists():
        return [], []
    saved = json.loads(system.text(CLUSTER_PEERS, "{}"))
    return saved.get("ports", []), [ip_address(text) for text in saved.get("addresses", ())]


def uplinks(system: System) -> set[str]:
    """Return the bridges that contain a network card or a tunnel, or will when networkd starts."""
    text = "\n".join(_network_files(system, "network"))
    names = set(re.findall(r"(?m)^[ \t]*Bridge[ \t]*=[ \t]*(\S+)", text))
    for link in json.loads(system.output("ip", "-json", "-details", "link", "show")):
        info = link.get("linkinfo", {})
        if info.get("info_slave_kind") == "bridge" and info.get("info_kind") not in _GUEST_PORTS:
            names.add(link["master"])
    return {name for name in names if re.fullmatch(r'[^"*\\]{1,15}', name)}


def _network_files(system: System, kind: str) -> Iterator[str]:
    for directory in _NETWORK_DIRECTORIES:
        yield from _texts(system, directory, f"*.{kind}")
        yield from _texts(system, directory, f"*.{kind}.d/*.conf")


def _texts(system: System, directory: str, pattern: str) -> Iterator[str]:
    for path in system.path(directory).glob(pattern):
        if path.is_file():
            yield path.read_text("utf-8", "replace")


def ssh_ports(system: System) -> set[int]:
    """Return the ports on which sshd listens, and those on which it will after a restart."""
    configured = system.run(["/usr/sbin/sshd", "-G"], 20).output
    ports = re.findall(r"(?m)^listenaddress \S+:([0-9]+)", configured)
    socket = _properties(system, "ssh.socket", "Listen,UnitFileState,ActiveState")
    if re.search(r"(?m)^(UnitFileState=enabled|ActiveState=active)", socket):
        ports += re.findall(r"(?m)^Listen=\S+:([0-9]+) ", socket)
    pid = _properties(system, "ssh.service", "MainPID").strip().removeprefix("MainPID=")
    if pid.isdecimal() and pid != "0":  # its command line may name other ports
        sockets = system.run(["ss", "-Htlnp"], 60).output
        ports += re.findall(rf"(?m)^(?:\S+ +){{3}}\S+:([0-9]+) .*\bpid={pid},", sockets)
    return set(map(int, ports))


def _properties(system: System, unit: str, names: str) -> str:
    return system.run(["systemctl", "show", f"--property={names}", unit], 60).output


def last_login(system: System) -> Login | None:
    """Return where the most recent SSH login of this boot came from."""
    command = ["journalctl", "--boot", "--quiet", "--output=cat", "--reverse", "--lines=1"]
    # Every user can log with the name of sshd, but not with root's ID.
    of_sshd = ["_UID=0", "SYSLOG_IDENTIFIER=sshd", "SYSLOG_IDENTIFIER=sshd-session"]
    output = system.run([*command, f"--grep={_ACCEPTED}", *of_sshd], 60).output
    match = re.search(_ACCEPTED, output, re.MULTILINE)
    if match is None:
        return None
    text, _, interface = match[1].partition("%")
    try:
        address = ip_address(text)
    except ValueError:  # it came through a Unix socket
        return None
    if not interface:
        route = re.search(r" dev (\S+)", system.run(["ip", "route", "get", text], 60).output)
        interface = route[1] if route else ""
    # A login from the machine itself does not prove that anyone can reach it.
    return None if interface == "lo" else Login(address, interface)
