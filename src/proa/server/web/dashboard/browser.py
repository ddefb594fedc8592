"""Read what a browser sends, and answer with cookies and redirects that work under any path."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from urllib.parse import parse_qsl, quote

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from proa.server.accounts.logins import Granted
from proa.server.web import machines
from proa.server.web.dashboard import render

SESSION = "proa_session"
KNOWN = "proa_browser"
"""The cookie with the proof of an earlier login. It does not log anybody in."""

Form = dict[str, str]

_MAX_FORM_BYTES = 16 * 1024
_PAGE = re.compile(r"(?:\./)?([a-z-]*(?:\?.{0,2000})?)")
# Browsers also name the ones that they imitate, so the order matters.
_BROWSERS = {"Edg": "Edge", "Firefox": "Firefox", "Chrome": "Chrome", "Safari": "Safari"}
_SYSTEMS = ("Android", "iPhone", "iPad", "Windows", "Mac", "Linux")


def is_cross_site(request: Request) -> bool:
    """Return whether a page of another origin has caused a request.

    Browsers send Sec-Fetch-Site over HTTPS and to localhost, and Origin with every POST. A request
    with neither is not from a browser, so its cookies are the sender's own.
    """
    headers = request.headers
    if site := headers.get("sec-fetch-site"):
        return site not in ("same-origin", "none")
    if (origin := headers.get("origin")) is None:
        return False
    # A page of another origin cannot set X-Forwarded-Host: the server allows no CORS.
    hosts = (headers.get("host", ""), headers.get("x-forwarded-host", "").partition(",")[0])
    return origin.partition("://")[2].lower() not in {
        host.strip().lower() for host in hosts if host
    }


def is_opened_by_person(request: Request) -> bool:
    """Return whether a browser shows the answer, as opposed to a preview or a prefetch."""
    headers = request.headers
    is_page = request.method == "GET" and headers.get("sec-fetch-dest") == "document"
    return is_page and "sec-purpose" not in headers and "purpose" not in headers


def form_route(path: str, handle: Callable[[Request, Form], Response]) -> Route:
    """Return the route for a form of this site. ``handle`` runs in a worker thread."""

    async def endpoint(request: Request) -> Response:
        if is_cross_site(request):
            message = (
                "this form was sent from another site\n"
                "If it was not, the reverse proxy must pass on the Host header with its port.\n"
            )
            raise HTTPException(403, message)
        body = await machines.read_body(request, _MAX_FORM_BYTES)
        form = dict(parse_qsl(body.decode(errors="replace")))
        return await run_in_threadpool(handle, request, form)

    return Route(path, endpoint, methods=["POST"])


def safe_page(next_page: str) -> str:
    """Return a relative URL of the dashboard: ``next_page`` if it is one, else the first page."""
    match = _PAGE.fullmatch(next_page)
    return "./" + quote(match[1], safe="?=&%+:,/@") if match else "./"


def redirect(location: str) -> Response:
    """Send the browser to another page."""
    return Response(status_code=303, headers={**render.HEADERS, "Location": location})


def logged_in(request: Request, granted: Granted, next_page: str = "") -> Response:
    """Give the browser its new session, and send it to ``next_page``."""
    response = redirect(safe_page(next_page))
    set_cookie(request, response, SESSION, granted.secret, granted.lifetime)
    if granted.proof:
        set_cookie(request, response, KNOWN, granted.proof, timedelta(days=365))
    return response


def cookies(request: Request, name: str) -> list[str]:
    """Return the values of a cookie. Servers at nested paths of one host each set their own."""
    pairs = ";".join(request.headers.getlist("cookie")).split(";")
    split = (pair.strip().partition("=") for pair in pairs)
    return [value for key, _, value in split if key == name and value][:4]


def set_cookie(
    request: Request, response: Response, name: str, value: str = "", age: timedelta = timedelta()
) -> None:
    """Set a cookie, or delete it.

    It has no path, so the browser limits it to the directory of the page, as the browser sees it.
    """
    is_https = machines.scheme(request, request.headers) == "https"
    secure = is_https or request.headers.get("origin", "").startswith("https:")
    seconds = int(age.total_seconds())
    response.set_cookie(name, value, seconds, path=None, secure=secure, httponly=True)


def describe(request: Request) -> str:
    """Return a name for the browser, like "Firefox on Linux"."""
    agent = request.headers.get("user-agent", "")
    name = next((name for mark, name in _BROWSERS.items() if mark in agent), "Unknown browser")
    return next((f"{name} on {system}" for system in _SYSTEMS if system in agent), name)
