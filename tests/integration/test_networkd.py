"""systemd-networkd configures the network as Proa's files describe it.

It comes from the SDK, which has the same Debian version as machines. It runs in its own network and
mount namespaces, where virtual Ethernet pairs connect ``eth0`` with ``far0``, and so on. These have
no permanent MAC address, so interfaces are matched by name. Many hosts have no modules for bonds
and VLANs, so tests/machine/test_network.py has those.
"""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from proa import paths
from proa.factory.debian import sdk
from proa.machine.cloudconfig.network.forms import Form, read
from support.network_examples import examples, form_of

NetworkFile = tuple[str, str]
"""A path and its content."""

NETWORKD = "usr/lib/systemd/systemd-networkd"


@functools.cache
def sdk_tree() -> Path:
    return sdk.latest(paths.cache_dir(), NETWORKD, print).path


pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare"))),
    reason="needs root, ip and unshare",
)

# root DIRECTORY MACHINE-ID: prepare a root for networkd, with the files in DIRECTORY.
_ROOT = r"""
set -e
root() {
    mount --bind "$SDK" "$SDK"
    mount -o remount,bind,ro "$SDK"
    mount --rbind /dev "$SDK/dev"
    mount -t proc proc "$SDK/proc"
    mount -t sysfs -o ro sysfs "$SDK/sys"  # read-only, so that networkd does not wait for udev
    mount -t tmpfs -o mode=0755 tmpfs "$SDK/run"
    mkdir -p "$SDK/run/systemd/network" "$SDK/run/systemd/netif"
    find "$1" -maxdepth 1 -type f -exec cp -t "$SDK/run/systemd/network" {} +
    chmod -R a+rX "$SDK/run"
    chroot "$SDK" chown -R systemd-network:systemd-network /run/systemd/netif
    echo "$2" > "$SDK/run/machine-id"
    mount --bind "$SDK/run/machine-id" "$SDK/etc/machine-id"
    ip link set lo up
}
"""

# Runs networkd at the other end of the pairs.
_FAR = r"""
root "$1/far" fedcba9876543210fedcba9876543210
until ip link show far2 > /dev/null 2>&1; do sleep 0.1; done
exec chroot "$SDK" /usr/lib/systemd/systemd-networkd
"""

# Arguments: the directory with the files, then interfaces with the state to wait for.
_NEAR = r"""
files=$1; shift
far=1
if [ -d "$files/far" ]; then
    unshare --net --mount --propagation=private bash -c "$FAR" far "$files" &> "$files.far.log" &
    far=$!
fi
root "$files" 0123456789abcdef0123456789abcdef
for n in 0 1 2; do
    ip link add eth$n type veth peer name far$n
    if [ $far = 1 ]; then ip link set far$n up; else ip link set far$n netns $far; fi
done
chroot "$SDK" udevadm test-builtin net_setup_link /sys/class/net/eth0 &> "$files.log"
chroot "$SDK" /usr/lib/systemd/systemd-networkd &>> "$files.log" &
for interface; do
    chroot "$SDK" /usr/lib/systemd/systemd-networkd-wait-online --timeout=60 \
        --interface="$interface" &>> "$files.log" || true
done
# It has read all files when it saves the state of a link.
timeout 60 sh -c 'until [ -e "$SDK/run/systemd/netif/links/1" ]; do sleep 0.05; done'
for query in "addr" "-d link" "route show table all" "-6 route show table all" "rule" "-6 rule"; do
    ip -j $query
done
"""


@dataclass(frozen=True)
class Host:
    """The network configuration of the kernel, as printed by ``ip -j``, and networkd's log."""

    links: dict[str, dict[str, Any]]
    addresses: dict[str, set[str]]
    routes: list[dict[str, Any]]
    rules: list[dict[str, Any]]
    log: str

    @property
    def warnings(self) -> list[str]:
        """The messages of networkd and udev about lines of Proa's files."""
        return re.findall(r"^.*/run/systemd/network/\S+:.*$", self.log, re.MULTILINE)

    def route(self, dst: str, dev: str) -> dict[str, Any]:
        matches = [r for r in self.routes if r.get("dst") == dst and r.get("dev") == dev]
        assert len(matches) == 1, (matches, self.log)
        return matches[0]


def run(work: Path, files: Sequence[NetworkFile], *wait: str) -> Host:
    """Run networkd with ``files``, and wait for interfaces such as ``eth0:routable``."""
    folder = work / "files"
    folder.mkdir()
    for name, content in files:
        if name.startswith("systemd/network/"):
            path = folder / name.removeprefix("systemd/network/")
            path.parent.mkdir(exist_ok=True)
            path.write_text(content)
    command = ["unshare", "--net", "--mount", "--propagation=private", "--pid", "--mount-proc"]
    command += ["--fork", "--kill-child", "bash", "-c", _ROOT + _NEAR, "networkd", str(folder)]
    result = subprocess.run(
        [*command, *wait],
        env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "SDK": str(sdk_tree()), "FAR": _ROOT + _FAR},
        capture_output=True,
        text=True,
        check=True,
    )
    log = (work / "files.log").read_text()
    output = _json_values(result.stdout)
    addresses = {
        link["ifname"]: {f"{a['local']}/{a['prefixlen']}" for a in link["addr_info"]}
        for link in output[0]
    }
    links = {link["ifname"]: link for link in output[1]}
    return Host(links, addresses, output[2] + output[3], output[4] + output[5], log)


