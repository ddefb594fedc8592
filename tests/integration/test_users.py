"""Test ``proa user``, and the logins of ``proa serve``."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import sys
from types import SimpleNamespace

import httpx
import pytest

from proa.server import operations
from proa.server.web.dashboard.pages import PAGES
from proa.testbed import process, site, up
from proa.wire import omaha
from support import released
from support.hosts import Host

PASSWORD = "correct horse battery"


@pytest.fixture
def host(in_memory) -> Host:
    return Host(in_memory / "server")


def choose_password(link: str, name: str = "") -> httpx.Response:
    url, _, code = link.strip().partition("?code=")
    form = {"code": code, "name": name, "password": PASSWORD, "again": PASSWORD}
    return httpx.post(url, data=form, trust_env=False, verify=False)  # noqa: S501


@pytest.mark.parametrize("is_remote", [False, True])
def test_users_are_added_changed_and_removed(host, in_memory, is_remote):
    with host.serving() as url:
        proa = Host(in_memory / "workstation") if is_remote else host
        if is_remote:
            proa.log_in(host, url, "operate")
            assert proa.run("user list").status == 15
            proa.log_in(host, url)
        assert "There are no users" in proa.ok("user list").out
        assert proa.ok("user add Bob --role view").out.startswith(f"{url}/welcome?code=")
        assert proa.json("user add o'hara+x@example.org --role view --oidc")["link"] is None
        assert choose_password(proa.ok("user link bob").out).status_code == 303
        assert proa.json("user role bob operate")["role"] == "operate"
        assert re.search(r"bob +operate +password +1 ", proa.ok("user list").out)
        assert proa.json("user logout bob")["sessions"] == 0
        for line, status in {
            "add bob --role view": 13,
            "add a~b --role view": 2,
            "add eve --role view --oidc": 2,
            "link o'hara+x@example.org": 14,
            "remove eve": 7,
        }.items():
            assert proa.run(f"user {line}").status == status, line
        proa.ok("user remove o'hara+x@example.org")
        assert [user["name"] for user in proa.json("user list")] == ["bob"]
        assert "role changed from view to operate" in proa.ok("activity").out


def test_the_server_prints_a_link_until_it_has_an_administrator(host):
    """Its provider is down, which must not matter."""

    def start(closed: socket.socket, use_link: bool) -> str:
        issuer = f"http://127.0.0.1:{closed.getsockname()[1]}"
        line = f"serve --listen 127.0.0.1:0 --oidc-issuer {issuer} --oidc-client-id proa"
        command = [sys.executable, "-m", "proa.cli", *line.split()]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, env=host.environment, **pipes) as server:
            try:
                url = next(one for one in server.stdout if "listening on" in one).split()[-1]
                if use_link:
                    assert "no administrator" in server.stdout.readline()
                    assert choose_password(server.stdout.readline(), "root").status_code == 303
                assert "Use company login" in httpx.get(f"{url}/login", trust_env=False).text
            finally:
                server.terminate()
            return server.stdout.read()

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert "welcome" not in start(closed, True) + start(closed, False)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--oidc-client-id x", "needs both"),
        ("--oidc-client-id x --oidc-issuer http://login.example.org", "https://"),
        ("--oidc-client-id x --oidc-issuer https://a --oidc-secret-file /dev/null", "is empty"),
        ("--oidc-client-id x --oidc-issuer https://a --oidc-secret-file /nowhere", "cannot read"),
    ],
)
def test_wrong_options_are_explained(host, options, reason):
    result = host.run(f"serve --listen 127.0.0.1:0 {options}")
    assert (result.status, reason in result.err) == (2, True)


@pytest.mark.parametrize("commit", released.BEFORE_0_2_0)
def test_an_updated_server_shows_nothing_without_a_login(commit, host, small_repository):
    shutil.copytree(small_repository, host.repository)
    (host.home / "keys/online").mkdir(parents=True)
    old, port = released.OldSite(host.home, host.home / "cache", commit), site.server_port()
    server = old.serve(port=port, log=host.home / "log", die_with_parent=True)
    app = omaha.AppRequest(omaha.DEFAULT_APP_ID, "1.0.0", "beta", "", "m1", "secret-name")
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False) as http:
        try:
            body = omaha.dump_request(omaha.Request((app,)))
            http.post("/v1/update/", content=body, headers={"Connection": "close"})
            assert site.lacks_dashboard(port)
        finally:
            process.stop(server)
        with host.serving(port):
            assert not site.lacks_dashboard(port)
            for page in (*PAGES, "account"):
                answer = http.get(f"/{page}?id=m1", headers={"Cookie": "proa_session=guess"})
                assert (answer.headers["location"][:7], answer.text) == ("./login", "")
            for method, path, _ in operations.ROUTES.values():
                answer = http.request(method, operations.PREFIX + re.sub("{.*?}", "x", path))
                assert answer.status_code == 401, path
            assert http.get("/metrics").status_code == 401
            assert http.post("/welcome", data={"code": "", "name": "eve"}).status_code == 410

            lab = site.Site(host.home, host.home / "cache")
            link = up.dashboard_link(lab, SimpleNamespace(server_port=port))
            http.get(link, headers={"Sec-Fetch-Dest": "document"})
            assert "secret-name" in http.get("/machines").text
