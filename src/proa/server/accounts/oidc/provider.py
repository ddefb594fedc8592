"""Run the authorization code flow of OpenID Connect, with PKCE.

The provider is contacted only during a login, and without a worker thread. So nothing else waits
for one that is down.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import httpx
from authlib.common.errors import AuthlibBaseError
from authlib.oauth2.rfc6749.parameters import prepare_grant_uri
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from authlib.oidc.core import CodeIDToken
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet
from joserfc.jws import JWSRegistry

from proa.server.accounts.oidc import config as rules
from proa.server.accounts.oidc.config import Claims, OidcConfig, Person
from proa.wire.errors import UserError
from proa.wire.text import printable

TIMEOUT_SECONDS = 10

_USERINFO_SECONDS = 5
_MAX_PARALLEL = 20
_DISCOVERY_SECONDS = 300
_CLOCK_SKEW_SECONDS = 120
_ENDPOINTS = ("authorization_endpoint", "token_endpoint", "jwks_uri")
# Only signatures with the provider's private key: neither "none" nor HMAC.
_ALGORITHMS = [f"{kind}{bits}" for kind in ("RS", "PS", "ES") for bits in (256, 384, 512)]
_log = logging.getLogger("proa.server")


class Provider:
    """An OpenID provider. Its methods raise :class:`UserError` with a message for the log.

    State, nonce and code verifier all derive from one ``secret``, which the browser keeps.
    """

    def __init__(self, config: OidcConfig, dashboard_url: str) -> None:
        self.config = config
        self.dashboard_url = dashboard_url
        self._redirect_uri = f"{dashboard_url}/oidc-callback"
        self._tls = ssl.create_default_context()  # this host may trust a company's authority
        self._turns = asyncio.Semaphore(_MAX_PARALLEL)
        self._discovered: tuple[float, Claims] = (0, {})

    async def login_url(self, secret: str) -> str:
        """Return the provider's page at which a login starts."""
        async with self._connect() as http:
            endpoint = (await self._metadata(http))["authorization_endpoint"]
        return prepare_grant_uri(
            endpoint,
            self.config.client_id,
            "code",
            self._redirect_uri,
            " ".join(dict.fromkeys(("openid", "email", "profile", *self.config.scopes))),
            _derive(secret, "state"),
            nonce=_derive(secret, "nonce"),
            code_challenge=create_s256_code_challenge(_derive(secret, "verifier")),
            code_challenge_method="S256",
        )

    def has_started(self, secret: str, state: str) -> bool:
        """Return whether the browser with a secret has started the login that has a state."""
        return hmac.compare_digest(_derive(secret, "state").encode(), state.encode())

    async def identify(self, secret: str, code: str) -> Person:
        """Exchange an authorization code for the user's identity."""
        async with self._connect() as http:
            metadata = await self._metadata(http)
            tokens = await self._redeem(http, metadata, secret, code)
            keys = _parsed(await http.get(metadata["jwks_uri"]))
            claims = verify(self.config, tokens, keys, _derive(secret, "nonce"))
        person = rules.person(self.config, [claims])
        is_complete = person.email and (person.role or not self.config.roles)
        endpoint = str(metadata.get("userinfo_endpoint"))
        if is_complete or not rules.is_protected(endpoint):
            return person
        try:
            async with self._connect(_USERINFO_SECONDS) as http:
                bearer = {"Authorization": f"Bearer {tokens.get('access_token')}"}
                more = _parsed(await http.get(endpoint, headers=bearer))
        except UserError as error:  # the ID token may be enough
            _log.warning("cannot use the userinfo endpoint %s: %s", endpoint, error.message)
            return replace(person, is_incomplete=True)
        if more.get("sub") != claims["sub"]:
            raise UserError("its userinfo endpoint describes another user than its ID token")
        return rules.person(self.config, [claims, more])

    @contextlib.asynccontextmanager
    async def _connect(self, seconds: float | None = None) -> AsyncIterator[httpx.AsyncClient]:
        seconds = seconds or TIMEOUT_SECONDS
        is_remote = self.config.issuer.startswith("https:")  # only then a proxy applies
        try:
            async with (
                asyncio.timeout(seconds),
                self._turns,
                httpx.AsyncClient(verify=self._tls, timeout=None, trust_env=is_remote) as http,  # noqa: S113
            ):
                yield http
        except TimeoutError:
            raise UserError(f"it has not answered within {seconds} seconds") from None
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            raise UserError(f"cannot reach it: {str(error) or type(error).__name__}") from None

    async def _metadata(self, http: httpx.AsyncClient) -> Claims:
        if time.monotonic() < self._discovered[0]:
            return self._discovered[1]
        issuer = self.config.issuer
        document = _parsed(await http.get(f"{issuer.rstrip('/')}/.well-known/openid-configuration"))
        if document.get("issuer") != issuer:
            raise UserError(f"its issuer is {document.get('issuer')!r}; correct --oidc-issuer")
        for name in _ENDPOINTS:
            if not rules.is_protected(str(document.get(name))):
                raise UserError(f"its {name} is not an https:// URL")
        self._discovered = (time.monotonic() + _DISCOVERY_SECONDS, document)
        return document

    async def _redeem(
        self, http: httpx.AsyncClient, metadata: Claims, secret: str, code: str
    ) -> Claims:
        url = metadata["token_endpoint"]
        config = self.config
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._redirect_uri,
            "code_verifier": _derive(secret, "verifier"),
        }
        methods = metadata.get("token_endpoint_auth_methods_supported") or ["client_secret_basic"]
        if config.secret and "client_secret_basic" in methods:
            basic = (quote(config.client_id, safe=""), quote(config.secret, safe=""))
            return _parsed(await http.post(url, data=form, auth=basic))
        form["client_id"] = config.client_id
        if config.secret:
            form["client_secret"] = config.secret
        return _parsed(await http.post(url, data=form))


def verify(config: OidcConfig, tokens: Claims, keys: Any, nonce: str) -> Claims:
    """Return the claims of an ID token that the provider has issued for this login."""
    registry = JWSRegistry(algorithms=_ALGORITHMS, strict_check_header=False)
    options: Any = {
        "iss": {"essential": True, "value": config.issuer},
        "sub": {"essential": True},
        # Without this, Debian's Authlib accepts any audience if `azp` names this client.
        "aud": {"essential": True, "value": config.client_id},
    }
    expected = {
        "nonce": nonce,
        "client_id": config.client_id,
        "access_token": tokens.get("access_token"),
    }
    try:
        token = jwt.decode(tokens["id_token"], KeySet.import_key_set(keys), registry=registry)
        claims = CodeIDToken(token.claims, token.header, options, expected)
        claims.validate(leeway=_CLOCK_SKEW_SECONDS)
    except (JoseError, AuthlibBaseError, ValueError, KeyError, TypeError) as error:
        raise UserError(printable(f"its ID token is not valid: {error}")) from None
    return claims


def _parsed(answer: httpx.Response) -> Mapping[str, Any]:
    try:
        document = answer.json()
    except ValueError:
        document = None
    if not isinstance(document, dict):
        reason = "no JSON object"
    elif "error" in document or not answer.is_success:
        reason = f"the error {str(document.get('error'))[:100]!r}"
        if description := document.get("error_description"):
            reason += f": {str(description)[:500]!r}"
    else:
        return document
    raise UserError(f"{answer.url} has answered with status {answer.status_code} and {reason}")


def _derive(secret: str, purpose: str) -> str:
    return hmac.digest(secret.encode(), purpose.encode(), "sha256").hex()
