"""Logging in with OpenID Connect, at oidc-provider-mock on loopback."""

import contextlib
import re
import socket
import time
from dataclasses import replace

import httpx
import pytest
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from joserfc import jwt
from joserfc.jwk import ECKey, KeySet, OctKey
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from proa.server.accounts import users
from proa.server.accounts.oidc import config as rules
from proa.server.accounts.oidc import provider
from proa.server.accounts.oidc.config import OidcConfig
from proa.server.accounts.users import Role
from proa.server.updates import activity_log
from proa.server.web.dashboard import access
from proa.server.web.site import Site
from proa.wire.errors import UserError
from support import oidc

DASHBOARD = "https://updates.example.org/proa"
ROLES = {"staff": Role.VIEW, "sre": Role.OPERATE}
ALICE = {"email": "Alice@example.org", "email_verified": True}


@pytest.fixture
def database(in_memory):
    return in_memory / "server.db"


@pytest.fixture(scope="module")
def remote():
    """Return a browser at the provider, and the settings of a client that is registered there."""
    with oidc.provider() as http:
        uris = {"redirect_uris": [f"{DASHBOARD}/oidc-callback"]}
        client = http.post("/oauth2/clients", json=uris).json()
        issuer = str(http.base_url).rstrip("/")
        yield http, OidcConfig(issuer, client["client_id"], client["client_secret"], roles=ROLES)


@pytest.fixture
def new_browser(update_server, remote):
    """Return a function that opens a browser at a new server, with changes to its settings."""
    server = update_server

    def new(**changes):
        site = Site(server.store, server.reader, lambda: server.context.now)
        site.provider = provider.Provider(replace(remote[1], **changes), DASHBOARD)
        app = Starlette(routes=[Mount("/proa", routes=access.routes(site))])
        return stack.enter_context(TestClient(app, DASHBOARD, follow_redirects=False))

    with contextlib.ExitStack() as stack:
        yield new


@pytest.fixture
def authorize(remote):
    """Return a function that logs in at the provider, and returns the URL of the callback."""

    def run(client, subject="1", **claims):
        remote[0].put(f"/users/{subject}", json=claims).raise_for_status()
        start = client.get("oidc?next=machines%3Fq%3Dweb").headers["location"]
        return remote[0].post(start, data={"sub": subject}).headers["location"]

    return run


@pytest.fixture
def log_in(new_browser, authorize):
    """Return a function that logs in with a new browser, and returns the name and the role."""

    def run(subject="1", **claims):
        client = new_browser()
        client.get(authorize(client, subject, **claims))
        return who(client)

    return run


def who(client):
    return tuple(re.findall(r"<strong>(.*?)</strong>", client.get("account").text))


def test_a_login_can_end_at_another_server_and_lasts_half_a_day(
    update_server, new_browser, authorize
):
    first, second = new_browser(), new_browser()
    assert 'href="./oidc?next=' in first.get("login").text
    callback = authorize(first, groups=["other", "staff", "sre"], **ALICE)
    second.cookies = first.cookies
    assert second.get(callback).headers["location"] == "./machines?q=web"
    assert who(second) == ("alice@example.org", "operate")
    assert "Change your password" not in second.get("account").text
    assert (
        activity_log.list_activity(update_server.context)[0].text == "logged in with OpenID Connect"
    )
    update_server.seconds += 12 * 3600
    assert who(second) == ()


def test_nobody_has_a_role_by_default(update_server, new_browser, authorize):
    client = new_browser(roles={})
    answer = client.get(authorize(client, groups=["sre", "administer"], **ALICE))
    assert (answer.status_code, "alice@example.org has no role" in answer.text) == (403, True)
    assert (who(client), users.list_users(update_server.context)) == ((), [])


def test_each_login_takes_the_role_from_the_provider(update_server, log_in):
    assert log_in(groups=["sre"], **ALICE)[1] == "operate"
    assert log_in(groups="staff", **ALICE)[1] == "view"
    with pytest.raises(UserError, match="provider decides"):
        users.set_role(update_server.context, "alice@example.org", Role.ADMINISTER)
    with pytest.raises(UserError, match="logs in with OpenID Connect"):
        users.create_link(update_server.context, "alice@example.org")
    assert log_in(groups=[], **ALICE) == ()
    assert users.list_users(update_server.context) == []


