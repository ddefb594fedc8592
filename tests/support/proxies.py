"""Machines that have only a proxy and a service: real Caddy and nft, in network namespaces."""

import contextlib
import ctypes
import http.client
import json
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from http.server import ThreadingHTTPServer
from pathlib import Path

from proa.machine import fleet
from proa.machine.apps.store import App, Revision, Route
from proa.machine.apps.web import caddy, destinations, hosts, proxy
from proa.machine.system import figure_log, request_log
from proa.machine.system.machine import Completed, System, run_command
from proa.testbed import proxy_probe
from proa.wire.fleet_map import FleetMap, Peer

DOMAIN = "shop.localhost"
ROUTES = (Route(DOMAIN, True, "web", 8000), Route(DOMAIN, True, "api", 8001, "/api"))
VISITOR = "192.0.2.200"
SERVICE = "127.0.5.1"
MISSING_CONTAINER = "192.0.2.250"
"""Nothing answers at this address, not even with a reset."""

_CLONE_NEWNET = 0x40000000
_IMAGE = "caddy:1"


class Namespace:
    """A network namespace, which ends with its only process."""

    def __init__(self, stack):
        command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo && exec cat"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = stack.enter_context(subprocess.Popen(command, **pipes))
        assert holder.stdout.readline()
        self.pid = holder.pid

    def submit(self, function, *arguments):
        """Call a function in a thread. Its sockets, threads and programs are in this namespace."""

        def call():
            with Path(f"/proc/{self.pid}/ns/net").open("rb") as file:
                assert ctypes.CDLL(None).setns(file.fileno(), _CLONE_NEWNET) == 0
            return function(*arguments)

        pool = ThreadPoolExecutor(1)
        future = pool.submit(call)
        pool.shutdown(wait=False)
        return future

    def call(self, function, *arguments):
        return self.submit(function, *arguments).result()

    def sh(self, script):
        return self.call(lambda: subprocess.check_output(["sh", "-ec", script], text=True))


