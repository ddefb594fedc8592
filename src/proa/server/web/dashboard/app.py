"""The dashboard's routes. Every page needs a login, and every change a form of this site."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import parse_qsl

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import QueryParams
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import Scope as Connection

from proa.server.accounts.tokens import Scope
from proa.server.store.database import Unavailable
from proa.server.web import api
from proa.server.web.dashboard import access, actions, pages, render
from proa.server.web.dashboard.access import Visitor
from proa.server.web.machines import read_body
from proa.server.web.site import Site
from proa.wire.errors import ErrorKind, UserError

_MAX_FORM = 16 << 10
_COMPRESSED = [Middleware(GZipMiddleware, compresslevel=6)]

_Answer = Callable[[Visitor, QueryParams], Response]


def routes(site: Site) -> list[BaseRoute]:
    """Return all routes of the dashboard."""
    shown = (
        Route(f"/{name}", _page(site, name, page), middleware=_COMPRESSED)
        for name, page in pages.PAGES.items()
    )
    return [
        *shown,
        Route("/do", _action(site), methods=["POST"]),
        *access.routes(site),
        Mount("/static", _Static(directory=render.STATIC), middleware=_COMPRESSED),
    ]


def _page(site: Site, name: str, page: pages.Page) -> Callable[[Request], Response]:
    def handle(request: Request) -> Response:
        def answer(visitor: Visitor, query: QueryParams) -> Response:
            access.require(visitor, pages.SCOPES.get(name, Scope.VIEW))
            context = site.context(visitor.name)
            variables: dict[str, Any] = page(context, query) | {
                "visitor": visitor,
                "now": context.now,
                "query": query,
            }
            return render.page(request, f"{name or 'fleet'}.html", **variables)

        return _guarded(site, request, request.query_params, answer)

    return handle


def _action(site: Site) -> Callable[[Request], Awaitable[Response]]:
    def answer(visitor: Visitor, form: QueryParams) -> Response:
        return RedirectResponse(actions.perform(site.context(visitor.name), visitor, form), 303)

    async def handle(request: Request) -> Response:
        if access.is_cross_site(request):
            return _error(request, None, 403, UserError("this form is from another site"))
        body = (await read_body(request, _MAX_FORM)).decode(errors="replace")
        return await run_in_threadpool(
            _guarded, site, request, QueryParams(parse_qsl(body)), answer
        )

    return handle


def _guarded(site: Site, request: Request, values: QueryParams, answer: _Answer) -> Response:
    """Answer a request of somebody who is logged in, and show errors as pages."""
    visitor = None
    try:
        if (visitor := access.visitor(site, request)) is None:
            return _to_login(request)
        if any("\0" in value for _, value in values.multi_items()):
            raise UserError("a parameter has characters that are not text", kind=ErrorKind.USAGE)
        return answer(visitor, values)
    except Unavailable as error:
        site.log_error(error.message)
        public = UserError("the server's database is not available", hint="See the server's log.")
        return _error(request, visitor, 503, public)
    except UserError as error:
        return _error(request, visitor, api.error_response(error).status_code, error)


def _to_login(request: Request) -> Response:
    if "hx-request" in request.headers:  # a page that was left open
        return Response(status_code=401, headers={"HX-Refresh": "true"})
    here = request.url.path.rpartition("/")[2] if request.method == "GET" else ""
    target = f"{here}?{request.url.query}" if request.url.query else here
    return RedirectResponse(render.link("login", next=target), 303)


def _error(request: Request, visitor: Visitor | None, status: int, error: UserError) -> Response:
    return render.page(request, "error.html", status, visitor=visitor, error=error)


class _Static(StaticFiles):
    """Pages link to these files with a hash of their content."""

    async def get_response(self, path: str, scope: Connection) -> Response:
        response = await super().get_response(path, scope)
        response.headers["Cache-Control"] = "public, max-age=31536000, immutable"
        return response
