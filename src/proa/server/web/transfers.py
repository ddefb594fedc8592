"""The routes of the REST API that carry files: uploads and backups."""

import contextlib
import itertools
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Annotated

from fastapi import APIRouter, Body, Depends, Path, Query
from fastapi.responses import StreamingResponse
from fastapi.routing import APIRoute
from starlette.types import Receive, Send
from starlette.types import Scope as Connection

from proa.server.accounts.tokens import Scope
from proa.server.backup import create
from proa.server.context import RequestContext
from proa.server.repository import uploads
from proa.wire.publication import SHA256

_BYTES = "application/octet-stream"
_TAR = "application/x-tar"
_Size = Annotated[int, Query(ge=0, le=1 << 40)]


@dataclass(frozen=True)
class Received:
    """How many bytes of an upload the server has. The next chunk starts there."""

    received: int


class _Download(StreamingResponse):
    """A stream that frees its files when the client goes away."""

    def __init__(self, chunks: Generator[bytes]) -> None:
        first = next(chunks)  # most errors occur here, while they can still be reported
        headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        super().__init__(itertools.chain([first], chunks), headers=headers, media_type=_TAR)
        self._chunks = chunks

    async def __call__(self, scope: Connection, receive: Receive, send: Send) -> None:
        with contextlib.closing(self._chunks):
            await super().__call__(scope, receive, send)


def router(
    caller: Callable[[Scope], Callable[..., RequestContext]], route_class: type[APIRoute]
) -> APIRouter:
    """Return the routes. ``caller`` makes the dependency that checks a scope."""
    routes = APIRouter(route_class=route_class)

    @routes.put(
        "/uploads/{sha256}",
        operation_id="upload",
        summary="Append a chunk to an upload, if the server has `offset` bytes of it.",
        tags=["publications"],
    )
    def upload(
        context: Annotated[RequestContext, Depends(caller(Scope.PUBLISH))],
        sha256: Annotated[str, Path(pattern=f"^{SHA256.pattern}$")],
        size: _Size,
        offset: _Size,
        data: Annotated[bytes, Body(media_type=_BYTES)] = b"",
    ) -> Received:
        """Scope: `publish`."""
        return Received(uploads.append(context.repository, sha256, size, offset, data))

    @routes.post(
        "/backup",
        operation_id="backup",
        summary="Download a backup. Without `releases`, it lacks their large files.",
        tags=["backup"],
        response_class=StreamingResponse,
        responses={200: {"content": {_TAR: {}}}},
    )
    def backup(
        context: Annotated[RequestContext, Depends(caller(Scope.ADMIN))], releases: bool = True
    ) -> StreamingResponse:
        """Scope: `admin`."""
        context.reader.exists()  # raises if the repository has disappeared
        with context.store.write() as db:
            context.log(db, "backup", "server", "downloaded a backup, with the private keys")
        keys = context.publisher.online_keys if context.publisher else None
        chunks = create.stream(
            context.store, context.repository, keys, context.now, releases=releases
        )
        return _Download(chunks)

    return routes
