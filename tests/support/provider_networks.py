"""Build a provider's network for real: once for an old system, and once for Proa's networkd.

The server and the provider are network namespaces, which virtual Ethernet pairs connect. These have
no permanent MAC address and are no cards, which is all that the tests hide from Proa's code.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import re
import select
import socket
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path

from proa import paths
from proa.factory.debian import sdk
from proa.install import preflight
from proa.lab.providers import Lease, Network
from proa.machine.cloudconfig.network.forms import read

INTERNET = ("192.0.2.200", "2001:db8:ffff::1")
MACS = ("52:54:00:00:00:01", "52:54:00:00:00:02")

_JSON = ("addresses", "routes4", "routes6", "tables4", "tables6", "rules", "rules6")
_TEXTS = ("resolv.conf", "resolvers")
_ONLY_NETWORK = f"case $1 in {'|'.join(_JSON + _TEXTS)}) ;; *) return 0 ;; esac;"
QUESTIONS = preflight.SCRIPT.replace("show() {", f"show() {{ {_ONLY_NETWORK}")
"""The real script, without its questions about this host's hardware and keys."""

_NAMESPACE = """
echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad
mount -t tmpfs tmpfs /etc; mount -t tmpfs tmpfs /run; ip link set lo up; echo; exec cat
"""
# $0 is the SDK, and $1 a directory for its /run.
_NETWORKD = """
mount --bind "$0" "$0"; mount -o remount,bind,ro "$0"; mount --rbind /dev "$0/dev"
mount -t proc proc "$0/proc"
mount -t sysfs -o ro sysfs "$0/sys"  # read-only, so that networkd does not wait for udev
mount --bind "$1" "$0/run"; mount --bind "$1/machine-id" "$0/etc/machine-id"
mkdir -p "$1/systemd/netif"; chmod -R a+rX "$1"
chroot "$0" chown systemd-network: /run/systemd/netif
exec chroot "$0" /usr/lib/systemd/systemd-networkd
"""


@functools.cache
def _sdk() -> Path:
    return sdk.latest(paths.cache_dir(), "usr/lib/systemd/systemd-networkd", print).path


def facts_of(output):
    """Return ``preflight.Server.network`` for the output of :data:`QUESTIONS`."""
    nothing = dict.fromkeys(re.findall(r"(?m)^show (\S+)", preflight.SCRIPT), "")
    nothing |= {f"{kind}{end}": "" for kind in ("ed25519", "ecdsa", "rsa") for end in ("", ".pub")}
    others = "".join(f"@@ {name}\n" for name in nothing) + '@@ disks\n{"blockdevices": []}\n'
    return preflight.parse(others + output).network


class Namespace:
    def __init__(self, stack):
        self._stack = stack
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = subprocess.Popen(["unshare", "--net", "--mount", "sh", "-ec", _NAMESPACE], **pipes)
        assert stack.enter_context(holder).stdout.readline()
        self.pid = holder.pid
        self.enter = ["nsenter", f"--target={self.pid}", "--net", "--mount"]

    def run(self, command, stdin=""):
        return subprocess.check_output([*self.enter, "sh", "-c", command], input=stdin, text=True)

    def socket(self, *kind):
        def create():
            with Path(f"/proc/{self.pid}/ns/net").open() as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return socket.socket(*kind)

        with ThreadPoolExecutor(1) as thread:  # only this thread enters the namespace
            return self._stack.enter_context(thread.submit(create).result())


