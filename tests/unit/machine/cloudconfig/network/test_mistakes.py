"""A mistake costs as little of the network as is safe, and is reported as its author wrote it."""

from __future__ import annotations

import re

import pytest

from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.network import netplan, values
from proa.machine.cloudconfig.network.forms import read
from proa.machine.cloudconfig.plan import Inputs, plan_for
from support.network_examples import DATA
from support.networks import file, names, network_of, problems_of

STATIC = "iface eth0 inet static\n address 10.0.0.2/24\n"
ADDRESS = "addresses: [10.0.0.2/24]"


def eth0(options):
    return f"ethernets: {{eth0: {{{options}}}}}"


@pytest.mark.parametrize(
    "options",
    [
        "addresses: [10.0.0.2/24 <, 10.0.0.300/24>]",
        "dhcp4: true <, mtu: big>",
        "nameservers: {addresses: [<dns.example,> 10.0.0.53]}",
        "routes: [<{to: 10.1.0.0/16, via: x},> {to: 10.2.0.0/16}]",
        "routes: [<{to: 10.1.0.0/16, table: x},> {to: 10.2.0.0/16}]",
        "routing-policy: [<{from: x, table: 5},> {mark: 1, table: 6}]",
    ],
)
def test_a_wrong_entry_is_skipped_whole_and_the_others_stay(options):
    files, problems = read("v2", eth0(re.sub("[<>]", "", options)).encode())
    assert files == network_of("v2", eth0(re.sub("<.*>", "", options)))
    assert {problem.level for problem in problems} == {"warning"}


V2 = "ethernets: {eth0: {dhcp4: true},\n eth1: %s}"
V1 = "config: [{type: physical, name: eth0, subnets: [{type: dhcp}]},\n {name: eth1, %s}]"


@pytest.mark.parametrize(
    ("form", "text", "key"),
    [
        ("v2", V2 % "{addresses: [x]}", "ethernets.eth1.addresses[0]"),
        ("v2", V2 % "{match: {macaddress: x}}", "ethernets.eth1.match.macaddress"),
        ("v2", V2 % "{routes: [{to: default, via: x}]}", "ethernets.eth1.routes[0].via"),
        ("v2", V2 % "dhcp", "ethernets.eth1"),
        ("v1", V1 % "type: infiniband", "config[1].type"),
        ("v1", V1 % "type: physical, mac_address: x", "config[1].mac_address"),
        ("v1", V1 % "type: bond, subnets: [{type: x}]", "config[1].subnets[0].type"),
        ("eni", "iface eth1 inet static\n address x\n" + STATIC, "eth1.address"),
        (
            "openstack",
            "{links: [{id: eth0, type: phy, name: a}, {id: b, type: phy, name: b}], networks:"
            " [{link: eth0, type: ipv4_dhcp},\n {link: b, type: ipv4, ip_address: x}]}",
            "networks[1].ip_address",
        ),
        (
            "vmware",
            "{interface.0.name: eth0, interface.0.dhcp: yes,\n interface.1.ip.0.address: x}",
            "interface.1.ip.0.address",
        ),
    ],
)
def test_an_error_leaves_out_only_its_interface(form, text, key):
    files, problems = read(form, text.encode())
    assert names(files) == ["10-proa-eth0.network"]
    assert [(p.level, p.line, p.key) for p in problems] == [("error", 2, key)]


def test_the_plan_has_the_interfaces_without_errors():
    plan = plan_for(Inputs(b"", metadata=Metadata(network=("v2", (V2 % "dhcp").encode()))))
    assert any("10-proa-eth0.network" in change.describe() for change in plan.changes)


@pytest.mark.parametrize(
    ("mode", "address", "expected"),
    [("x", "10.0.0.2/8", {"eth0"}), ("1", "x", {"eth0", "a", "bond0", "v5"})],
)
def test_an_error_leaves_out_what_depends_on_the_interface(mode, address, expected):
    text = f"""{eth0("dhcp4: true")}
bonds: {{bond0: {{interfaces: [a], parameters: {{mode: {mode}}}}}}}
vlans:
  v5: {{id: 5, link: bond0, dhcp4: true}}
  v6: {{id: 6, link: bond0, addresses: [{address}]}}
"""
    assert {re.split("[-.]", name)[2] for name in names(read("v2", text.encode())[0])} == expected


@pytest.mark.parametrize(
    "text",
    [
        eth0("") + "\nvlans: {v5: {id: 5, dhcp4: true}}",
        eth0(ADDRESS) + "\nvrfs: {blue: {table: 5, interfaces: [eth0]}}",
        eth0(ADDRESS) + "\nbonds: {a: {interfaces: [e]}, b: {interfaces: [e]}}",
    ],
)
def test_all_cards_use_dhcp_if_the_rest_is_not_safe(text):
    assert read("v2", text.encode())[0] == {}


