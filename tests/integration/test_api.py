"""The REST API and the reports of machines, against `proa serve` with both databases."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import time
from dataclasses import replace
from datetime import timedelta
from urllib.parse import quote

import pytest

from proa.server import operations
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.store import clusters
from proa.server.store.clusters import ClusterMachine
from proa.server.web import api, connection
from proa.wire import omaha, report
from support import nodes
from support.nodes import ROLLED_BACK, Signer

NAMES = ["'; DROP TABLE machine; --", 'a" OR ""="', "%_\\", "a\nFORGED\r\x1b[2J", "%s :x $1 ?"]
JSON = {"Content-Type": "application/json"}
# Spelled out, so that a change in the server's own table fails a test.
ALLOWED = {
    "view": {"view"},
    "operate": {"view", "operate"},
    "publish": {"view", "publish"},
    "ship": {"view", "operate", "publish"},
    "admin": {"view", "operate", "publish", "admin"},
}


@pytest.fixture(scope="module", params=["sqlite", "postgresql"])
def node(request, small_repository):
    with (
        nodes.new_database(request, request.param) as database,
        nodes.running(database, small_repository) as server,
    ):
        yield server
        nodes.assert_counts_are_right(server)
        assert "Traceback" not in server.log
        assert server.token.partition(".")[2] not in server.log


@pytest.fixture(scope="module")
def routes(node) -> list[tuple[str, str, str]]:
    """Return the method, a path and the documented scope of every route."""
    paths = node.request("GET", "/openapi.json", "").json()["paths"]
    all_routes = [
        (
            method.upper(),
            re.sub(r"{\w+}", "x", path),
            re.search(r"Scope: `(\w+)`", one["description"])[1],
        )
        for path, methods in paths.items()
        for method, one in methods.items()
    ]
    assert len(all_routes) >= len(operations.ROUTES)
    return all_routes


def test_every_route_needs_a_valid_token(node, routes):
    with node.opened() as fleet:
        earlier = replace(fleet, now=fleet.now - timedelta(hours=2))
        expired = tokens.create_token(earlier, "expired", Scope.ADMIN, 3600).token
    revoked, enrol = node.new_token("revoked", "admin"), node.new_token("enrol", "enrol")
    node.ok("DELETE", "/tokens/revoked")
    before = node.ok("GET", "/activity")
    for token in ("", node.token[:9] + "A" * 32, enrol, expired, revoked):
        for method, path, _ in routes:
            answer = node.request(method, path, token)
            assert answer.status_code == 401, (method, path, answer.text)
            assert answer.headers["WWW-Authenticate"] == "Bearer"
    assert node.ok("GET", "/activity") == before


@pytest.mark.parametrize("scope", ["view", "operate", "publish", "ship"])
def test_every_route_rejects_tokens_outside_their_scope(node, routes, scope):
    token = node.new_token(f"only-{scope}", scope)
    for method, path, needed in routes:
        answer = node.request(method, path, token)
        assert answer.status_code not in (401, 500), (method, path, answer.text)
        assert (answer.status_code == 403) == (needed not in ALLOWED[scope]), (method, path)


def test_a_leaked_token_can_be_revoked_without_its_name(node):
    token = node.new_token("leaked", "view")
    assert node.ok("DELETE", f"/tokens/{token}")["name"] == "leaked"
    assert node.request("GET", "/whoami", token).status_code == 401
    assert token[9:] not in node.request("DELETE", f"/tokens/00000000{token[8:]}").text


def test_no_route_that_changes_something_has_the_scope_view(routes):
    assert [path for method, path, scope in routes if method != "GET" and scope == "view"] == []


def test_every_change_is_in_the_audit_log_with_the_name_of_its_token(node):
    token, called = node.new_token("bob", "admin"), set()

    def change(method: str, path: str, /, **values):
        places = {name: values.pop(name) for name in re.findall(r"{(\w+)}", path)}
        last = node.ok("GET", "/activity", limit=1)[0]["id"]
        answer = node.request(method, path.format(**places), token, json=values or None)
        assert answer.status_code == 200, answer.text
        actors = {entry["actor"] for entry in node.ok("GET", "/activity") if entry["id"] > last}
        assert "bob" in actors and actors <= {"bob", "server"}, path
        called.add((method, path))
        return answer.json()

    change("PUT", "/channels/{channel}", channel="beta", version="1.0.0")
    change("PUT", "/groups/{group}", group="audit", channel="beta")
    for name in ("b1", "b2"):
        node.check(name, track="audit")
    change("POST", "/machines/approve-all", group="audit")
    change("POST", "/rollouts/{channel}/start", channel="beta", version="1.1.0")
    for action in ("stop", "continue", "back"):
        change("POST", f"/rollouts/{{channel}}/{action}", channel="beta")
    change("POST", "/machines/label", machine="b1", labels={"rack": "a4"})
    change("POST", "/machines/label-several", machines=["b1", "b2"], labels={"rack": "a5"})
    node.check("b3", track="audit", leaving=True)
    change("POST", "/machines/remove-missing", group="audit", off=True)
    for action in ("pin", "unpin", "revoke", "approve", "remove"):
        change("POST", f"/machines/{action}", machines=["b1"])
    change("POST", "/groups/{group}/resume", group="audit")
    change("PUT", "/groups/{group}/reboot-limit", group="audit", limit=2)
    asking, headers = {"id": "b2", "group": "audit"}, {"fleet-lock-protocol": "true"}
    node.http.post(f"{node.url}/v1/pre-reboot", json={"client_params": asking}, headers=headers)
    change("POST", "/reboots/unlock", machine="b2")
    node.ok("POST", "/autopilots/beta/runs", succeeded=True, summary="")
    change("DELETE", "/autopilots/{channel}", channel="beta")
    change("POST", "/clusters", name="c")
    invitation = change("POST", "/clusters/{cluster}/tokens", cluster="c")
    change("DELETE", "/join-tokens/{token}", token=invitation["token"])
    with node.opened() as fleet, fleet.store.write() as db:
        clusters.save_machine(
            db, ClusterMachine("c", "b2", "b2", "10.0.0.2", "key", True, 1, "", "")
        )
    change("POST", "/clusters/{cluster}/expel", cluster="c", machine="b2")
    change("DELETE", "/clusters/{cluster}", cluster="c")
    new = change("POST", "/tokens", name="carol", scope="view")
    change("DELETE", "/tokens/{token}", token="carol")
    change("POST", "/users", name="dave", role="view")
    change("PUT", "/users/{name}/role", name="dave", role="operate")
    for action in ("link", "logout"):
        change("POST", f"/users/{{name}}/{action}", name="dave")
    change("DELETE", "/users/{name}", name="dave")
    # Publishing needs keys, and has its own tests.
    changing = (one for one in operations.ROUTES.values() if one.scope is not Scope.PUBLISH)
    assert called == {(one.method, one.path) for one in changing if one.method != "GET"}
    log = node.request("GET", "/activity").text
    assert new["token"][9:] not in log and invitation["join"].partition("#")[2] not in log


@pytest.mark.parametrize("name", NAMES)
def test_sql_and_line_breaks_in_the_name_of_a_machine_are_only_text(node, name):
    assert node.check(name, machine_alias=name, events=(ROLLED_BACK,)).status_code == 200
    matching = node.ok("GET", "/machines", query=name[:2])["machines"]
    assert len(matching) == 1
    stored = matching[0]["id"]
    node.ok("GET", "/machines/why", machine=stored)
    node.ok("POST", "/machines/label", machine=stored, labels={"note": NAMES[0]})
    assert node.ok("GET", "/machines", label=f"note={NAMES[0]}")["total"] == 1
    for field in ("group", "version", "label"):
        assert node.ok("GET", "/machines", **{field: name})["total"] == 0
    before = node.ok("GET", "/machines")["total"]
    node.ok("POST", "/machines/remove", machines=[stored])
    assert node.ok("GET", "/machines")["total"] == before - 1
    assert "\nFORGED" not in node.log and "\x1b" not in node.log


@pytest.mark.parametrize(
    "name",
    [
        *NAMES,
        pytest.param("a\0b", id="zero"),
        pytest.param("a\ud800", id="surrogate"),
        pytest.param("x" * 20_000, id="long"),
    ],
)
def test_other_names_with_sql_or_line_breaks_are_rejected(node, name):
    before, segment = node.ok("GET", "/activity"), quote(name, safe="", errors="surrogatepass")
    for method, path, values in (
        ("PUT", f"/channels/{segment}", {"version": "1.1.0", "create": True}),
        ("PUT", "/channels/alpha", {"version": name}),
        ("PUT", f"/groups/{segment}", {"channel": "alpha"}),
        ("PUT", "/groups/web", {"channel": name}),
        ("POST", f"/rollouts/{segment}/stop", None),
        ("POST", "/machines/pin", {"machines": [name]}),
        ("POST", "/machines/label", {"machine": "m", "labels": {name: "x"}}),
        ("POST", "/machines/approve-all", {name: "x"}),
        ("POST", "/tokens", {"name": name, "scope": "view"}),
        ("DELETE", f"/tokens/{segment}", None),
        ("POST", "/clusters", {"name": name}),
    ):
        content = values and json.dumps(values)
        answer = node.request(method, path, content=content, headers=JSON)
        assert answer.status_code in (404, 422), (path, answer.text)
        assert answer.json()["message"].isprintable()
    assert node.ok("GET", "/activity") == before


@pytest.mark.parametrize(
    "body",
    [b"{", b"[" * 100_000, b"\xff", b'{"limit": true}', b'{"limit": "1"}', b'{"limit": NaN}'],
    ids=["incomplete", "deep", "binary", "boolean", "string", "NaN"],
)
def test_an_invalid_body_is_rejected(node, body):
    answer = node.request("PUT", "/groups/web/reboot-limit", content=body, headers=JSON)
    assert answer.status_code in (400, 422)
    assert set(answer.json()) == {"message", "hint", "code", "kind", "may_retry"}


def connect(node, start: str) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", int(node.url.rpartition(":")[2])), 60)
    client.sendall(start.encode())
    return client


def head(node, path: str, length: int) -> str:
    lines = (f"POST {path} HTTP/1.1", "Host: x", f"Authorization: Bearer {node.token}")
    return "\r\n".join(
        (*lines, "Content-Type: application/json", f"Content-Length: {length}", "", "")
    )


@pytest.mark.parametrize("path", ["/api/v1/tokens", "/v1/update/", "/join/x", "/v1/pre-reboot"])
def test_an_oversized_body_is_rejected_before_its_end(node, path):
    with connect(node, head(node, path, 10**12)) as client:
        client.sendall(b" " * (max(api.MAX_BYTES, omaha.MAX_BYTES) + 1))
        assert client.recv(100).startswith(b"HTTP/1.1 413")


def test_slow_clients_do_not_delay_others(node):
    starts = ("", "GET /api/v1/machines HTTP/1.1\r\n", head(node, "/api/v1/tokens", 100) + "{")
    with contextlib.ExitStack() as stack:
        for start in starts * 60:  # more than the server has threads
            stack.enter_context(connect(node, start))
        started = time.monotonic()
        assert node.ok("GET", "/whoami") == {"name": "alice"}
        assert node.check("quick").status_code == 200
        assert time.monotonic() - started < connection.REQUEST_SECONDS / 2


@pytest.mark.slow
def test_a_client_that_sends_a_byte_a_second_is_disconnected(node):
    with connect(node, head(node, "/api/v1/tokens", 1000)) as client, pytest.raises(OSError):
        for _ in range(connection.REQUEST_SECONDS + 10):
            client.sendall(b" ")
            time.sleep(1)


def test_nobody_else_can_report_for_an_enrolled_machine(node):
    token = node.new_token("web", "enrol")
    machine, thief = Signer("e1", token), Signer("e1", token)
    first, late = machine.request(), machine.request(events=(ROLLED_BACK,))
    last = machine.request()
    assert [node.send(*request).status_code for request in (first, last)] == [200, 200]
    before = node.machine("e1")
    assert before["trust"] == "signed"

    for forged in ((late[0], machine.request()[1]), (late[0], "key=nonsense")):
        assert node.send(*forged).status_code == 403
    for replayed in (first, late, last):
        answer = node.send(*replayed)
        assert (answer.status_code, answer.headers[report.LAST_NUMBER]) == (409, "3")
    # These are answered, so that a machine that has lost its key still gets updates.
    assert node.send(late[0]).status_code == 200
    answer = node.send(*thief.request(events=(ROLLED_BACK,)))
    assert omaha.load_response(answer.content).apps[0].trust == "rejected"
    assert node.machine("e1") == before

    node.send(*machine.request(events=(ROLLED_BACK,)))
    assert node.machine("e1")["status"] == "rolled-back"
