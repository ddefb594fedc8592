"""Who may see and do what in the dashboard. tests/integration/test_dashboard.py has a browser."""

import hashlib
import re
from dataclasses import replace
from urllib.parse import urljoin

import pytest
from starlette.testclient import TestClient

from proa.server import changes
from proa.server.fleet import autopilot, machines, releases, rollouts, users
from proa.server.fleet.users import Role
from proa.server.web import app
from proa.server.web.dashboard import pages, render
from proa.server.web.site import Site
from support import fleet

SAME_SITE = {"Sec-Fetch-Site": "same-origin"}
QUERY = "?channel=alpha&id=m1&action=stop"


@pytest.fixture
def server(small_repository, in_memory):
    with fleet.opened(in_memory / "server.db", small_repository) as server:
        server.point("alpha", "1.0.0")
        for name in ("m1", "m2", "m3"):
            server.ask(fleet.app(name))
        machines.approve_all(server.fleet)
        rollouts.start_rollout(server.fleet, "alpha", "1.1.0")
        yield server


def visit(server, role=None):
    site = Site(server.store, server.reader, lambda: server.fleet.now)
    client = TestClient(app.create(site), follow_redirects=False)
    if role:
        users.add_user(server.fleet, role, Role(role))
        code = users.create_link(server.fleet, role, set_password=False).path.partition("=")[2]
        assert client.post("/welcome", data={"code": code}, headers=SAME_SITE).status_code == 303
    return client


def do(client, headers=SAME_SITE, **form):
    return client.post("/do", data={"channel": "alpha", **form}, headers=headers).status_code


def test_nothing_is_shown_or_done_without_a_login(server):
    client = visit(server)
    for name in pages.PAGES:
        answer = client.get(f"/{name}{QUERY}")
        assert (answer.status_code, answer.content) == (303, b"")
        assert answer.headers["location"].startswith("./login")
    assert (do(client, action="stop"), server.rollout.state) == (303, "running")


def test_every_link_is_relative_so_that_any_path_of_a_proxy_works(server):
    client = visit(server, "administer")
    for name in pages.PAGES:
        answer = client.get(f"/{name}{QUERY}")
        assert answer.status_code == 200
        for target in re.findall(r' (?:href|src|action|hx-get)="([^"]*)"', answer.text):
            assert urljoin(f"https://h/proa/{name}", target).startswith("https://h/proa/")


@pytest.mark.parametrize(
    ("role", "statuses"),
    [("view", [403, 403, 403]), ("operate", [303, 303, 403]), ("administer", [303, 303, 303])],
)
def test_roles_have_the_scopes_of_the_api(server, role, statuses):
    client = visit(server, role)
    assert ('value="stop"' in client.get("/").text) == (role != "view")
    assert [do(client, action=name, id="m1") for name in ("stop", "pin", "approve")] == statuses


@pytest.mark.parametrize("headers", [{"Sec-Fetch-Site": "same-site"}, {"Origin": "http://other"}])
def test_forms_of_other_sites_are_rejected(server, headers):
    assert do(visit(server, "operate"), headers, action="stop") == 403
    assert server.rollout.state == "running"


def test_a_button_does_nothing_if_what_it_has_promised_has_changed(server):
    client = visit(server, "administer")
    assert [do(client, action="force", seen="1 running 1") for _ in range(2)] == [303, 409]
    assert server.rollout.wave == 2
    server.ask(fleet.app("invented"))
    assert [do(client, action="approve-all", seen=seen) for seen in ("0", "1")] == [409, 303]


@pytest.mark.parametrize("value", ["%00", "x", "-1", "9" * 30, "%ff", "%C2%B2", "1.2.0"])
def test_no_parameter_causes_a_server_error(server, value):
    client = visit(server, "view")
    for name, keys in {
        "": "hours",
        "confirm": "channel action",
        "machines": "q show group version variant channel wave stage after",
        "machine": "id",
        "releases": "from version",
        "activity": "before reports",
    }.items():
        for key in keys.split():
            assert client.get(f"/{name}?{key}={value}").status_code in (200, 404, 422)


def test_the_shipped_libraries_are_unchanged_and_have_their_licences():
    vendor = render.STATIC / "vendor"
    for line in (vendor / "SHA256SUMS").read_text().splitlines():
        digest, name = line.split()
        assert hashlib.sha256((vendor / name).read_bytes()).hexdigest() == digest
        assert (vendor / f"{name.partition('-')[0]}-LICENSE.txt").exists()


def test_a_disk_problem_is_shown_as_text(server):
    server.ask(fleet.app("m1", disk_problem="<b>lost a disk"))
    client = visit(server, "view")
    assert 'href="./machines?show=disks"' in client.get("/").text
    for path in ("/machines?show=disks&variant=amd64-generic", "/machine?id=m1"):
        page = client.get(path).text
        assert "&lt;b&gt;lost a disk" in page and "<b>" not in page and "m2" not in page


def test_the_page_of_releases_says_if_only_another_variant_reboots(server, monkeypatch):
    microcode = changes.PackageChange("intel-microcode", "1", "2")
    generic = changes.VariantChanges(
        "amd64-generic",
        changes.Packages((), (), (microcode,)),
        changes.Download("delta", 1),
        changes.Start("reboot", "the microcode changes"),
        changes.Sizes(1, 1),
    )
    found = replace(releases.compare_releases(server.fleet, "1.0.0", "1.1.0"), variants=(generic,))
    monkeypatch.setattr(releases, "compare_releases", lambda *_: found)
    page = visit(server, "view").get("/releases").text
    assert re.search("amd64-generic: .*a delta.* needs a reboot: the microcode changes", page)
    assert "intel-microcode" in page


def test_the_releases_page_shows_changed_files_as_text(server, monkeypatch):
    sources = changes.Sources(True, ("units.mask",), changes.Files(added=("/etc/<b>",)))
    found = replace(releases.compare_releases(server.fleet, "1.0.0", "1.1.0"), sources=sources)
    monkeypatch.setattr(releases, "compare_releases", lambda *_: found)
    page = visit(server, "view").get("/releases").text
    assert "/etc/&lt;b&gt;</th><td>added" in page
    assert "The recipe changes in units.mask." in page


def test_counts_say_whether_they_include_missing_machines(server):
    server.run(86400, lambda: len(server.listed(missing=True)) == 3, step=60)
    server.ask(fleet.app("m1"))
    client = visit(server, "view")
    for path, verb in (
        ("/", "leave out"),
        ("/releases", "leave out"),
        ("/vulnerabilities", "include"),
    ):
        text = re.sub("<.*?>", "", client.get(path).text)
        assert f"The counts {verb} 2 machines that stopped reporting." in text


def test_the_fleet_page_shows_the_last_run_of_the_autopilot_as_text(server):
    client = visit(server, "view")
    autopilot.report_run(server.fleet, "alpha", True, "Shipped <b>1.1.0</b>.")
    page = client.get("/").text
    assert "Nothing is wrong" in page and "Shipped &lt;b&gt;1.1.0" in page
    held = autopilot.Held("runc", "1", "2", "<b>broken", True, ("<b>",))
    autopilot.report_run(server.fleet, "alpha", False, "", [held])
    page = client.get("/").text
    assert 'href="#autopilot"' in page and "security fix runc 2" in page and "<b>" not in page
