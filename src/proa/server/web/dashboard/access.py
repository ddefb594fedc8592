"""Who is visiting, and the pages to log in and out."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from proa.server.accounts import logins, passwords
from proa.server.accounts.logins import Visitor
from proa.server.accounts.rate_limits import TooManyAttempts
from proa.server.accounts.tokens import Denied, Scope
from proa.server.store.database import Unavailable
from proa.server.web.dashboard import browser, oidc_login, render
from proa.server.web.dashboard.browser import Form, form_route, is_cross_site
from proa.server.web.site import Site
from proa.wire.errors import UserError

__all__ = ["Visitor", "is_cross_site", "require", "routes", "visitor"]

_STRANGER = "a visitor"


def visitor(site: Site, request: Request) -> Visitor | None:
    """Return the user who is logged in, or None. This reads the database."""
    return logins.identify(site.context(_STRANGER), browser.cookies(request, browser.SESSION))


def require(who: Visitor, scope: Scope) -> None:
    """Raise :class:`Denied` unless a user's role has a scope."""
    if not who.may(scope):
        raise Denied(403, f"the role {who.role} may not do this", "Ask an administrator.")


def routes(site: Site) -> list[Route]:
    """Return the routes. They check logins and origins themselves."""
    pages = _Pages(site)
    return [
        Route("/login", pages.login_page),
        form_route("/login", pages.login),
        form_route("/logout", pages.logout),
        Route("/welcome", pages.welcome_page),
        form_route("/welcome", pages.welcome),
        Route("/account", pages.account_page),
        form_route("/account", pages.account),
        *oidc_login.routes(site),
    ]


@dataclass(frozen=True)
class _Pages:
    """Starlette calls these methods in worker threads."""

    site: Site

    def login_page(self, request: Request) -> Response:
        next_page = request.query_params.get("next", "")
        if visitor(self.site, request):
            return browser.redirect(browser.safe_page(next_page))
        return self._login_form(request, {"next": next_page})

    def login(self, request: Request, form: Form) -> Response:
        try:
            granted = logins.with_password(
                self.site.context(_STRANGER),
                form.get("name", ""),
                form.get("password", ""),
                browser.describe(request),
                browser.cookies(request, browser.KNOWN),
            )
        except UserError as error:
            return self._login_form(request, form, error)
        return browser.logged_in(request, granted, form.get("next", ""))

    def logout(self, request: Request, _: Form) -> Response:
        if who := visitor(self.site, request):
            logins.end_session(self.site.context(who.name), who, who.session)
        response = browser.redirect("./login")
        browser.set_cookie(request, response, browser.SESSION)
        return response

    def welcome_page(self, request: Request) -> Response:
        """Show a link's form. Only a link that asks for nothing is used up by opening it."""
        form = {"code": request.query_params.get("code", "")}
        link = logins.find_link(self.site.context(_STRANGER), form["code"])
        if link is None or (not link.sets_password and browser.is_opened_by_person(request)):
            return self.welcome(request, form)
        return _page(request, "welcome.html", None, invitation=link, form=form)

    def welcome(self, request: Request, form: Form) -> Response:
        context = self.site.context(_STRANGER)
        name = form.get("name", "")
        link = logins.find_link(context, form.get("code", ""))
        granted = None
        try:
            if link:
                password = _new_password(form) if link.sets_password else ""
                granted = logins.with_link(context, link, browser.describe(request), name, password)
        except UserError as error:
            return _page(request, "welcome.html", error, invitation=link, form=form)
        if granted:
            return browser.logged_in(request, granted)
        return render.page(request, "expired.html", 410, visitor=visitor(self.site, request))

    def account_page(self, request: Request, error: UserError | None = None) -> Response:
        if (who := visitor(self.site, request)) is None:
            return browser.redirect(render.link("login", next="account"))
        context = self.site.context(who.name)
        variables = {
            "visitor": who,
            "now": context.now,
            "sessions": logins.list_sessions(context, who),
        }
        changed = "changed" in request.query_params
        return _page(request, "account.html", error, changed=changed, **variables)

    def account(self, request: Request, form: Form) -> Response:
        """End a session, or change the password."""
        if (who := visitor(self.site, request)) is None:
            return self.account_page(request)
        context = self.site.context(who.name)
        if "end" in form:
            logins.end_session(context, who, form["end"])
            return browser.redirect("./account")
        try:
            old = form.get("current", "")
            new = _new_password(form)
            granted = logins.change_password(context, who, old, new, browser.describe(request))
        except UserError as error:
            return self.account_page(request, error)
        return browser.logged_in(request, granted, "account?changed")

    def _login_form(self, request: Request, form: Form, error: UserError | None = None) -> Response:
        next_page = browser.safe_page(form.get("next", ""))
        variables = {
            "next": next_page,
            "name": form.get("name", ""),
            "provider": self.site.provider,
        }
        return _page(request, "login.html", error, **variables)


def _new_password(form: Form) -> str:
    if form.get("password") != form.get("again"):
        raise UserError("the two passwords differ", hint="Type the same password in both fields.")
    return form.get("password", "")


def _page(request: Request, template: str, error: UserError | None, **variables: Any) -> Response:
    """Return a form, and say why it was rejected."""
    if isinstance(error, Unavailable):  # its message is not for strangers
        raise error
    status = 422 if error else 200
    if isinstance(error, Denied | TooManyAttempts):
        status = error.status
    variables |= {"error": error, "shortest": passwords.SHORTEST}
    response = render.page(request, template, status, **variables)
    if isinstance(error, TooManyAttempts):
        response.headers["Retry-After"] = str(error.seconds)
    return response
