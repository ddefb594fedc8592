"""Logging in, on a real database, with a clock that the tests move."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from argon2 import PasswordHasher
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from proa.server.accounts import logins, passwords, rate_limits, users
from proa.server.accounts.tokens import Scope
from proa.server.accounts.users import Role
from proa.server.store import tables
from proa.server.updates import activity_log
from proa.server.web.dashboard import access, browser
from proa.server.web.site import Site
from proa.wire.errors import UserError
from support import fleet
from support.logins import log_in

PASSWORD, OTHER = "correct horse battery", "another long secret"
DAY = 86400
# What does not depend on the kind of database.
sqlite_only = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


@pytest.fixture(autouse=True)
def cheap_hashes(monkeypatch):
    monkeypatch.setattr(passwords, "_HASHER", PasswordHasher(1, 8, 1))


@pytest.fixture
def server(update_server):
    return update_server


@pytest.fixture
def new_browser(server):
    """Return a function that opens a browser. The dashboard is below a path."""
    site = Site(server.store, server.reader, lambda: server.context.now)
    app = Starlette(routes=[Mount("/proa", routes=access.routes(site))])
    with contextlib.ExitStack() as stack:
        yield lambda: stack.enter_context(
            TestClient(app, "http://updates.example.org/proa/", follow_redirects=False)
        )


@pytest.fixture
def alice(server, new_browser):
    """Return the browser of a user who has chosen a password."""
    client = new_browser()
    assert (
        use(client, users.add_user(server.context, "Alice", Role.OPERATE).link).status_code == 303
    )
    return client


def use(client, link, password=PASSWORD, **more):
    form = {"code": link.path.partition("=")[2], "password": password, "again": password}
    return client.post("welcome", data=form | more)


def login(client, name="alice", password=PASSWORD, headers=None, **more):
    return client.post("login", data={"name": name, "password": password} | more, headers=headers)


def role(client):
    """Return the role that a browser is logged in with, or None."""
    match = re.search(r"the role <strong>(\w+)", client.get("account").text)
    return match and match[1]


def audit(server):
    return [(one.actor, one.text) for one in reversed(activity_log.list_activity(server.context))]


def test_the_first_link_survives_a_preview_and_creates_one_administrator(server, new_browser):
    link, of_other_server = users.first_link(server.context), users.first_link(server.context)
    client = new_browser()
    assert (
        "first administrator" in client.get(link.path, headers={"Sec-Fetch-Dest": "document"}).text
    )
    assert role(client) is None
    assert use(client, link, name="Root").headers["location"] == "./"
    assert role(client) == "administer"
    assert users.first_link(server.context) is None
    users.remove_user(server.context, "root")
    for used in (link, of_other_server):
        assert use(new_browser(), used, name="eve").status_code == 410


@sqlite_only
@pytest.mark.parametrize(
    ("form", "reason"),
    [
        ({"password": "short"}, "12 to 256 characters"),
        ({"password": "a" * 20}, "too easy"),
        ({"again": OTHER}, "passwords differ"),
        ({"name": "<b>x\0"}, "not a valid user name"),
        ({"name": "alice"}, "already a user"),
    ],
)
def test_a_mistake_does_not_use_a_link_up(server, alice, new_browser, form, reason):
    link, client = users.first_link(server.context), new_browser()
    answer = use(client, link, **{"name": "root"} | form)
    assert (answer.status_code, reason in answer.text, "<b>" in answer.text) == (422, True, False)
    assert use(client, link, name="root").status_code == 303


def test_links_expire_and_are_replaced(server, new_browser):
    first = users.first_link(server.context)
    replaced = users.add_user(server.context, "bob", Role.VIEW).link
    link = users.create_link(server.context, "bob")
    server.seconds += 15 * 60
    statuses = [new_browser().get(one.path).status_code for one in (first, replaced, link)]
    assert statuses == [410, 410, 200]
    server.seconds += DAY
    assert use(new_browser(), link).status_code == 410


def test_a_link_works_once_for_parallel_requests(server):
    code = users.add_user(server.context, "bob", Role.VIEW).link.path.partition("=")[2]
    link = logins.find_link(server.context, code)
    with ThreadPoolExecutor(4) as pool:
        results = pool.map(
            lambda _: logins.with_link(server.context, link, "", "", OTHER), range(4)
        )
    assert sum(one is not None for one in results) == 1


@sqlite_only
def test_the_link_of_the_lab_asks_nothing_but_ignores_previews(server, new_browser):
    link, client = users.lab_link(server.context), new_browser()
    page = {"Sec-Fetch-Dest": "document"}
    assert client.get(link.path).status_code == 200
    assert client.head(link.path, headers=page).status_code == 200
    assert client.get(link.path, headers=page | {"Sec-Purpose": "prefetch"}).status_code == 200
    assert client.get(link.path, headers=page).status_code == 303
    assert role(client) == "administer"
    assert "Show the fleet" in client.get(link.path, headers=page).text
    assert login(new_browser(), users.LAB, "").status_code == 403
    assert users.first_link(server.context)


def test_a_reset_ends_the_old_password_and_all_sessions(server, alice, new_browser):
    use(new_browser(), users.create_link(server.context, "alice"), OTHER)
    assert role(alice) is None
    assert [login(alice, password=one).status_code for one in (PASSWORD, OTHER)] == [403, 303]


def test_changes_of_a_user_apply_to_the_next_request(server, alice):
    assert role(alice) == "operate"
    users.set_role(server.context, "alice", Role.VIEW)
    assert role(alice) == "view"
    users.log_out_user(server.context, "alice")
    assert role(alice) is None
    login(alice)
    link = users.create_link(server.context, "alice")
    users.remove_user(server.context, "alice")
    users.add_user(server.context, "alice", Role.ADMINISTER)
    assert (role(alice), use(alice, link).status_code) == (None, 410)


def test_sessions_expire(server, alice):
    server.seconds += 14 * DAY - 1
    assert role(alice)
    server.seconds += 1
    assert alice.get("account").headers["location"] == "./login?next=account"


def test_a_logout_ends_the_session_on_the_server_and_is_audited(server, alice, new_browser):
    copy = new_browser()
    copy.cookies = alice.cookies
    assert role(copy)
    alice.post("logout")
    assert browser.SESSION not in alice.cookies
    assert role(copy) is None
    login(alice)
    assert [text for _, text in audit(server)] == [
        "added with the role operate",
        "chose a new password",
        "logged in with a link",
        "logged out",
        "logged in with a password",
    ]


@sqlite_only
def test_users_end_their_own_sessions_only(server, alice, new_browser):
    phone, bob = new_browser(), new_browser()
    login(phone, headers={"User-Agent": "Mozilla/5.0 (Linux; Android 14) Chrome/130 Safari/537"})
    log_in(bob, server.context, "bob")
    page = alice.get("account").text
    assert "Chrome on Android" in page
    (session,) = re.findall(r'name="end" value="(\w+)"', page)
    bob.post("account", data={"end": session})
    assert role(phone)
    alice.post("account", data={"end": session})
    assert (role(phone), role(alice)) == (None, "operate")


@sqlite_only
def test_changing_the_password_needs_the_old_one_and_logs_others_out(alice, new_browser):
    phone, new = new_browser(), {"password": OTHER, "again": OTHER}
    login(phone)
    assert alice.post("account", data=new | {"current": "wrong"}).status_code == 403
    answer = alice.post("account", data=new | {"current": PASSWORD}, follow_redirects=True)
    assert "Your password was changed" in answer.text
    assert role(phone) is None
    assert login(phone, password=OTHER).status_code == 303


def test_the_database_has_no_secrets(server, alice):
    code = users.create_link(server.context, "alice").path.partition("=")[2]
    login(alice, name=OTHER)
    with server.store.read() as db:
        dump = str([db.execute(table.select()).all() for table in tables.metadata.sorted_tables])
    assert "$argon2id$" in dump
    assert not [one for one in (code, PASSWORD, OTHER, *alice.cookies.values()) if one in dump]


@sqlite_only
def test_pages_and_rejected_guesses_write_nothing(server, alice, new_browser, monkeypatch):
    stranger = new_browser()
    for _ in range(5):
        login(stranger, password="wrong")
    monkeypatch.setattr(server.store, "write", None)
    assert (role(alice), login(stranger).status_code) == ("operate", 429)


def test_unknown_names_get_the_same_answers_after_the_same_work(alice, new_browser, monkeypatch):
    class Counting(contextlib.nullcontext):
        def __enter__(self):
            hashes.append(1)

    monkeypatch.setattr(passwords, "_ONE_AT_A_TIME", Counting())
    seen, client = [], new_browser()
    for name in ("alice", "nobody", "nul\0"):
        hashes = []
        answers = [login(client, name, "wrong") for _ in range(6)]
        pages = [re.sub(r'name="name" value="[^"]*"', "", one.text) for one in answers]
        seen.append(([one.status_code for one in answers], len(hashes), pages))
    assert seen[0][:2] == ([403] * 5 + [429], 5)
    assert seen[0] == seen[1] == seen[2]


def test_guessing_is_slowed_down_but_a_known_browser_gets_in(server, alice, new_browser):
    stranger = new_browser()
    for number in range(5):
        login(stranger, password="wrong", headers={"X-Forwarded-For": f"192.0.2.{number}"})
    assert login(stranger).headers["retry-after"] == "60"
    statuses = [login(stranger, f"user{n}").status_code for n in range(16)]
    assert statuses == [403] * 15 + [429]
    alice.post("logout")
    assert login(alice).status_code == 303
    server.seconds += 60
    assert login(stranger).status_code == 303
    assert sum("wrong password" in text for _, text in audit(server)) == 1


@sqlite_only
def test_a_known_browser_is_limited_too_and_only_known_to_its_user(server, alice, new_browser):
    use(new_browser(), users.add_user(server.context, "bob", Role.VIEW).link)
    for _ in range(5):
        login(new_browser(), "bob", "wrong")
    assert login(alice, "bob").status_code == 429
    assert [login(alice, password="wrong").status_code for _ in range(6)] == [403] * 5 + [429]


def test_the_limits_hold_for_parallel_guesses_on_two_servers(server, database, small_repository):
    def guess(node):
        with pytest.raises(UserError) as error:
            logins.with_password(node.context, "alice", "wrong", "")
        return error.value.status

    with fleet.opened(database, small_repository) as other, ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(guess, [server, other] * 6)) == [403] * 5 + [429] * 7


@sqlite_only
def test_a_clock_that_is_set_back_locks_nobody_out(server):
    for _ in range(5):
        rate_limits.attempt(server.context, rate_limits.for_stranger("alice"))
    server.seconds -= DAY
    rate_limits.attempt(server.context, rate_limits.for_stranger("alice"))


@sqlite_only
def test_correct_logins_are_not_limited_and_old_sessions_make_room(server, alice):
    for _ in range(25):
        alice.cookies.clear()
        assert login(alice).status_code == 303
    assert users.list_users(server.context)[0].sessions == logins.MAX_SESSIONS


@sqlite_only
def test_cookies_are_limited_to_the_path_and_to_https(alice):
    assert {one.path for one in alice.cookies.jar} == {"/proa"}
    https = ({"X-Forwarded-Proto": "https"}, {"Origin": "https://updates.example.org"})
    for headers in ({}, *https):
        for cookie in login(alice, headers=headers).headers.get_list("set-cookie"):
            assert "HttpOnly" in cookie and "SameSite=lax" in cookie
            assert ("Secure" in cookie) == bool(headers)


@sqlite_only
def test_forms_of_other_sites_are_rejected(alice):
    proxied = {"Host": "127.0.0.1:8080", "Origin": "https://a.example:8443"}
    for headers in (
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://other.example.org"},
        {"Origin": "http://updates.example.org:81"},
        {"Origin": "null"},
        proxied,
    ):
        for page in ("login", "logout", "welcome", "account"):
            assert alice.post(page, headers=headers).status_code == 403
    assert role(alice)
    for headers in (
        {"Origin": "http://updates.example.org"},
        proxied | {"Sec-Fetch-Site": "same-origin"},
        proxied | {"X-Forwarded-Host": "a.example:8443, inner"},
    ):
        assert login(alice, headers=headers).status_code == 303


@sqlite_only
def test_a_login_leads_to_the_wanted_page_and_survives_bad_forms(alice):
    assert login(alice, next="./machine?id=a%20b").headers["location"] == "./machine?id=a%20b"
    assert alice.post("login", content=b"name=\xff%ff&&=&password").status_code == 403
    assert alice.post("login", content=b"x" * 20_000).status_code == 413
    assert alice.post("account", data={"end": "\0"}).status_code == 303


@pytest.mark.parametrize(
    "wanted",
    ["//a.example", "https://a.example", "/\\a.example", "../x", ".//a", "javascript:x", "a?\r\nb"],
)
def test_a_login_never_leads_elsewhere(wanted):
    assert browser.safe_page(wanted) == "./"


def test_each_role_includes_the_ones_before_it():
    allowed = {one: [s for s in Scope if access.Visitor("x", one).may(s)] for one in Role}
    assert allowed == {
        "view": ["view"],
        "operate": ["view", "operate"],
        "administer": ["view", "operate", "publish", "ship", "admin"],
    }