class _Service(proxy_probe._Service):
    """Describes each request, and also answers WebSockets and gRPC."""

    def _answer(self):
        if self.headers["Upgrade"]:
            return super()._answer()
        size = sum(map(len, self._body()))
        self.server.paths.append(self.path)
        self.close_connection = self.path == "/crash"
        if self.close_connection:
            return None
        time.sleep(float(self.path.partition("/sleep/")[2] or 0))
        seen = {name.lower(): value for name, value in self.headers.items()}
        place = {"machine": self.server.name, "port": self.server.server_port}
        body = json.dumps({**seen, **place, "path": self.path, "size": size}).encode()
        self.wfile.write(b"HTTP/1.1 200 \r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        return None


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def server_bind(self):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_port = self.server_address[1]


class Machine(Namespace):
    """A machine with the application "shop"."""

    def __init__(self, stack, outside, number, root, program):
        super().__init__(stack)
        self.name = f"web-{number}"
        self.public, self.private = f"192.0.2.{number}", f"198.19.0.{number}"
        self.system = System(root=root, run=self._run)
        self.app = App(self.system, "shop")
        self.paths = []
        """What its service was asked for."""
        self.caddy = None
        self._program = program
        self._servers = []
        outside.sh(
            f"ip link add m{number} type veth peer eth0 netns {self.pid};"
            f" ip link set m{number} master lan up"
        )
        self.sh(f"ip a add {self.public}/24 dev eth0; ip a add {self.private}/24 dev eth0")
        self.sh("ip link set eth0 up")
        for directory in ("/etc/ssl/certs", "/etc/proa/fleet", "/run/proa", figure_log.REQUESTS):
            self.system.path(directory).mkdir(parents=True, exist_ok=True)
        self.system.path("/proc/sys").mkdir(parents=True)
        self.system.path("/proc/sys/net").symlink_to("/proc/sys/net")  # of the caller's namespace
        self.system.path("/etc/ssl/certs/ca-certificates.crt").touch()
        self.system.path("/etc/proa/fleet/update.conf").write_text(f"MACHINE_ALIAS={self.name}\n")
        self.app.save(Revision(number=1, model={"services": {}}, routes=ROUTES))
        stack.callback(self.stop_service)
        stack.callback(self.stop_proxy)

    def _run(self, command, seconds):
        if "--signal=TERM" in command:
            self.caddy.send_signal(signal.SIGTERM)
        elif command[0] in ("ss", "nft") or "health.d" in command[0]:
            return self.call(run_command, command, seconds)
        return Completed(0, "")

    def learn(self, fleet_map):
        self.system.files.replace(self.system.path(fleet.MAP), json.dumps(asdict(fleet_map)))
        destinations.follow_map(self.system)

    def point(self, address):
        proxy.point(self.app, dict.fromkeys(ROUTES, address))

    def configure(self):
        return proxy._write_files(self.system, proxy._sites(self.system, None))

    def start_proxy(self):
        path = self.system.path
        text = json.dumps(self.configure()).replace(
            caddy.REQUEST_LOGS, str(path(figure_log.REQUESTS))
        )
        path("/caddy.json").write_text(text.replace('"/data/', f'"{path(proxy.DIRECTORY)}/data/'))
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        command = [shutil.which("unshare"), "--mount", "sh", "-c", script, path(hosts.PATH)]
        command += [*self._program, "run", "--config", path("/caddy.json")]
        admin = path(proxy.DIRECTORY + proxy._socket(_IMAGE))
        variables = {
            "HOME": path("/"),
            "GODEBUG": "netdns=cgo,multipathtcp=0",
            "ADMIN_SOCKET": admin,
        }
        self.caddy = self.call(lambda: subprocess.Popen(command, env=variables))
        deadline = time.monotonic() + 60
        while True:
            with contextlib.suppress(OSError), self.call(connect, "127.0.0.1"):
                return
            assert self.caddy.poll() is None and time.monotonic() < deadline
            time.sleep(0.05)

    def reload(self):
        proxy._load(self.system, _IMAGE, json.loads(self.system.text("/caddy.json")))

    def stop_proxy(self):
        if self.caddy is not None:
            self.caddy.kill()
            self.caddy.wait()

    def start_service(self):
        for route in ROUTES[len(self._servers) :]:
            server = self.call(_Server, (SERVICE, route.port), _Service)
            server.name, server.paths = self.name, self.paths
            threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
            self._servers.append(server)

    def stop_service(self):
        while self._servers:
            server = self._servers.pop()
            server.shutdown()
            server.server_close()
        time.sleep(0.3)  # until the proxy has closed its idle connections

    def counted(self):
        """Return the status of each request in the machine's figures."""
        time.sleep(0.1)  # Caddy writes a line after its answer
        return [status for *_, status in request_log.parse(request_log.read(self.system, {}).texts)]


class Proxies(Namespace):
    """Three machines, and the network from which visitors come."""

    def __init__(self, stack, directory, program):
        super().__init__(stack)
        self.sh(f"ip link add lan up type bridge; ip a add {VISITOR}/24 dev lan")
        self.machines = [Machine(stack, self, n, directory / str(n), program) for n in (1, 2, 3)]

    def map(self, *copies):
        """Return a map with the copies of the first machines."""
        peers = {m.name: Peer(address=m.private, public_key="") for m in self.machines}
        return FleetMap(machines=peers, apps={"shop": dict(zip(peers, copies, strict=False))})

    def tell(self, *copies):
        for machine in reversed(self.machines):
            machine.learn(self.map(*copies))

    def ask(self, machine, path="/", **options):
        """Begin a visitor's request, and return the future of :func:`request`."""
        return self.submit(lambda: request(machine.public, path, **options))

    def get(self, machine, path="/", **options):
        return self.ask(machine, path, **options).result()


def connect(address, seconds=10, protocol="http/1.1"):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    plain = socket.create_connection((address, 443), seconds)
    return context.wrap_socket(plain, server_hostname=DOMAIN)


def request(address, path="/", *, body=None, headers=None, seconds=10):
    """Return what the service has seen, or else the status, or None after the timeout."""
    with contextlib.closing(http.client.HTTPConnection(DOMAIN)) as connection:
        connection.sock = connect(address, seconds)
        connection.request("GET" if body is None else "POST", path, body, headers or {})
        try:
            response = connection.getresponse()
        except TimeoutError:
            return None
        return json.load(response) if response.status == 200 else response.status


@contextlib.contextmanager
def load(proxies, *machines, keeps_connections=True):
    """Post requests, and take the next machine only if one refuses to connect.

    Yield a list with the answering machine of each request, or with its error.
    """
    results = []
    has_ended = threading.Event()

    def reconnect():
        for machine in machines[:-1]:
            with contextlib.suppress(ConnectionRefusedError):
                return connect(machine.public)
        return connect(machines[-1].public)

    def visit():
        with contextlib.closing(http.client.HTTPConnection(DOMAIN)) as connection:
            while not has_ended.wait(0.02):
                try:
                    connection.sock = connection.sock or reconnect()
                    connection.request("POST", "/", b"x")
                    results.append(json.load(connection.getresponse())["machine"])
                    if not keeps_connections:
                        connection.close()
                except (OSError, ValueError, http.client.HTTPException) as error:
                    results.append(repr(error))
                    connection.close()

    visitors = [proxies.submit(visit) for _ in range(4)]
    time.sleep(0.3)
    try:
        yield results
        time.sleep(0.3)
    finally:
        has_ended.set()
        for visitor in visitors:
            visitor.result()