@pytest.mark.parametrize("overage", [{"_claim_names": {"groups": "src1"}}, {"hasgroups": True}])
def test_a_user_in_too_many_groups_learns_why_and_keeps_the_account(
    update_server, log_in, new_browser, authorize, overage
):
    assert log_in(groups=["sre"])[1] == "operate"
    client = new_browser()
    answer = client.get(authorize(client, **overage))
    assert answer.status_code == 403 and "--oidc-claim roles" in answer.text
    assert (who(client), len(users.list_users(update_server.context))) == ((), 1)
    client = new_browser(claim="roles")
    client.get(authorize(client, roles=["staff"], **overage))
    assert who(client)[1] == "view"


def test_entra_verifies_an_address_with_its_own_claim(update_server, log_in):
    users.add_user(update_server.context, "alice@example.org", Role.ADMINISTER, oidc=True)
    assert log_in(email="alice@example.org", xms_edov=False) == ()
    assert log_in(email="alice@example.org", xms_edov=True) == ("alice@example.org", "administer")


def test_a_role_in_the_token_needs_no_userinfo_endpoint(update_server, log_in, monkeypatch, caplog):
    get = httpx.AsyncClient.get

    async def without_userinfo(client, url, **options):
        if url.endswith("/userinfo"):
            raise httpx.ConnectError("refused")
        return await get(client, url, **options)

    monkeypatch.setattr(httpx.AsyncClient, "get", without_userinfo)
    assert log_in(groups=["sre"])[1] == "operate"
    assert log_in() == () and len(users.list_users(update_server.context)) == 1
    assert "cannot use the userinfo endpoint" in caplog.text
    # The endpoint could show that a new user is the one who was added with a lower role.
    users.add_user(update_server.context, "bob@example.org", Role.VIEW, oidc=True)
    assert log_in("2", groups=["sre"]) == ()
    assert log_in("1", groups=["sre"])[1] == "operate"


def test_the_description_of_an_error_reaches_the_log(new_browser, authorize, monkeypatch, caplog):
    async def expired(_, url, **__):
        error = {"error": "invalid_client", "error_description": "AADSTS7000222: keys are expired"}
        return httpx.Response(401, json=error, request=httpx.Request("POST", url))

    client = new_browser()
    monkeypatch.setattr(httpx.AsyncClient, "post", expired)
    assert client.get(authorize(client)).status_code == 503
    assert "AADSTS7000222" in caplog.text


def test_an_added_address_must_be_verified_and_stays_with_its_first_owner(update_server, log_in):
    users.add_user(update_server.context, "alice@example.org", Role.ADMINISTER, oidc=True)
    assert log_in("2", email="alice@example.org", email_verified=False) == ()
    assert log_in("1", groups=["staff"], **ALICE) == ("alice@example.org", "administer")
    assert log_in("2", **ALICE) == ()
    assert log_in("1", email="renamed@example.org") == ("alice@example.org", "administer")


def test_the_provider_cannot_take_over_a_user_with_a_password(update_server, log_in):
    users.add_user(update_server.context, "alice@example.org", Role.ADMINISTER)
    assert log_in(**ALICE) == ()
    name, role = log_in(groups=["staff"], **ALICE)
    assert (name.partition("~")[:2], role) == (("alice@example.org", "~"), "view")


def test_a_callback_works_once_and_only_in_the_browser_that_started_it(new_browser, authorize):
    client, other, copy = new_browser(), new_browser(), new_browser()
    callback = authorize(client, groups=["sre"])
    copy.cookies = client.cookies
    assert other.get(callback).status_code == 400
    other.get("oidc")
    assert other.get(callback).status_code == 400
    assert client.get(callback).status_code == 303
    assert copy.get(callback).status_code == 503
    assert who(other) == who(copy) == ()


