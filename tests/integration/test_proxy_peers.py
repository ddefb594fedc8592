"""The proxies of a fleet: other copies, forwarding after a move, holds, and draining."""

import contextlib
import json
import os
import socket
import sys
import threading
import time
from dataclasses import replace

import pytest

from proa.lab.services import software
from proa.machine.apps import departure, requests
from proa.machine.apps.store import App
from proa.machine.apps.web import caddy, destinations, dns_proof, draining, fallback, holds, moved
from proa.ssh import exchange
from proa.ssh.remote_hold import RemoteHold
from proa.wire import grpc, tasks
from proa.wire.fleet_map import PROXY_PORT, Copy
from support import proxies as lab
from support.proxies import DOMAIN, MISSING_CONTAINER, SERVICE, VISITOR

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs network namespaces"),
]

STATELESS, DATA, FORGED = Copy(), Copy(has_data=True), "203.0.113.66"


def moved_to(number):
    return Copy(epoch=1, moved_to=f"web-{number}", has_data=True)


@pytest.fixture(scope="module")
def started(site, tmp_path_factory):
    program = software.ensure(site.cache, software.CADDY, print).command("caddy")
    with contextlib.ExitStack() as stack:
        yield lab.Proxies(stack, tmp_path_factory.mktemp("p"), program)


@pytest.fixture
def fleet(started):
    """Return the machines, each with a working copy without data."""
    for machine in started.machines:
        machine.app.change_state(current=1)
        destinations.answers_file(machine.app).unlink(missing_ok=True)
        machine.sh("ip link set eth0 up; nft flush ruleset")
        machine.learn(started.map(STATELESS, STATELESS, STATELESS))
        machine.point(SERVICE)
        machine.start_service()
        machine.paths.clear()
        if machine.caddy is None or machine.caddy.poll() is not None:
            machine.start_proxy()
    return started


def timed(function, *arguments):
    began = time.monotonic()
    return function(*arguments), time.monotonic() - began


# --- Other copies ---


@pytest.mark.parametrize("address", [caddy.CLOSED, "127.0.5.2", MISSING_CONTAINER])
def test_another_copy_answers_while_the_local_one_is_replaced_or_down(fleet, address):
    one = fleet.machines[0]
    assert fleet.get(one)["machine"] == "web-1"
    one.point(address)
    before = [len(machine.counted()) for machine in fleet.machines]
    forged = dict.fromkeys(("X-Forwarded-For", "X-Real-Ip", "X-Forwarded-Proto"), FORGED)
    seen, seconds = timed(lambda: fleet.get(one, "/api/a%2Fb", body=b"x" * 10**6, headers=forged))
    assert seen["machine"] != "web-1" and seconds < (2 if address == MISSING_CONTAINER else 0.5)
    assert (seen["port"], seen["path"], seen["size"]) == (8001, "/api/a%2Fb", 10**6)
    assert (seen["x-forwarded-for"], seen["x-real-ip"]) == (VISITOR, VISITOR)
    assert (seen["x-forwarded-proto"], seen["x-forwarded-host"]) == ("https", DOMAIN)
    after = [len(machine.counted()) for machine in fleet.machines]
    assert after == [before[0] + 1, *before[1:]]


def test_websockets_and_grpc_reach_another_copy(fleet):
    one = fleet.machines[0]
    one.point(caddy.CLOSED)
    with fleet.call(lab.connect, one.public) as connection:
        upgrade = "Connection: Upgrade\r\nUpgrade: websocket"
        connection.sendall(f"GET / HTTP/1.1\r\nHost: {DOMAIN}\r\n{upgrade}\r\n\r\n".encode())
        assert b" 101 " in connection.recv(1000)
        connection.sendall(b"7 bytes")
        assert connection.recv(100) == b"7 bytes"
    with fleet.call(lab.connect, one.public, 10, "h2") as connection:
        assert grpc.status(connection, DOMAIN, "https") == 200


@pytest.mark.parametrize("copies", [(DATA, STATELESS), (STATELESS, DATA)])
def test_requests_wait_for_the_local_copy_if_either_has_data(fleet, copies):
    one = fleet.machines[0]
    fleet.tell(*copies)
    one.point(caddy.CLOSED)
    waiting = fleet.ask(one)
    time.sleep(0.5)
    one.point(SERVICE)
    assert waiting.result()["machine"] == "web-1"


def test_no_other_copy_answers_the_checks_of_a_machine(fleet):
    one = fleet.machines[0]
    one.stop_service()
    assert one.call(lambda: lab.request("127.0.0.1", seconds=1)) is None
    tunnel = {"X-Forwarded-For": VISITOR}
    assert one.call(lambda: lab.request("127.0.0.1", headers=tunnel))["machine"] != "web-1"