def _json_values(text: str) -> list[list[dict[str, Any]]]:
    decoder = json.JSONDecoder()
    values: list[list[dict[str, Any]]] = []
    while text := text.strip():
        value, end = decoder.raw_decode(text)
        values.append(value)
        text = text[end:]
    return values


def files_for(form: Form, text: str) -> list[NetworkFile]:
    network, problems = read(form, text.encode())
    assert [str(problem) for problem in problems] == []
    return list(network.items())


def by_hand(name: str, content: str) -> NetworkFile:
    return f"systemd/network/{name}", content


def test_systemd_accepts_every_line_of_proas_files(tmp_path: Path) -> None:
    files: list[NetworkFile] = []
    for number, example in enumerate(examples()):
        network, _ = read(form_of(example), example.read_bytes())
        for path, content in network.items():
            stem = Path(path).name
            files.append(by_hand(f"{number}-{stem}", content))
    assert any(path.endswith(".link") for path, _ in files)
    assert run(tmp_path, files).warnings == []


def test_a_line_that_systemd_rejects_would_be_noticed(tmp_path: Path) -> None:
    files = [
        by_hand("10-a.network", "[Match]\nName=eth0\n\n[Network]\nBogus=1\n"),
        by_hand("10-a.link", "[Match]\nOriginalName=eth0\n\n[Link]\nBogus=1\n"),
        by_hand("10-a.netdev", "[NetDev]\nName=b0\nKind=bridge\n\n[Bridge]\nBogus=1\n"),
    ]
    assert len(run(tmp_path, files).warnings) == 3


def test_addresses_routes_and_rules_of_version_2_are_configured(tmp_path: Path) -> None:
    files = files_for(
        "v2",
        """
version: 2
ethernets:
  eth0:
    mtu: 1400
    macaddress: 52:54:00:12:34:56
    addresses: [192.0.2.10/24, "2001:db8::10/64", {192.0.2.11/24: {label: "eth0:1"}}]
    routes:
      - {to: default, via: 192.0.2.1, metric: 50}
      - {to: default, via: "2001:db8::1"}
      - {to: 198.51.100.0/24, via: 192.0.2.2, table: 7, from: 192.0.2.10, mtu: 1300}
      - {to: 203.0.113.0/24, scope: link}
    routing-policy:
      - {from: 192.0.2.0/24, table: 7, priority: 100}
      - {mark: 9, table: 9, priority: 101}
""",
    )
    host = run(tmp_path, files, "eth0:routable")
    assert host.warnings == []
    assert {"192.0.2.10/24", "192.0.2.11/24", "2001:db8::10/64"} <= host.addresses["eth0"]
    assert host.links["eth0"]["mtu"] == 1400
    assert host.links["eth0"]["address"] == "52:54:00:12:34:56"
    defaults = {r["gateway"]: r for r in host.routes if r.get("dst") == "default"}
    assert defaults["192.0.2.1"]["metric"] == 50
    assert defaults["2001:db8::1"]["dev"] == "eth0"
    special = host.route("198.51.100.0/24", "eth0")
    assert (special["table"], special["prefsrc"]) == ("7", "192.0.2.10")
    assert host.route("203.0.113.0/24", "eth0")["scope"] == "link"
    assert {"priority": 100, "src": "192.0.2.0", "srclen": 24, "table": "7"}.items() <= next(
        rule for rule in host.rules if rule["priority"] == 100
    ).items()
    assert len([rule for rule in host.rules if rule["priority"] == 101]) == 2  # IPv4 and IPv6


def test_a_gateway_may_be_outside_the_subnet(tmp_path: Path) -> None:
    files = files_for(
        "v1",
        """
version: 1
config:
  - {type: physical, name: eth0, subnets: [
      {type: static, address: 198.51.100.7/32, gateway: 172.31.1.1}]}
""",
    )
    host = run(tmp_path, files, "eth0:routable")
    assert host.addresses["eth0"] >= {"198.51.100.7/32"}
    route = host.route("default", "eth0")
    assert (route["gateway"], route["flags"]) == ("172.31.1.1", ["onlink"])


