"""A machine fetches the maps of others, and trusts no byte of them. They listen on loopback."""

import base64
import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict

import pytest

from proa.machine.fleet import HAS_CONNECTED, MAP, exchange, links, store
from proa.machine.system.machine import Completed, System
from proa.wire.errors import UserError
from proa.wire.fleet_map import Copy, FleetMap, Peer

KEY = base64.b64encode(bytes(32)).decode()
PEERS = {
    "web-2": Peer(address="127.0.0.2", public_key=KEY, endpoints=("192.0.2.2",)),
    "web-3": Peer(address="127.0.0.3", public_key=KEY, endpoints=("192.0.2.3",)),
}
NEWS = json.dumps(asdict(FleetMap(apps={"db": {"web-2": Copy()}}))).encode()


@pytest.fixture
def system(tmp_path):
    system = System(tmp_path)
    store.change(system, lambda _: FleetMap(machines=PEERS))
    return system


@pytest.fixture
def web_2_sends(monkeypatch):
    def serve(data):
        with server.accept()[0] as stream:
            stream.sendall(data)

    with socket.create_server(("127.0.0.2", 0)) as server, ThreadPoolExecutor() as pool:
        monkeypatch.setattr(exchange, "INTERFACE", "lo")
        monkeypatch.setattr(exchange, "MAP_PORT", server.getsockname()[1])
        monkeypatch.setattr(exchange, "MAX_BYTES", 5000)
        monkeypatch.setattr(exchange, "_GRACE_SECONDS", 0.05)
        yield lambda data: pool.submit(serve, data)
        # Closing does not end an accept(), which could then take a later test's connection.
        server.shutdown(socket.SHUT_RDWR)


def test_a_dead_machine_does_not_delay_the_news_of_another(system, web_2_sends):
    web_2_sends(NEWS)
    began = time.monotonic()
    assert exchange.fetch(system, 60) == exchange.Fetched({"web-2"}, {"web-3"}, has_changed=True)
    assert time.monotonic() - began < 30
    assert store.read(system).copies("db")
    assert system.path(HAS_CONNECTED).exists()


@pytest.mark.parametrize(
    "data", [b"", NEWS[:-9], b"[" * 4000, b"7", b'{"apps": {"db": 1}}', NEWS + b" " * 6000]
)
def test_a_damaged_or_huge_map_is_no_answer(system, web_2_sends, data):
    web_2_sends(data)
    assert exchange.fetch(system, 5, ["web-2"]) == exchange.Fetched(silent={"web-2"})


@pytest.mark.usefixtures("web_2_sends")
def test_a_machine_that_accepts_and_sends_nothing_costs_only_the_timeout(system):
    assert exchange.fetch(system, 0.1, ["web-2"]).silent == {"web-2"}


def test_no_map_is_fetched_through_another_interface(system, web_2_sends, monkeypatch):
    monkeypatch.setattr(exchange, "INTERFACE", "missing0")
    web_2_sends(NEWS)
    assert not exchange.fetch(system, 0.1).answered


def test_a_damaged_file_is_not_taken_for_an_empty_map(system):
    system.path(MAP).write_text("{")
    with pytest.raises(UserError, match="is damaged"):
        store.read(system)


def test_only_a_lasting_loss_of_a_link_to_a_live_machine_is_a_problem(tmp_path):
    def ping(command, _timeout):
        return Completed(int(command[-1] != "192.0.2.2"), "")

    clock = iter(range(0, 10**6, 10))
    system = System(tmp_path, run=ping, monotonic=lambda: next(clock))
    for directory in ("proc", "run/proa"):
        (tmp_path / directory).mkdir(parents=True)
    own = Peer(address="127.0.0.1", public_key=KEY)

    def problem_at(uptime, silent):
        (tmp_path / "proc/uptime").write_text(str(uptime))
        links.record(system, own, PEERS, silent)
        return links.problem(system)

    assert problem_at(100, list(PEERS)) == ""
    assert "does not reach web-2; " in problem_at(400, list(PEERS))
    assert problem_at(460, []) == ""
    assert problem_at(520, list(PEERS)) == ""
