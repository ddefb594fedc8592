"""An agent without work waits in a shell, and misses no change. The shell and curl are real."""

import asyncio
import http.server
import json
import shutil
import ssl
import subprocess
import threading
from dataclasses import asdict, replace

import pytest

from proa.machine.cluster import joining, members, node
from proa.machine.kubernetes import additions, agent, configure, model, network, standby, store
from proa.machine.kubernetes.model import Networks, Node, Overview
from proa.machine.system import etcd_settings, kubernetes
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.machine.system.openssl import openssl
from proa.wire.join import Answer

pytestmark = pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")

ADDRESS = "127.0.0.1"
WORKER = Node("b", ADDRESS, Networks("10.244.0.0/16", "10.96.0.0/16", "vxlan"), size=3)
PLANE = replace(WORKER, etcd_data="first")
OVERVIEW = Overview(version="1.34", addresses={"b": ADDRESS})
LARGER = replace(OVERVIEW, addresses={"b": ADDRESS, "c": "127.0.0.3"})
OWNERS_FILE = f"{additions.DIRECTORY}/my $(settings).yaml"


class Handler(http.server.BaseHTTPRequestHandler):
    """The API server and etcd."""

    def do_GET(self):
        self.server.requests.release()
        self.answer({"data": {"overview": json.dumps(asdict(self.server.overview))}})

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.index += 1
        header = {"member_id": "2"}
        self.answer({"header": header, "leader": self.server.leader, "index": self.server.index})

    def answer(self, document):
        body = json.dumps(document).encode()
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def system(tmp_path):
    system = System(tmp_path)
    key = ("-newkey", "ed25519", "-noenc", "-keyout", "-")
    names = ("-subj", "/CN=b", "-addext", f"subjectAltName=IP:{ADDRESS}")
    both = openssl("req", "-x509", *key, *names).decode()
    for path in (f"{model.PKI}/ca.crt", model.KUBELET_CERTIFICATE, *store.CLIENT_FILES):
        model.write(system, path, both)
    model.write(system, kubernetes.PROGRAM, '#!/bin/sh\necho "$@"\n', 0o755)
    model.write(system, OWNERS_FILE, "# a")
    system.path(joining.DIRECTORY).mkdir()
    return system


@pytest.fixture(autouse=True)
def server(system, monkeypatch):
    certificate = system.path(model.KUBELET_CERTIFICATE)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=certificate)
    tls.load_cert_chain(certificate)
    tls.verify_mode = ssl.CERT_REQUIRED
    with http.server.ThreadingHTTPServer((ADDRESS, 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.requests = threading.Semaphore(0)
        vars(server).update(overview=OVERVIEW, leader="1", index=0, status=200)
        monkeypatch.setattr(kubernetes, "API_PORT", server.server_port)
        monkeypatch.setattr(kubernetes, "ETCD_PORT", server.server_port)
        monkeypatch.setattr(model, "ENDPOINT", ADDRESS)
        monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def joined(address=ADDRESS):
    cluster = {"cluster": "web", "size": 1, "missing": 0, "members": {"a": "127.0.0.2"}}
    return Answer(**cluster, name="b", address=address, certificate="", authority="")


CHANGES = {
    "a new node": lambda _, server: setattr(server, "overview", LARGER),
    "a new leader": lambda _, server: setattr(server, "leader", "2"),
    "no leader": lambda _, server: setattr(server, "leader", None),
    "an error": lambda _, server: setattr(server, "status", 401),
    "an edit": lambda system, _: system.path(OWNERS_FILE).write_text("# b"),
    "a new file": lambda system, _: model.write(system, f"{additions.DIRECTORY}/.a.yaml", ""),
    "a removed file": lambda system, _: system.path(OWNERS_FILE).unlink(),
    "kubelet's file": lambda system, _: model.write(system, configure.KUBELET_CONFIG, ""),
    "a membership": lambda system, _: etcd_settings.save_member(system, {}),
    "an address": lambda system, _: joining.save(system, joined("127.0.0.9")),
    "a role": lambda system, _: model.save_node(system, WORKER),
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_shell_waits_until_something_changes(system, server, change):
    command = standby.prepare(system, standby.read_inputs(system, PLANE), pause=0.01, limit=60)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as shell:
        try:
            for _ in range(3):  # the fingerprint, one whole round, and the start of the next
                assert server.requests.acquire(timeout=20)
            CHANGES[change](system, server)
            assert shell.communicate(timeout=20)[0] == b"resume\n"
        finally:
            shell.kill()


def test_the_agent_resumes_for_repairs_without_a_change(system):
    command = standby.prepare(system, standby.read_inputs(system, WORKER), pause=0.01, limit=0.02)
    assert subprocess.check_output(command, timeout=20) == b"resume\n"


def test_an_error_is_no_fingerprint(system, server):
    server.status = 403
    with pytest.raises(MachineError, match="403"):
        standby.read_inputs(system, WORKER)


class StaysAwake(Exception):
    pass


@pytest.fixture
def units(system, monkeypatch):
    """Let the agent run without a machine. Return what it does to units."""

    async def sleep(_):
        raise StaysAwake

    commands = []
    node.report.cache_clear()
    joining.save(system, joined())
    model.save_node(system, WORKER)
    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(agent.gc, "set_threshold", lambda _: None)
    monkeypatch.setattr(agent, "Client", lambda *_: None)
    monkeypatch.setattr(configure, "configure", lambda _: False)
    monkeypatch.setattr(network, "set_up", lambda *_: None)
    monkeypatch.setattr(members, "systemctl", lambda _, *words: commands.append(words))
    return commands


def run(system, *, is_resumed=False):
    return asyncio.run(agent.run(system, is_resumed=is_resumed))


def test_a_resumed_agent_neither_starts_kubelet_nor_repeats_its_status(system, units, capsys):
    run(system)
    node.report.cache_clear()
    run(system, is_resumed=True)
    assert units == [("start", "kubelet.service")]
    assert capsys.readouterr().out == "worker b\n"


def test_a_change_just_before_the_fingerprint_is_not_lost(system, server, units, monkeypatch):
    read_inputs = standby.read_inputs

    def read_after_a_change(*arguments):
        server.overview = LARGER
        return read_inputs(*arguments)

    monkeypatch.setattr(standby, "read_inputs", read_after_a_change)
    run(system)
    assert model.load_overview(system).addresses == LARGER.addresses


def test_of_the_control_planes_only_the_leader_stays_awake(system, server, units, monkeypatch):
    async def find_no_work(*_):
        return False

    monkeypatch.setattr(agent.Leader, "reconcile", find_no_work)
    monkeypatch.setattr(model, "installed_minor", lambda _: "1.34")
    model.write(system, f"{model.PKI}/ca.key", "")
    model.save_node(system, PLANE)
    model.save_overview(system, OVERVIEW)
    assert run(system)[0] == "/bin/sh"
    server.leader = "2"
    with pytest.raises(StaysAwake):
        run(system)


def test_rejected_settings_are_tried_again(system, units):
    additions.save_record(system, additions.Record({}, rejected=additions.read(system)))
    with pytest.raises(StaysAwake):
        run(system)
