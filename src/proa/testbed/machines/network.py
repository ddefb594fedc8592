"""A network for several machines in systemd-nspawn, without touching the host's own network.

It is a bridge in a network namespace. slirp4netns connects it with the host, which is at 10.0.2.2
as in QEMU's user network.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

from proa.testbed import process
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Tap
from proa.wire.errors import UserError

_NAMESPACE = "net"
_CONTROL = "slirp.sock"
_READY = "ready"

# $1 is the directory, $2 is `ip`, and the rest is slirp4netns.
_START = r"""
cd "$1"; ip=$2; shift 2
touch net
unshare --net="$PWD/net" true
inside() { nsenter --net="$PWD/net" $ip link set "$@"; }
# Without an address of its own, a bridge takes that of a port, which changes with the machines.
nsenter --net="$PWD/net" $ip link add br0 address 02:01:00:00:00:01 type bridge
inside lo up
inside br0 up
"$@" &
until inside tap0 master br0 2>/dev/null; do sleep 0.01; done
inside tap0 up
# Otherwise, slirp4netns would send packets for a stopped machine to the host's own network.
inside tap0 type bridge_slave flood off
touch ready
wait
"""


class Network:
    """A running network. Its files are in ``directory``."""

    def __init__(self, directory: Path, emulator: Emulator) -> None:
        """Start the network. It stops when this process ends."""
        directory.mkdir(parents=True)
        self._directory = directory
        self._numbers = itertools.count(11)
        self._emulator = emulator
        ip = " ".join(emulator.program("ip"))
        namespace = directory / _NAMESPACE
        control = directory / _CONTROL
        script = ["sh", "-ec", _START, "network", str(directory), ip]
        namespaces = ("--pid", "--mount-proc", "--mount", "--propagation=private", "--fork")
        command = ["unshare", *namespaces, "--kill-child", *script]
        self._process = process.start(
            [*command, *slirp(emulator, namespace, control, "tap0")],
            directory=directory,
            log=directory / "network.log",
            die_with_parent=True,
        )
        with process.stopped_on_error(self._process):
            end = time.monotonic() + 30
            while not (directory / _READY).exists():
                if not process.is_running(self._process) or time.monotonic() > end:
                    log = (directory / "network.log").read_text()
                    raise UserError(f"the test network did not start:\n{log}")
                time.sleep(0.01)

    def stop(self) -> None:
        """Stop the network."""
        process.stop(self._process, grace=0)

    def enter(self) -> list[str]:
        """Return the start of a command line that runs a program in the bridge's namespace."""
        return ["nsenter", f"--net={self.namespace}", "--"]

    @property
    def namespace(self) -> Path:
        """The file of the bridge's namespace."""
        # Only the network's own processes see it.
        return Path(f"/proc/{self._process.pid}/root{self._directory}/{_NAMESPACE}")

    def new_address(self) -> str:
        """Return an address that no machine has yet."""
        return f"10.0.2.{next(self._numbers)}"

    def join(self) -> str:
        """Give the programs of :meth:`enter` an address, and return it. They get no gateway."""
        address = self.new_address()
        command = self._emulator.program("ip", "address", "add", f"{address}/24", "dev", "br0")
        subprocess.run([*self.enter(), *command], check=True)
        return address

    def add_tap(self, address: str) -> Tap:
        """Add an interface for the machine in QEMU that has this address."""
        number = int(address.rpartition(".")[2])
        tap = Tap(f"tap{number}", f"52:54:00:00:00:{number:02x}", self.enter())
        ip = [*self.enter(), *self._emulator.program("ip")]
        subprocess.run([*ip, "tuntap", "add", tap.name, "mode", "tap"], check=True)
        subprocess.run([*ip, "link", "set", tap.name, "master", "br0", "up"], check=True)
        return tap

    def forward(self, port: int, address: str, guest_port: int) -> None:
        """Forward a port of the host's loopback interface to a machine."""
        forward(self._directory / _CONTROL, port, address, guest_port)

    def unplug(self, name: str) -> None:
        """Disconnect a machine that has stopped.

        Its network namespace may outlive it, and would refuse connections meanwhile.
        """
        command = self._emulator.program("ip", "link", "delete", _port(name))
        subprocess.run([*self.enter(), *command], check=False, stderr=subprocess.DEVNULL)


def plug_in(emulator: Emulator, name: str, namespace: Path) -> None:
    """Connect the network namespace of the machine ``name`` with the bridge in the current one."""
    port = _port(name)
    link = [*emulator.program("ip"), "link"]
    # After a shutdown, the kernel may not have removed the old one yet.
    subprocess.run([*link, "delete", port], check=False, stderr=subprocess.DEVNULL)
    # slirp4netns remembers it, also after a reboot.
    address = f"02:00:{hashlib.sha256(name.encode()).digest()[:4].hex(':')}"
    peer = ["type", "veth", "peer", "name", "eth0", "address", address, "netns", str(namespace)]
    subprocess.run([*link, "add", port, *peer], check=True)
    subprocess.run([*link, "set", port, "master", "br0", "up"], check=True)


def _port(name: str) -> str:
    # A machine's name may be too long for an interface, in use, or a keyword of ip(8).
    return f"port{hashlib.sha256(name.encode()).hexdigest()[:10]}"


def slirp(emulator: Emulator, namespace: Path, control: Path, interface: str) -> list[str]:
    """Return the command that connects a network namespace with the host."""
    options = ("--netns-type=path", "--mtu=65520", f"--api-socket={control}")
    return [*emulator.program("slirp4netns"), *options, str(namespace), interface]


def forward(control: Path, port: int, address: str, guest_port: int) -> None:
    """Ask slirp4netns to forward a port of the host's loopback interface."""
    arguments = {"proto": "tcp", "host_addr": "127.0.0.1", "host_port": port}
    arguments |= {"guest_addr": address, "guest_port": guest_port}
    answer = _ask(control, {"execute": "add_hostfwd", "arguments": arguments})
    if "error" in answer:
        raise UserError(f"port {port} cannot be forwarded: {answer['error']}")


def _ask(control: Path, request: object) -> dict[str, Any]:
    with socket.socket(socket.AF_UNIX) as connection:
        end = time.monotonic() + 10
        while connection.connect_ex(str(control)) and time.monotonic() < end:
            time.sleep(0.01)
        connection.sendall(json.dumps(request).encode())
        connection.shutdown(socket.SHUT_WR)
        return dict(json.loads(connection.makefile().read()))