@pytest.mark.parametrize(
    ("form", "text", "expected"),
    [
        ("v2", eth0("dhcp4-overrides: {use-dns: no}"), "is ignored: add dhcp4: true"),
        ("v2", "bonds: {b: {parameters: {primary: f}}}", "name one of the ports"),
        ("v2", "bridges: {b: {parameters: {path-cost: {f: 5}}}}", 'add it to "b"'),
        ("v2", "ethernets: {e: {mtu: 1400}, e: {}}", "e is there twice; the last one applies"),
        ("v1", V1 % "type: physical, subnets: [{type: null}]", "is empty; give it a value"),
        ("eni", "iface e inet dhcp\n gateway 10.0.0.1", "it needs the method static"),
        ("eni", STATIC + " hostname a", "it needs the method dhcp"),
        ("eni", STATIC + " bridge_stp on", "eth0.bridge_stp is ignored: set it on a bridge"),
        ("eni", STATIC + " up ip route add default via 10.0.0.1 dev eth1", "move the command"),
        ("eni", STATIC + " up ip route add default via 10.0.0.1 table isp", "in a unit"),
        ("eni", "source interfaces.d/*\n" + STATIC, "put all interfaces into this file"),
    ],
)
def test_what_has_no_effect_gets_a_warning_with_the_alternative(form, text, expected):
    (problem,) = problems_of(form, text)
    assert "warning" in problem and expected in problem


@pytest.mark.parametrize(
    ("options", "route", "on_link"),
    [
        (f"dhcp4: true, {ADDRESS}", "via: 192.0.2.1", True),
        (f"dhcp6: true, {ADDRESS}", "via: '2001:db8::1'", True),
        (f"dhcp4: true, {ADDRESS}", "via: 10.0.0.1", False),
        (f"dhcp4: true, {ADDRESS}", "via: 192.0.2.1, on-link: false", False),
        ("dhcp4: true", "via: 192.0.2.1", False),  # networkd sets it
        (ADDRESS, "via: 192.0.2.1, on-link: true", True),
        (ADDRESS, "via: 0.0.0.0", False),
    ],
)
def test_a_gateway_outside_the_static_networks_is_on_link_with_dhcp_too(options, route, on_link):
    network = network_of("v2", eth0(f"{options}, routes: [{{to: default, {route}}}]"))
    assert ("GatewayOnLink" in file(network, "10-proa-eth0.network")) == on_link


@pytest.mark.parametrize(
    ("pattern", "saved"),
    [
        ("\n", "\r\n"),
        ("\n", "\r"),
        ("\n", " \t\n"),
        (r"\A", "\ufeff"),
        (" ", "\t"),
        (" ", "\xa0"),
        (r"(?m)^ *\S+|inet.*|ether|layer|\bon\b", lambda match: match[0].upper()),
    ],
)
def test_an_interfaces_file_gives_the_same_result_however_it_was_saved(pattern, saved):
    text = (DATA / "onmetal.interfaces").read_text()
    assert network_of("eni", re.sub(pattern, saved, text)) == network_of("eni", text)


def test_letter_case_and_spaces_around_values_do_not_matter():
    text = eth0("dhcp4: %s, link-local: [%s], routes: [{to: %s, via: %s}]")
    pasted = text % ("TRUE\xa0", "IPv6", "Default", "\xa010.0.0.1")
    clean = text % ("true", "ipv6", "default", "10.0.0.1")
    assert network_of("v2", pasted) == network_of("v2", clean)


@pytest.mark.parametrize("text", ["Network: {version: 2}", "Version: 2"])
def test_a_capital_letter_that_hides_the_version_is_named(text):
    assert "in lower case" in problems_of("cloud-init", text)[0]


def test_a_row_is_enough_for_a_new_setting(monkeypatch):
    class Ethernet(netplan.Ethernet):
        emit_lldp = values.Setting("Network.EmitLLDP", values.FLAG)
        large_receive_offload = values.Setting("udev.LargeReceiveOffload", values.FLAG)

    monkeypatch.setitem(netplan.KINDS, "ethernets", Ethernet)
    network = network_of("v2", eth0("emit-lldp: true, large-receive-offload: false"))
    assert "[Network]\nEmitLLDP=yes\n" in file(network, "10-proa-eth0.network")
    assert "LargeReceiveOffload=no\n" in file(network, "10-proa-eth0.link")
