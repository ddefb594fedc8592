"""The kernel connects real sockets as the fleet's map says.

Each machine and each container is a network namespace. A bridge stands in for WireGuard, and the
machines masquerade their containers as Docker does. Each server answers with its own name.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from proa.machine.apps.data import gate
from proa.machine.firewall import ruleset
from proa.machine.fleet import share_routes, share_rules
from proa.wire import fleet_map
from proa.wire.fleet_map import Copy, FleetMap, Peer, Share

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("ip", "nft", "unshare"))),
    reason="needs root, ip, nft and unshare",
)

MACHINES = {
    name: Peer(address=f"198.19.0.{number}", public_key="") for number, name in enumerate("abc", 1)
}
SHARING = {name: fleet_map.sharing_address(peer.address) for name, peer in MACHINES.items()}
SUBNETS = {"db": "172.18.0", "crm": "172.19.0", "shop": "172.20.0", "blog": "172.21.0"}
DOCKER = """
flush ruleset
table ip nat {
    chain postrouting {
        type nat hook postrouting priority srcnat
        ip saddr 172.16.0.0/12 oifname != "br-*" masquerade
    }
}
"""
DB = Copy(has_data=True, shares=(Share(service="postgres", port=5432, apps=("shop",)),))
CRM = Copy(has_data=True, shares=(Share(service="postgres", port=5432, apps=("blog",)),))
STATELESS = replace(DB, has_data=False)
MOVED = replace(DB, moved_to="b")


def fleet(**apps):
    """Return a map. An application is given by its copies, or only by its machines."""
    copies = {
        app: dict.fromkeys(where, Copy()) if isinstance(where, str) else where
        for app, where in apps.items()
    }
    return FleetMap(machines=MACHINES, apps=copies)


class Network:
    def __init__(self, stack):
        self._stack = stack
        hosts = ["switch", *MACHINES, *(f"{app}@{name}" for name in MACHINES for app in SUBNETS)]
        self._pids = {host: self._new_namespace() for host in hosts}
        self.run("switch", "ip link add switch up type bridge")
        for name in MACHINES:
            self._connect(name)
            for app in ("db", "crm"):
                self.serve(f"{app}@{name}", 5432)

    def _new_namespace(self):
        script = (
            "echo 0 > /proc/sys/net/ipv6/conf/default/accept_dad; ip link set lo up; echo; exec cat"
        )
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = subprocess.Popen(["unshare", "--net", "sh", "-ec", script], **pipes)
        assert self._stack.enter_context(holder).stdout.readline()
        return holder.pid

    def _connect(self, name):
        lines = [
            f"link add proa0 up type veth peer name to-{name} netns {self._pids['switch']}",
            f"address add {MACHINES[name].address}/16 dev proa0",
            "route add default via 198.19.0.254 dev proa0",
            *(f"route add {SHARING[n]} via {MACHINES[n].address}" for n in MACHINES if n != name),
        ]
        for app, subnet in SUBNETS.items():
            container = self._pids[f"{app}@{name}"]
            lines += [
                f"link add br-{app} up type veth peer name eth0 netns {container}",
                f"address add {subnet}.1/24 dev br-{app}",
            ]
        self.run(name, "ip -batch -; echo 1 > /proc/sys/net/ipv4/ip_forward", "\n".join(lines))
        self.run(name, "echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects")  # as WireGuard does
        self.run("switch", f"ip link set to-{name} up master switch")
        for app, subnet in SUBNETS.items():
            script = f"ip link set eth0 up; ip address add {subnet}.254/24 dev eth0"
            self.run(f"{app}@{name}", f"{script}; ip route add default via {subnet}.1")

    def run(self, host, script, stdin=""):
        command = ["nsenter", f"--net=/proc/{self._pids[host]}/ns/net", "sh", "-ec", script]
        return subprocess.check_output(command, input=stdin, text=True)

    def socket(self, host, kind=socket.SOCK_STREAM, family=socket.AF_INET):
        def create():
            with Path(f"/proc/{self._pids[host]}/ns/net").open() as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return socket.socket(family, kind)

        with ThreadPoolExecutor(1) as thread:  # only this thread enters the namespace
            return self._stack.enter_context(thread.submit(create).result())

    def serve(self, host, port):
        def answer(connection):
            with connection, contextlib.suppress(OSError):
                while connection.recv(100):
                    connection.sendall(host.encode())

        def accept():
            with contextlib.suppress(OSError):
                while True:
                    threading.Thread(target=answer, args=listener.accept()[:1], daemon=True).start()

        listener = self.socket(host)
        listener.bind(("", port))
        listener.listen()
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=accept, daemon=True).start()

    def tell(self, known, machines="abc", *, is_held=False):
        """Give machines a map."""
        for name in machines:
            routes = share_routes.plan(known, name)
            behind = {(route.app, route.port): f"{SUBNETS[route.app]}.254" for route in routes}
            host = share_rules.Host(
                name=name,
                addresses=SHARING,
                bridges={app: [f"br-{app}"] for app in SUBNETS},
                containers={} if is_held else behind,
            )
            rules = share_rules.render(routes, host) if routes else share_rules.REMOVE
            self.run(name, "nft -f -", rules)

    def dial(self, client, app="db", port=5432, address=""):
        """Begin to connect."""
        connection = self.socket(client)
        connection.setblocking(False)
        connection.connect_ex((address or fleet_map.service_address(app), port))
        return connection

    def ask(self, client, *target, seconds=10, **named):
        with self.dial(client, *target, **named) as connection:
            return answer(connection, seconds)


def answer(connection, seconds=10):
    """Return the server that answers, or why none does."""
    connection.settimeout(seconds)
    try:
        connection.sendall(b"?")
        return connection.recv(100).decode()
    except TimeoutError:
        return "waits"
    except OSError:
        return "refused"


@pytest.fixture(scope="module")
def namespaces():
    with contextlib.ExitStack() as stack:
        yield Network(stack)


@pytest.fixture
def network(namespaces):
    for name in MACHINES:
        namespaces.run(name, "nft -f -", DOCKER)
        namespaces.run("switch", f"ip link set to-{name} master switch")
    return namespaces


@pytest.mark.parametrize("has_firewall", [False, True])
def test_each_application_reaches_only_the_port_that_names_it(network, has_firewall):
    network.tell(fleet(db={"a": DB}, crm={"a": CRM}, shop="ab", blog="ab"))
    for name in MACHINES if has_firewall else ():
        network.run(name, "nft -f -", ruleset.render([]))
    for name in "ab":
        assert network.ask(f"shop@{name}", "db") == "db@a"
        assert network.ask(f"blog@{name}", "crm") == "crm@a"
        assert network.ask(f"shop@{name}", "crm") == "refused"
        assert network.ask(f"blog@{name}", "db") == "refused"
        assert network.ask(f"shop@{name}", "db", 22) == "refused"
        assert network.ask(name, "db") == "refused"


def test_the_way_between_machines_is_closed_to_containers_and_programs(network):
    network.tell(fleet(db={"a": DB}, shop="b"))
    transit = {"address": SHARING["a"], "port": fleet_map.transit_port("db", 5432), "seconds": 0.2}
    assert network.ask("blog@b", **transit) == "refused"
    assert network.ask("b", **transit) == "refused"
    network.tell(fleet(), "b")  # as before it hears of the port, or after a rollback
    assert network.ask("blog@b", **transit) == "waits"


def test_a_machine_is_admitted_only_when_the_destination_knows_its_client(network):
    network.tell(fleet(db={"a": DB}, shop="b"))
    network.tell(known := fleet(db={"a": DB}, shop="bc"), "c")
    connection = network.dial("shop@c")
    assert answer(connection, 0.2) == "waits"
    network.tell(known, "a")
    assert answer(connection) == "db@a"


def test_connections_wait_during_a_hold_and_follow_the_move(network):
    network.tell(before := fleet(db={"a": DB}, shop="abc"))
    old = [network.dial(f"shop@{name}") for name in MACHINES]
    assert set(map(answer, old)) == {"db@a"}
    network.tell(before, "a", is_held=True)
    assert set(map(answer, old)) == {"db@a"}
    new = [network.dial(f"shop@{name}") for name in MACHINES]
    assert {answer(connection, 0.1) for connection in new} == {"waits"}

    after = fleet(db={"a": MOVED, "b": DB}, shop="abc")
    network.tell(after, "ab")  # c has not heard of it, so a passes its connection on
    assert set(map(answer, new)) == {"db@b"}
    assert set(map(answer, old)) == {"refused"}
    network.tell(after, "c")
    assert set(map(answer, new)) == {"db@b"}


def test_machines_that_disagree_about_a_move_send_nothing_in_circles(network):
    network.tell(after := fleet(db={"a": MOVED, "b": DB}, shop="c"), "ac")
    network.tell(fleet(db={"a": DB, "b": replace(DB, moved_to="a")}, shop="c"), "b")
    connection = network.dial("shop@c")
    assert answer(connection, 0.2) == "waits"
    network.tell(after, "b")
    assert answer(connection) == "db@b"


def test_a_connection_that_waits_for_a_dead_machine_goes_to_its_successor(network):
    network.tell(fleet(db={"a": DB}, shop="c"))
    network.run("switch", "ip link set to-a nomaster")
    connection = network.dial("shop@c")
    assert answer(connection, 0.2) == "waits"
    network.tell(fleet(db={"a": MOVED, "b": DB}, shop="c"), "bc")
    assert answer(connection) == "db@b"


def test_a_connection_waits_until_the_service_listens(network):
    late = replace(DB, shares=(Share(service="postgres", port=6432, apps=("shop",)),))
    network.tell(fleet(db={"a": late}, shop="ab"))
    connections = [network.dial(f"shop@{name}", "db", 6432) for name in "ab"]
    assert {answer(connection, 0.1) for connection in connections} == {"waits"}
    network.serve("db@a", 6432)
    assert set(map(answer, connections)) == {"db@a"}


def test_a_client_that_is_no_longer_named_loses_its_connection(network):
    network.tell(fleet(db={"a": DB}, shop="ab"))
    connections = [network.dial(f"shop@{name}") for name in "ab"]
    assert set(map(answer, connections)) == {"db@a"}
    network.tell(fleet(db={"a": CRM}, shop="ab"), "a")
    assert set(map(answer, connections)) == {"refused"}


def test_without_data_the_local_copy_comes_first_and_then_one_that_answers(network):
    network.tell(known := fleet(db=dict.fromkeys("ab", STATELESS), shop="bc"))
    assert {network.ask("shop@b") for _ in range(5)} == {"db@b"}
    assert network.ask("shop@c") == "db@a"
    network.tell(known, "b", is_held=True)
    assert network.ask("shop@b") == "db@a"
    network.tell(known, "b")
    network.run("switch", "ip link set to-a nomaster")
    assert network.ask("shop@c") == "db@b"
    began = time.monotonic()
    assert network.ask("shop@c") == "db@b"
    assert time.monotonic() - began < 0.9  # it has not tried the silent one again


@pytest.mark.parametrize("client", ["shop@a", "shop@b"])
def test_the_gate_of_a_deployment_holds_and_counts_shared_connections(network, client):
    network.tell(fleet(db={"a": DB}, shop="ab"))
    others = [f"br-{app}" for app in SUBNETS if app != "db"]
    count = "nft list counter inet proa-app-db crossed"
    network.run("a", "nft -f -", gate.ruleset("db", others, is_closed=True, is_counting=True))
    connection = network.dial(client)
    assert answer(connection, 0.1) == "waits"
    assert "packets 0 " in network.run("a", count)
    network.run("a", "nft -f -", gate.ruleset("db", others, is_closed=False, is_counting=True))
    while "packets 0 " in network.run("a", count):
        assert answer(connection, 0.2) == "waits"
    network.run("a", "nft delete table inet proa-app-db")
    assert answer(connection).startswith("db@a")


def test_only_the_questions_for_shared_names_go_to_the_machines_name_server(network):
    network.tell(fleet(db={"b": DB}, shop="a"))
    network.run(
        "a", "ip address add 169.254.53.1/32 dev lo; ip address add fd70:726f:61::53 dev lo"
    )
    network.run("a", "ip address add fd00:1::1/64 dev proa0")
    server = network.socket("a", socket.SOCK_DGRAM, socket.AF_INET6)
    server.bind(("::", 1053))
    server.settimeout(0.1)

    def arrives(host, label, upstream="192.0.2.53"):
        family = socket.AF_INET6 if ":" in upstream else socket.AF_INET
        query = bytes(12) + bytes([len(label)]) + label + b"\7service\10internal\0\0\1\0\1"
        network.socket(host, socket.SOCK_DGRAM, family).sendto(query, (upstream, 53))
        with contextlib.suppress(TimeoutError):
            return server.recv(512) == query
        return False

    assert arrives("shop@a", b"db")
    assert arrives("a", b"db", "fd00:1::53")
    assert not arrives("shop@a", b"dc")
    assert not arrives("blog@a", b"db")