@pytest.mark.parametrize("body", [None, b"x"])
@pytest.mark.parametrize("address", [SERVICE, caddy.CLOSED])
def test_a_request_that_may_have_been_processed_is_not_sent_again(fleet, address, body):
    fleet.machines[0].point(address)
    time.sleep(0.3)  # on a kept connection, Go would repeat a GET
    assert fleet.get(fleet.machines[0], "/crash", body=body) == 502
    assert sum(machine.paths.count("/crash") for machine in fleet.machines) == 1


def test_a_dead_machine_costs_little_time_and_none_after_the_check(fleet):
    one, two, _ = fleet.machines
    two.sh("ip link set eth0 down")
    one.point(caddy.CLOSED)
    seen, seconds = timed(fleet.get, one)
    assert seen["machine"] == "web-3" and seconds < 1.2
    one.call(fallback.check, one.app)
    assert timed(fleet.get, one)[1] < 0.5


def test_a_copy_that_fails_its_check_gets_no_requests(fleet):
    one, two, three = fleet.machines
    for machine in (one, two, three):
        machine.point(caddy.CLOSED)
    one.call(fallback.check, one.app)
    waiting = fleet.ask(one)
    time.sleep(0.3)
    one.point(SERVICE)
    assert waiting.result()["machine"] == "web-1"


def test_only_machines_can_use_the_port_for_proxies(fleet):
    route = replace(lab.ROUTES[0], port=PROXY_PORT)
    one, two, _ = fleet.machines
    assert fleet.call(requests.status, one.public, route, "/") is None
    assert two.call(requests.status, one.private, route, "/") == 200


# --- Moves ---


def test_held_requests_follow_a_move_a_second_one_and_a_move_back(fleet):
    one, two, three = fleet.machines
    fleet.tell(DATA)
    moves = [
        (one, two, (moved_to(2), DATA)),
        (two, three, (moved_to(2), moved_to(3), DATA)),
        (three, one, (DATA, moved_to(3), moved_to(1))),
    ]
    for source, destination, copies in moves:

        def move(source=source, destination=destination, copies=copies):
            with holds.held(source.app) as hold:
                time.sleep(0.3)
                served = len(source.paths)
                time.sleep(1)
                destination.learn(fleet.map(*copies))
                source.learn(fleet.map(*copies))  # the third machine learns nothing
            assert len(source.paths) == served
            return hold.delays

        with lab.load(fleet, one) as results:
            delays = source.call(move)
        assert set(results) == {source.name, destination.name}
        assert (delays.failed, delays.is_complete) == (0, True)
        assert 1.3 < delays.longest < 4 if source is one else not delays.requests
        if source is two:
            one.learn(fleet.map(*copies))


def test_machines_that_disagree_do_not_pass_a_request_around_forever(fleet):
    one, two, _ = fleet.machines
    one.learn(fleet.map(moved_to(2), DATA))
    two.learn(fleet.map(DATA, moved_to(1)))
    waiting = fleet.ask(one, headers={"Proa-Hops": "x" * 9})
    time.sleep(1)
    assert len(one.sh(f"ss -Htn state established '( dport = :{PROXY_PORT} )'").splitlines()) == 3
    two.learn(fleet.map(moved_to(2), DATA))
    assert waiting.result()["machine"] == "web-2"


def test_a_hold_waits_for_requests_in_progress_and_counts_those_that_fail(fleet):
    one = fleet.machines[0]
    slow = fleet.ask(one, "/sleep/1")
    time.sleep(0.3)

    def hold_requests():
        with holds.held(one.app) as hold:
            assert slow.done()
            assert fleet.get(one, seconds=0.5) is None
        return hold.delays

    assert one.call(hold_requests).sentence.startswith("1 of 2 requests failed; the slowest")


def test_a_reload_waits_for_a_hold_because_it_would_fail_the_requests(fleet):
    one = fleet.machines[0]
    fleet.tell(DATA)

    def hold_requests():
        with holds.held(one.app):
            time.sleep(2.5)

    with lab.load(fleet, one, keeps_connections=False) as results:
        hold = one.submit(hold_requests)
        time.sleep(0.5)
        one.call(one.reload)
        hold.result()
    assert set(results) == {"web-1"}