def test_a_bridge_has_its_ports_and_address(tmp_path: Path) -> None:
    files = files_for(
        "v2",
        """
version: 2
ethernets: {eth0: {}, eth1: {}}
bridges:
  br0:
    interfaces: [eth0, eth1]
    addresses: [10.7.0.2/16]
    gateway4: 10.7.0.1
    parameters: {priority: 100, forward-delay: 4, stp: true, path-cost: {eth1: 50}}
""",
    )
    host = run(tmp_path, files, "br0:routable", "eth0:enslaved", "eth1:enslaved")
    assert host.warnings == []
    assert [host.links[name]["master"] for name in ("eth0", "eth1")] == ["br0", "br0"]
    assert host.addresses["br0"] >= {"10.7.0.2/16"}
    assert host.addresses["eth0"] == set()
    assert host.route("default", "br0")["gateway"] == "10.7.0.1"
    info = host.links["br0"]["linkinfo"]["info_data"]
    assert (info["stp_state"], info["priority"], info["forward_delay"]) == (1, 100, 400)
    assert host.links["eth1"]["linkinfo"]["info_slave_data"]["cost"] == 50


def test_a_bridge_without_ports_has_its_address(tmp_path: Path) -> None:
    files = files_for("v2", "{version: 2, bridges: {br0: {addresses: [10.7.0.2/16]}}}")
    host = run(tmp_path, files, "br0:no-carrier:routable")
    assert host.addresses["br0"] == {"10.7.0.2/16"}


def test_an_address_is_requested_by_dhcp(tmp_path: Path) -> None:
    server = by_hand(
        "far/10-far0.network",
        "[Match]\nName=far0\n\n[Network]\nAddress=10.5.0.1/24\nDHCPServer=yes\n"
        "\n[DHCPServer]\nPersistLeases=no\n",
    )
    files = files_for(
        "v2",
        """
version: 2
ethernets:
  eth0: {dhcp4: true, dhcp4-overrides: {route-metric: 77, use-routes: true}}
""",
    )
    host = run(tmp_path, [server, *files], "eth0:routable")
    assert any(address.startswith("10.5.0.") for address in host.addresses["eth0"]), host.log
    assert host.route("10.5.0.0/24", "eth0")["metric"] == 77


def test_a_gateway_may_be_outside_the_lease_and_the_static_networks(tmp_path: Path) -> None:
    server = "[Match]\nName=far{0}\n[Network]\nAddress=10.5.{0}.1/24\nDHCPServer=yes\n"
    server += "[DHCPServer]\nPersistLeases=no\n"
    servers = [by_hand(f"far/10-far{n}.network", server.format(n)) for n in range(3)]
    files = files_for(
        "v2",
        """
version: 2
ethernets:
  eth0:
    dhcp4: true
    addresses: [192.0.2.10/24]
    routes: [{to: 10.1.0.0/16, via: 172.31.1.1}, {to: 10.2.0.0/16, via: 10.5.0.1}]
  eth1: {dhcp4: true, routes: [{to: 10.3.0.0/16, via: 172.31.2.1}]}
  eth2: {addresses: [198.51.100.7/24], routes: [{to: 10.4.0.0/16, via: 0.0.0.0}]}
""",
    )
    host = run(tmp_path, [*servers, *files], "eth0:routable", "eth1:routable", "eth2:routable")
    assert host.route("10.1.0.0/16", "eth0")["gateway"] == "172.31.1.1"
    assert host.route("10.2.0.0/16", "eth0")["gateway"] == "10.5.0.1"
    assert host.route("10.3.0.0/16", "eth1")["flags"] == ["onlink"]  # set by networkd
    assert "gateway" not in host.route("10.4.0.0/16", "eth2")


def test_addresses_come_from_router_advertisements(tmp_path: Path) -> None:
    router = by_hand(
        "far/10-far1.network",
        "[Match]\nName=far1\n\n[Network]\nIPv6SendRA=yes\nAddress=2001:db8:5::1/64\n"
        "\n[IPv6Prefix]\nPrefix=2001:db8:5::/64\n",
    )
    files = files_for(
        "v1",
        "{version: 1, config: [{type: physical, name: eth1, subnets: [{type: ipv6_slaac}]}]}",
    )
    host = run(tmp_path, [router, *files], "eth1:routable")
    assert any(address.startswith("2001:db8:5:") for address in host.addresses["eth1"]), host.log


def test_rackspaces_debian_interfaces_are_supported(tmp_path: Path) -> None:
    text = next(path for path in examples() if path.name == "rackspace.interfaces").read_text()
    host = run(tmp_path, files_for("eni", text), "eth0:routable", "eth1:routable")
    assert host.addresses["eth0"] >= {"23.253.1.2/24", "2001:4801:7818:6::2/64"}
    assert host.addresses["eth1"] >= {"10.208.0.2/19"}
    assert host.links["eth0"]["address"] == "bc:76:4e:04:7a:0e"
    gateways = {r.get("gateway") for r in host.routes if r.get("dst") == "default"}
    assert gateways == {"23.253.1.1", "fe80::def"}
    assert host.route("10.176.0.0/12", "eth1")["gateway"] == "10.208.0.1"
