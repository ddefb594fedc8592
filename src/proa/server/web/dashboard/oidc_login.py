"""The two redirects of a login with OpenID Connect."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from proa.server.accounts.oidc import accounts
from proa.server.accounts.tokens import Denied
from proa.server.web.dashboard import browser, render
from proa.server.web.site import Site
from proa.wire.errors import UserError

if TYPE_CHECKING:
    from proa.server.accounts.oidc.provider import Provider

# It has the secret of the login and the page to show afterwards, so any server can finish it.
_COOKIE = "proa_oidc"
_LOGIN_TIMEOUT = timedelta(minutes=15)


def routes(site: Site) -> list[Route]:
    """Return the routes, if the server has a provider."""
    if site.provider is None:
        return []
    steps = _Steps(site, site.provider)
    return [Route("/oidc", steps.start), Route("/oidc-callback", steps.finish)]


@dataclass(frozen=True)
class _Steps:
    site: Site
    provider: Provider

    async def start(self, request: Request) -> Response:
        secret = secrets.token_urlsafe(32)
        try:
            response = browser.redirect(await self.provider.login_url(secret))
        except UserError as error:
            return self._broken(request, error)
        next_page = quote(browser.safe_page(request.query_params.get("next", "")), safe="")
        browser.set_cookie(
            request, response, _COOKIE, f"{secret}.{next_page[:2000]}", _LOGIN_TIMEOUT
        )
        return response

    async def finish(self, request: Request) -> Response:
        for cookie in browser.cookies(request, _COOKIE):
            secret, _, next_page = cookie.partition(".")
            if self.provider.has_started(secret, request.query_params.get("state", "")):
                response = await self._log_in(request, secret, unquote(next_page))
                browser.set_cookie(request, response, _COOKIE)
                return response
        message = "this login has expired, or was started in another browser or at another address"
        hint = f"Start again at {self.provider.dashboard_url}/."
        return self._failed(request, 400, UserError(message, hint=hint))

    async def _log_in(self, request: Request, secret: str, next_page: str) -> Response:
        query = request.query_params
        host = self.provider.config.host
        if not query.get("code"):
            message = f"the login at {host} has failed: {query.get('error', 'no code')[:50]}"
            return self._failed(request, 403, UserError(message))
        try:
            person = await self.provider.identify(secret, query["code"])
        except UserError as error:
            return self._broken(request, error)
        context = self.site.context(host)
        name = browser.describe(request)
        try:
            granted = await run_in_threadpool(accounts.log_in, context, person, name)
        except Denied as error:
            return self._failed(request, error.status, error)
        return browser.logged_in(request, granted, next_page)

    def _broken(self, request: Request, error: UserError) -> Response:
        config = self.provider.config
        self.site.log_error(f"cannot use the OpenID provider {config.issuer}: {error.message}")
        hint = "Try again, or use a password. The server's log has the reason."
        # Reverse proxies often replace pages that have the status 502.
        return self._failed(request, 503, UserError(f"cannot log in with {config.host}", hint=hint))

    def _failed(self, request: Request, status: int, error: UserError) -> Response:
        variables = {"error": error, "next": "./", "name": "", "provider": self.provider}
        return render.page(request, "login.html", status, **variables)