@pytest.mark.parametrize("end", ["release", "lost connection", "killed"])
def test_the_hold_of_a_workstation_ends_however_that_does(fleet, end):
    one = fleet.machines[0]
    fleet.tell(DATA)
    program = "from proa.machine.tasks.main import main; main()"
    command = ["nsenter", f"--net=/proc/{one.pid}/ns/net", "env", f"PROA_ROOT={one.system.root}"]
    command += [sys.executable, "-c", program, str(tasks.VERSION)]
    line = tasks.dump(tasks.HoldRequests("shop"))
    with exchange.started(command, line, None, has_heartbeat=True) as (process, _):
        assert tasks.follow(process.stdout, one.name, print) == ""
        waiting = fleet.ask(one)
        time.sleep(1)
        assert not waiting.done()
        hold = RemoteHold(process)
        if end == "lost connection":
            process.stdin.close()
        elif end == "killed":
            process.kill()
            process.wait()
            destinations.update_all(one.system)  # as in each minute
        hold.finish(one.name)
    assert waiting.result()["machine"] == "web-1"
    expected = "Not all requests" if end == "killed" else "No request failed; the slowest waited"
    assert hold.delays.sentence.startswith(expected)


def test_the_old_machine_forwards_until_a_day_after_dns_has_changed(fleet, monkeypatch):
    one, two, _ = fleet.machines
    before = one.configure()
    fleet.tell(moved_to(2), DATA)
    departure.save(one.app, departure.Departure(to="web-2", revision=1))
    one.app.change_state(current=0)
    assert one.configure() == before  # a reload would fail the held requests
    one.stop_proxy()
    one.start_proxy()
    assert fleet.get(one)["machine"] == "web-2"

    def review(day, *machines):
        entries = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (m.public, 80)) for m in machines]
        resolve = socket.getaddrinfo
        with monkeypatch.context() as patch:
            patch.setattr(
                socket, "getaddrinfo", lambda n, *a, **k: entries if n == DOMAIN else resolve(n, *a)
            )
            app = App(replace(one.system, now=lambda: day * 86400), "shop")
            proof = two.call(dns_proof.find, DOMAIN, thumbprint, ())
            return one.call(moved.review, app), proof.result

    thumbprint = json.dumps(before).partition("token.1}.")[2].partition('"')[0]
    assert review(1, one) == (False, dns_proof.Result.PROVEN)
    days = [(2, two), (3, one, two), (4, two), (4.9, two), (5, two)]
    assert [review(*day)[0] for day in days] == [False, False, False, False, True]
    assert not moved.forwarded(one.app)


# --- Reboots ---


def test_no_request_fails_while_a_machine_drains(fleet):
    one, two, three = fleet.machines
    three.learn(fleet.map(DATA, DATA, moved_to(1)))
    with lab.load(fleet, one, two) as results:
        slow = fleet.ask(one, "/sleep/3.5")
        forwarded = fleet.ask(three, "/sleep/3")
        time.sleep(0.3)
        _, seconds = timed(draining.before_shutdown, one.system)
        one.stop_service()
        assert slow.done() and seconds < 5
    assert slow.result()["machine"] == forwarded.result()["machine"] == "web-1"
    assert set(results) == {"web-1", "web-2"}
    assert one.caddy.wait(5) == 0


def test_draining_ends_idle_connections_cleanly(fleet):
    one = fleet.machines[0]
    with fleet.call(lab.connect, one.public, 10, "h2") as connection:
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + grpc.frame(4, 0, 0))
        draining.before_shutdown(one.system)
        received = b"".join(iter(lambda: connection.recv(1000), b""))
    assert received.endswith(grpc.frame(7, 0, 0, bytes(8)))  # GOAWAY, without an error
    assert one.caddy.wait(5) == 0


def test_after_a_boot_connections_are_refused_until_the_application_answers(fleet):
    one = fleet.machines[0]
    one.stop_proxy()
    one.stop_service()
    guard = one.system.path("/etc/proa/health.d/app-shop")
    guard.parent.mkdir(exist_ok=True)
    request = f"--connect-to ::127.0.0.1: https://{DOMAIN}"
    guard.write_text(f"#!/bin/sh\ncurl -sSfk --noproxy '*' -m 0.5 {request}\n")
    guard.chmod(0o755)
    draining.before_start(one.system)
    one.start_proxy()
    opener = threading.Thread(target=draining.after_start, args=[one.system])
    opener.start()
    time.sleep(1)
    with pytest.raises(ConnectionRefusedError):
        fleet.get(one)
    one.start_service()
    opener.join(5)
    assert fleet.get(one)["machine"] == "web-1"


def test_a_quiet_update_refuses_nothing(fleet):
    one = fleet.machines[0]
    draining.before_start(one.system)
    assert fleet.get(one)["machine"] == "web-1"