class Server(Namespace):
    """A server whose cards have no configuration yet, with the provider's side of its network."""

    def __init__(self, stack, network: Network, directory: Path):
        super().__init__(stack)
        self._network = network
        self._directory = directory
        provider = Namespace(stack)
        pairs = (
            f"link add eth{n} address {mac} type veth"
            f" peer name far{n} address 52:54:00:00:01:0{n} netns {provider.pid}\n"
            for n, mac in enumerate(MACS)
        )
        self.run("ip -batch -", "".join(pairs))
        gateways = re.findall(r"via (?:inet6 )?(\S+) dev (?!eth1|tun)", network.static)
        gateways += [network.lease.gateway] if network.lease else []
        commands = ["link set far0 up", "link set far1 up"]
        commands += [f"address add {own} dev far0" for own in {*gateways, *INTERNET} - {""}]
        commands += ["route add 0.0.0.0/0 dev far0", "route add ::/0 dev far0"]
        provider.run("ip -batch -", "\n".join(commands))
        _serve(stack, provider, network)

    def start_old_system(self, files=()):
        """Configure the network as the provider does. ``files`` are paths with their content."""
        network = self._network
        if network.lease or network.advertised:
            dhcp = "ipv4" if network.lease else "no"
            text = f"[Match]\nName=eth0\n[Network]\nDHCP={dhcp}\nIPv6AcceptRA="
            text += f"{bool(network.advertised)}\n[DHCPv4]\nUseMTU=yes\nRouteMetric=100\n"
            self._networkd({"systemd/network/old.network": text}, ["eth0"]).kill()
        self.run("ip -batch -", f"link set eth0 up\nlink set eth1 up\n{network.static}")
        servers = (*(network.lease.name_servers if network.lease else ()), *network.name_servers)
        resolv_conf = "".join(f"nameserver {server}\n" for server in servers)
        for path, content in {"/etc/resolv.conf": resolv_conf, **dict(files)}.items():
            self.run(f"mkdir -p {Path(path).parent}; cat > {path}", content)

    def facts(self):
        facts = facts_of(self.run("sh -s", QUESTIONS))
        for link in facts["addresses"]:
            if link["ifname"] in ("eth0", "eth1"):
                del link["linkinfo"]["info_kind"]
        return facts

    def start_proa(self, description):
        files, problems = read("cloud-init", json.dumps(description).encode())
        assert not problems
        files = {path: text.replace("PermanentMAC", "MAC") for path, text in files.items()}
        names = [name for key in ("ethernets", "bridges") for name in description.get(key, ())]
        if "bridges" in description:  # it has its port's address, but not as a permanent one
            files = {
                p: re.sub(r"(\[Match\]\nMAC.*)", r"\1\nKind=veth", t) for p, t in files.items()
            }
        self._networkd(files, names)
        assert not re.findall(r".*/run/systemd/network/\S+:.*", self.log)

    @property
    def log(self):
        return (self._directory / "log").read_text()

    def _networkd(self, files, names):
        for path, text in {**files, "machine-id": "5a" * 16 + "\n"}.items():
            (self._directory / path).parent.mkdir(parents=True, exist_ok=True)
            (self._directory / path).write_text(text)
        command = [*self.enter, "unshare", "--mount", "sh", "-ec", _NETWORKD]
        with (self._directory / "log").open("w") as log:
            process = subprocess.Popen([*command, _sdk(), self._directory], stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self._wait_until(
            lambda: all(
                self._states().get(name, {}).get("ADMIN_STATE") == "configured" for name in names
            )
        )
        # A link counts as configured with its first address, before the provider has answered.
        if self._network.lease and self._network.lease.gateway:
            self._wait_until(lambda: self.run("ip -4 route show default proto dhcp"))
        if self._network.advertised:
            self._wait_until(lambda: self.run("ip -6 route show default proto ra"))
        return process

    def _wait_until(self, condition):
        end = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < end, (self._states(), self.log)
            time.sleep(0.1)

    def _states(self):
        states = {}
        for link in json.loads(self.run("ip -json link")):
            with contextlib.suppress(FileNotFoundError):
                text = (self._directory / f"systemd/netif/links/{link['ifindex']}").read_text()
                states[link["ifname"]] = dict(re.findall(r"(?m)^(\w+)=(.*)", text))
        return states

    def name_servers(self):
        """Return the interface for each name server that networkd passes to resolved."""
        states = self._states().items()
        return {server: name for name, state in states for server in state.get("DNS", "").split()}

    def routes(self, questions):
        """Return the kernel's interface, gateway and source for each ``ip route get``."""
        script = "".join(f"ip -json route get {words} || echo '[{{}}]'\n" for words in questions)
        lines = self.run("sh 2> /dev/null", script).splitlines()
        answers = (json.loads(line)[0] for line in lines)
        keys = ("dev", "gateway", "via", "prefsrc", "metrics")
        return {
            words: {
                key: answer.get(key) for key in (keys[:1] if answer.get("dev") == "lo" else keys)
            }
            for words, answer in zip(questions, answers, strict=True)
        }

    def reaches(self, address):
        """Return whether packets get to an address and back. Nothing listens there."""
        client = self.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
        client.settimeout(10)
        with contextlib.suppress(OSError):
            try:
                client.connect((address, 9))
            except ConnectionRefusedError:
                return True
        return False


def _serve(stack, provider, network):
    """Answer DHCP requests and send router advertisements, if the provider does."""
    dhcp = provider.socket(socket.AF_INET, socket.SOCK_DGRAM)
    dhcp.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    dhcp.bind(("", 67))
    router = provider.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    router.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    for listener in (dhcp, router):
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"far0")
    done = threading.Event()

    def serve():
        while not done.is_set():
            if select.select([dhcp], [], [], 0.1)[0]:
                request = dhcp.recv(2000)
                if network.lease:
                    dhcp.sendto(_dhcp_reply(request, network.lease), ("255.255.255.255", 68))
            if network.advertised:
                with contextlib.suppress(OSError):  # no carrier yet
                    router.sendto(_advertisement(network.advertised), ("ff02::1", 0))

    thread = threading.Thread(target=serve)
    thread.start()
    stack.callback(thread.join)
    stack.callback(done.set)


def _dhcp_reply(request: bytes, lease: Lease) -> bytes:
    """Return an offer or an acknowledgement (RFC 2131, RFC 2132)."""
    address = ip_interface(lease.address)
    is_discover = b"\x35\x01\x01" in request[240:243]
    options = {
        53: b"\x02" if is_discover else b"\x05",
        54: ip_address(INTERNET[0]).packed,
        51: struct.pack("!I", 0xFFFFFFFF if lease.is_endless else 86400),
        1: address.netmask.packed,
        3: ip_address(lease.gateway).packed if lease.gateway else b"",
        6: b"".join(ip_address(server).packed for server in lease.name_servers),
        26: struct.pack("!H", lease.mtu),
    }
    encoded = b"".join(bytes([code, len(data)]) + data for code, data in options.items() if data)
    return b"\x02" + request[1:16] + address.ip.packed + request[20:240] + encoded + b"\xff"


def _advertisement(prefix: str) -> bytes:
    """Return a router advertisement with a prefix for SLAAC (RFC 4861)."""
    header = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, 1800, 0, 0)
    option = struct.pack("!BBBBIII", 3, 4, 64, 0xC0, 86400, 14400, 0)
    return header + option + ip_network(prefix).network_address.packed
