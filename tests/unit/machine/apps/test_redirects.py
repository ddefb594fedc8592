"""The switch, the guard and the workstation agree on whether a visitor gets a page."""

import socket
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from proa.deploy import reachability
from proa.deploy.deployment import Deployed
from proa.deploy.tasks import Result
from proa.machine.apps import requests
from proa.machine.apps.store import App, Revision, Route
from proa.machine.system.machine import Completed, System
from proa.wire.apps import Access, Action, Outcome, Port


class Redirecting(BaseHTTPRequestHandler):
    """Sends a visitor of a.test/ to the server's ``location``, until it has a cookie."""

    def do_GET(self):
        is_start = (self.headers["Host"], self.path) == ("a.test", "/")
        if is_start and "seen=1" not in self.headers.get("Cookie", ""):
            self.send_response(302)
            self.send_header("Location", self.server.location.removeprefix("cookie:"))
            self.send_header("Set-Cookie", "other=1")
            if self.server.location.startswith("cookie:"):
                self.send_header("Set-Cookie", "seen=1; Path=/")
        elif self.path == "/back":
            self.send_response(301)
            self.send_header("Location", "http://a.test/")
        else:
            self.send_response(500 if self.path == "/broken" else 200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Redirecting) as running:
        threading.Thread(target=running.serve_forever, args=[0.01], daemon=True).start()
        yield running
        running.shutdown()


def revision_for(server):
    routes = tuple(Route(name, False, "web", server.server_port) for name in ("a.test", "b.test"))
    web = {"ports": [{"published": "8443", "target": 8443}]}
    return Revision(model={"services": {"web": web}}, routes=routes)


def ask_guard(root, server, jobs=""):
    app = App(System(root=root, run=lambda *_: Completed(0, jobs)), "shop")
    requests.write_guard(app, revision_for(server))
    script = (root / "etc/proa/health.d/app-shop").read_text()
    assert script.count("::127.0.0.1: ") == 1
    script = script.replace("::127.0.0.1: ", f"::127.0.0.1:{server.server_port} ")
    result = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    assert (result.stderr, result.returncode) == ("", 1 if result.stdout else 0)
    return result.stdout.strip().removeprefix("http://a.test/ ")


def unreachable(host):
    return f"redirects to {host}, which visitors cannot reach"


@pytest.mark.parametrize(
    ("location", "problem"),
    [
        ("/login?next=/", ""),
        ("cookie:/", ""),
        ("http://B.test:80", ""),
        ("http://a.test:8443/", ""),
        ("https://login.example.org:8443/broken", ""),
        ("app://open", ""),
        ("/", "redirects in a loop"),
        ("//b.test/back", "redirects in a loop"),
        ("http://b.test/broken", "answers with status 500"),
        ("http://localhost:8080/?token=secret", unreachable("localhost:8080")),
        ("http://a.test:3000/", unreachable("a.test:3000")),
        ("http://web/", unreachable("web")),
        ("http://172.18.0.2:3000/", unreachable("172.18.0.2:3000")),
        ("http://[::1]/", unreachable("[::1]")),
    ],
)
def test_all_three_requests_judge_a_redirect_alike(
    tmp_path, monkeypatch, server, location, problem
):
    server.location = location
    assert ask_guard(tmp_path, server) == problem

    monkeypatch.setattr(
        requests, "_connect", lambda s, host, port, _: socket.socket.connect(s, (host, port))
    )
    revision = revision_for(server)
    status, fault = requests.visit("127.0.0.1", revision, revision.routes[0], "/")
    assert (fault or (f"answers with status {status}" if status >= 500 else "")) == problem

    monkeypatch.setattr(reachability, "resolve", lambda _: {"127.0.0.1"})
    monkeypatch.setattr(reachability, "_PORTS", {"http": server.server_port})
    outcome = Outcome(
        name="shop",
        urls=("http://a.test", "http://b.test"),
        ports=(Port(service="web", port="8443", access=Access.PUBLIC),),
    )
    seen = reachability.check("http://a.test", {"web-1": ["127.0.0.1"]}, {"web-1": outcome})
    assert (seen.problem.removeprefix("it "), seen.has_error) == (problem, bool(problem))


def test_a_guard_does_not_get_stricter_before_the_verdict_on_a_system_update(tmp_path, server):
    server.location = "/"
    guard = tmp_path / "etc/proa/health.d/app-shop"
    guard.parent.mkdir(parents=True)
    guard.write_text("#!/bin/sh\n")
    assert ask_guard(tmp_path, server, jobs="7 proa-health.service start running") == ""
    assert ask_guard(tmp_path, server) == "redirects in a loop"


def test_the_owners_check_excuses_the_first_page_on_a_machine_that_names_no_routes():
    results = [Result(machine="web-1", action=Action.DEPLOY, outcome=Outcome(name="shop"))]
    urls = [reachability.Reachability("http://a.test", False, has_error=True)]
    assert Deployed(results, urls).failed == urls
    assert Deployed(results, urls, has_check=True).failed == []