def test_a_code_of_another_login_is_rejected(new_browser, authorize, caplog):
    client = new_browser()
    code = httpx.URL(authorize(new_browser(), groups=["sre"])).params["code"]
    callback = httpx.URL(authorize(client)).copy_set_param("code", code)
    assert client.get(str(callback)).status_code == 503
    assert "nonce" in caplog.text


def test_the_verifier_matches_the_challenge(new_browser, remote, monkeypatch):
    """This provider ignores PKCE, so the test looks at the request."""
    forms, post = [], httpx.AsyncClient.post
    monkeypatch.setattr(
        httpx.AsyncClient, "post", lambda *a, **k: forms.append(k["data"]) or post(*a, **k)
    )
    client = new_browser()
    start = httpx.URL(client.get("oidc").headers["location"])
    client.get(remote[0].post(start, data={"sub": "1"}).headers["location"])
    assert create_s256_code_challenge(forms[0]["code_verifier"]) == start.params["code_challenge"]
    assert forms[0]["code_verifier"] not in str(start)


def test_a_cancelled_login_says_so(new_browser, remote):
    client = new_browser()
    start = client.get("oidc").headers["location"]
    callback = httpx.URL(remote[0].post(start, data={"action": "deny"}).headers["location"])
    answer = client.get(str(callback.copy_set_param("state", httpx.URL(start).params["state"])))
    assert (answer.status_code, "access_denied" in answer.text) == (403, True)


def test_wrong_settings_are_explained_in_the_log(new_browser, authorize, remote, caplog):
    client = new_browser(secret="not the secret")
    assert client.get(authorize(client)).status_code == 503
    assert new_browser(issuer=remote[1].issuer + "/").get("oidc").status_code == 503
    assert "invalid_client" in caplog.text and "correct --oidc-issuer" in caplog.text
    assert "not the secret" not in caplog.text


def test_a_provider_that_is_down_affects_only_its_logins(new_browser, monkeypatch, caplog):
    monkeypatch.setattr(provider, "TIMEOUT_SECONDS", 0.3)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        client = new_browser(issuer=f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert client.get("oidc").status_code == 503
        silent.listen()
        assert "use a password" in client.get("oidc").text
        assert client.get("login").status_code == 200
    assert "cannot reach it" in caplog.text and "has not answered" in caplog.text


KEY = ECKey.generate_key(auto_kid=True)
CONFIG = OidcConfig("https://login.example.org", "proa", claim="realm.roles", roles=ROLES)


def verify(key=KEY, alg="ES256", **changes):
    now = int(time.time())
    claims = {"iss": CONFIG.issuer, "aud": "proa", "sub": "1", "nonce": "n", "iat": now}
    claims = {k: v for k, v in (claims | {"exp": now + 60} | changes).items() if v is not None}
    token = jwt.encode({"alg": alg, "kid": KEY.kid}, claims, key)
    return provider.verify(CONFIG, {"id_token": token}, KeySet([KEY]).as_dict(private=False), "n")


@pytest.mark.parametrize(
    "changes",
    [
        {"iss": "https://other.example.org"},
        {"aud": "other"},
        {"aud": "other", "azp": "proa"},
        {"nonce": "other"},
        {"nonce": None},
        {"sub": ""},
        {"exp": 1},
        {"exp": None},
        {"key": ECKey.generate_key()},
        {"key": OctKey.generate_key(), "alg": "HS256"},
    ],
)
def test_an_id_token_must_be_signed_for_this_login(changes):
    assert verify()["sub"] == "1"
    with pytest.raises(UserError, match="ID token is not valid"):
        verify(**changes)


def test_claims_can_be_nested_or_odd_and_an_address_is_verified_by_its_own_source():
    token = {"sub": "1", "email": "a@example.org", "realm": {"roles": [{}, 1, "sre"]}}
    person = rules.person(CONFIG, [token, {"email_verified": True, "realm": "sre"}])
    assert (person.email, person.role) == ("", Role.OPERATE)
    assert not rules.verified_email({"email": "\u212aim@example.org", "email_verified": True})
    assert not rules.verified_email({"email": "kim@example.org", "email_verified": "false"})
