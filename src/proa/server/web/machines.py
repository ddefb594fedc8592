"""The routes for machines: update checks, clusters, and the permission to reboot."""

from __future__ import annotations

import asyncio
import functools
import re
from collections.abc import Mapping, Sequence

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.routing import Route

from proa.server.cluster import joining, reports
from proa.server.updates import checks, fleet_lock
from proa.server.updates.checks import CheckRequest
from proa.server.updates.enrolment import Replayed
from proa.server.updates.log_limit import LogLimit
from proa.server.web import check_parsing, proxies
from proa.server.web.batching import Batcher
from proa.server.web.check_parsing import ReceivedCheck
from proa.server.web.site import Site
from proa.wire import cluster_state, join, omaha, report
from proa.wire.omaha import OmahaError
from proa.wire.report import ForgedError

Answer = omaha.Response | Replayed | ForgedError | OmahaError

_REPORT = report.HEADER.lower()
_PROTO = re.compile(r'\bproto="?(\w+)', re.IGNORECASE)
_MAX_HOST = 300
# Most machines get the same answer.
_dump = functools.lru_cache(maxsize=64)(omaha.dump_response)


def routes(site: Site) -> list[Route]:
    """Return the routes, the most frequent first."""
    handlers = _Handlers(site)
    return [
        Route("/v1/update/", handlers.update, methods=["POST"]),
        Route("/v1/update", handlers.update, methods=["POST"]),
        Route("/join/{token}", handlers.join, methods=["POST"]),
        Route("/join/{token}" + cluster_state.PATH, handlers.cluster, methods=["POST"]),
        Route("/v1/pre-reboot", handlers.reboot, methods=["POST"]),
        Route("/v1/steady-state", handlers.reboot, methods=["POST"]),
    ]


class _Handlers:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._log_limit = LogLimit()
        self._batcher = Batcher(self._answer)
        # Anybody can send these, and their parsed JSON takes many times their size.
        self._one_cluster_report = asyncio.Lock()

    async def update(self, request: Request) -> Response:
        """Answer an update check."""
        body = await read_body(request, omaha.MAX_BYTES)
        headers = dict(request.headers.items())
        host = (headers.get("host") or request.url.netloc)[:_MAX_HOST]
        base = self._site.public_url or f"{scheme(request, headers)}://{host}"
        ip = proxies.client_address(request, self._site.trusted_proxies)
        check = ReceivedCheck(body=body, signature=headers.get(_REPORT), base=base, ip=ip)
        try:
            answer = await self._batcher.submit(check)
        except Exception:
            self._site.checks["failed"] += 1
            raise
        self._site.checks[_result(answer)] += 1
        return _response(answer)

    def _answer(self, batch: Sequence[ReceivedCheck]) -> list[Answer]:
        site = self._site
        parsed = check_parsing.parse(batch)
        valid = [check for check in parsed if isinstance(check, CheckRequest)]
        answers: list[omaha.Response | Replayed] = []
        if valid:
            answers = checks.answer(
                site.store, site.catalogue(), valid, site.clock(), self._log_limit
            )
        in_order = iter(answers)
        return [next(in_order) if isinstance(check, CheckRequest) else check for check in parsed]

    async def join(self, request: Request) -> Response:
        """Let a machine join a cluster, or renew its certificate."""
        site = self._site
        body = await read_body(request, join.MAX_BYTES)
        token = request.path_params["token"]
        try:
            content, signed = await run_in_threadpool(
                joining.answer, site.store, token, body, request.headers, site.clock()
            )
        except joining.JoinRefused as error:
            return PlainTextResponse(f"{error}\n", error.status)
        return Response(content, media_type="application/json", headers={join.SIGNATURE: signed})

    async def cluster(self, request: Request) -> Response:
        """Receive the state of a cluster."""
        site = self._site
        body = await read_body(request, cluster_state.MAX_BYTES)
        token = request.path_params["token"]
        signature = request.headers.get(join.KEY_SIGNATURE, "")
        try:
            async with self._one_cluster_report:
                await run_in_threadpool(
                    reports.receive, site.store, token, body, signature, site.clock()
                )
        except joining.JoinRefused as error:
            return PlainTextResponse(f"{error}\n", error.status)
        return Response()

    async def reboot(self, request: Request) -> Response:
        """Give or take back the permission to reboot, with the FleetLock protocol."""
        body = await read_body(request, fleet_lock.MAX_BYTES)
        action = request.scope["path"].rpartition("/")[2]
        act = fleet_lock.start if action == fleet_lock.TAKE else fleet_lock.finish
        try:
            client = fleet_lock.parse(request.headers, body, action)
            await run_in_threadpool(act, self._site.store, client, self._site.clock())
        except fleet_lock.LockRefused as error:
            refusal = {"kind": error.kind, "value": str(error)}
            return JSONResponse(refusal, error.status, error.headers)
        return Response()


def _response(answer: Answer) -> Response:
    if isinstance(answer, omaha.Response):
        return Response(_dump(answer), media_type="text/xml")
    if isinstance(answer, Replayed):
        return PlainTextResponse(f"{answer}\n", 409, {report.LAST_NUMBER: str(answer.last)})
    return PlainTextResponse(f"{answer}\n", 403 if isinstance(answer, ForgedError) else 400)


def _result(answer: Answer) -> str:
    """Return one of ``metrics.RESULTS``."""
    if isinstance(answer, ForgedError):
        return "forged"
    if isinstance(answer, OmahaError):
        return "invalid"
    if isinstance(answer, Replayed):
        return "replayed"
    app = answer.apps[0]
    if app.trust == checks.REJECTED:
        return "rejected"
    return "offered" if app.update_check and app.update_check.version else "no-update"


def scheme(request: Request, headers: Mapping[str, str]) -> str:
    """Return the scheme that the client has used, also behind a reverse proxy.

    Anybody can send these headers, but they change only the answer to their sender.
    """
    forwarded = _PROTO.search(headers.get("forwarded", ""))
    forwarded_scheme = forwarded[1] if forwarded else headers.get("x-forwarded-proto", "")
    return "https" if forwarded_scheme.lower().startswith("https") else str(request.scope["scheme"])


async def read_body(request: Request, limit: int) -> bytes:
    """Return the body of a request, or raise an error for the client."""
    body = bytearray()
    try:
        async for chunk in request.stream():
            body += chunk
            if len(body) > limit:
                raise HTTPException(413, f"the request exceeds {limit} bytes")
    except ClientDisconnect:
        raise HTTPException(400, "the request is incomplete") from None
    return bytes(body)
