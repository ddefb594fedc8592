"""A client for etcd's v3 API, over its JSON gateway.

It uses one member until that one fails, then the next. Members fail in ways that need care:

* A request that timed out may still be carried out, even 20 seconds later. So a request is only
  repeated if it does no harm to carry it out twice.
* On a member that is cut off from the others, a watch would stay silent and a request would wait
  for seconds. With the header Hasleader, the member rejects both at once.
* A member can disappear without closing its connections. The kernel notices this within seconds.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import re
import socket
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from proa.wire.text import printable

CONNECT_SECONDS = 2.0
# When the leader fails, requests that wait for it are lost, but etcd answers only after 7 seconds.
TRY_SECONDS = 3.0
# Members report every 10 seconds that a watch still works.
SILENT_SECONDS = 25.0
MAX_ANSWER = 64 << 20

_UNAVAILABLE = 14  # gRPC's code
# The gateway is a client of its own member, and presents the member's server certificate.
_REJECTED_BY_ITSELF = "preface|tls: |^write tcp"
_GATEWAY_CERTIFICATE = (
    "etcd rejects its own JSON gateway: its cert_file must also be a client certificate "
    "(clientAuth) from trusted_ca_file, or set ETCD_CLIENT_CERT_FILE and ETCD_CLIENT_KEY_FILE"
)
_SOCKET_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 6000),
)


class EtcdError(Exception):
    """etcd rejected a request."""


class Unavailable(EtcdError):
    """No member answered in time. The request may still be carried out later."""

    def __init__(self, message: str, *, is_tls_error: bool = False) -> None:
        super().__init__(message)
        self.is_tls_error = is_tls_error
        """True if a member answers, but TLS fails, usually because of a certificate."""


class NoGateway(Unavailable):
    """A member runs, but its settings keep the JSON gateway from working."""


class _NotCarriedOut(Unavailable):
    """A member did not accept the request, so that another one can be asked."""


@dataclass(frozen=True)
class KeyValue:
    """A value, and the revisions at which its key was created and last changed."""

    value: str
    created: int
    changed: int
    lease: int = 0

    @property
    def document(self) -> dict[str, Any]:
        """The JSON object in the value. It is empty if there is none."""
        try:
            value = json.loads(self.value)
        except (ValueError, RecursionError):
            return {}
        return value if isinstance(value, dict) else {}


@dataclass(frozen=True)
class Range:
    """All keys that start with ``prefix``, or the key itself with ``single``.

    With ``first``, these are only so many, those that were created first. With ``before``, it is
    only the last one that was created before that revision.
    """

    prefix: str
    single: bool = False
    first: int = 0
    before: int = 0

    @property
    def request(self) -> dict[str, object]:
        """The request for etcd."""
        if self.single:
            return {"key": _encoded(self.prefix)}
        order = {"sort_target": "CREATE", "sort_order": "DESCEND" if self.before else "ASCEND"}
        request: dict[str, object] = {**_range(self.prefix), **order}
        if self.before:
            request["max_create_revision"] = str(self.before - 1)
        if self.before or self.first:
            request["limit"] = str(self.first or 1)
        return request


class Etcd:
    """A client for the members at ``urls``, like ``https://10.0.0.1:2379``."""

    def __init__(self, urls: Sequence[str], context: ssl.SSLContext | None = None) -> None:
        self.urls = list(urls)
        self.context = context
        self._idle: dict[str, list[Connection]] = {}

    def close(self) -> None:
        """Close the idle connections."""
        for connection in (pooled for idle in self._idle.values() for pooled in idle):
            connection.close()
        self._idle.clear()

    async def call(
        self,
        path: str,
        body: Mapping[str, Any],
        *,
        repeat: bool = True,
        leader: bool = True,
        seconds: float = 20.0,
    ) -> dict[str, Any]:
        """Return the answer to a request, or raise :class:`EtcdError`.

        Pass ``repeat=False`` if it must not be carried out twice. Without ``leader``, a member also
        answers when it is cut off from the others, from what it knows.
        """
        end = time.monotonic() + seconds
        cause: NoGateway | None = None  # more useful than the error of the last try
        while True:
            self.refresh()
            url = self.urls[0]
            try:
                limit = max(end - time.monotonic(), 0.1)
                async with asyncio.timeout(min(limit, TRY_SECONDS) if repeat else limit):
                    return await self._try(url, path, body, reuse=repeat, leader=leader)
            except (OSError, EOFError, TimeoutError, Unavailable) as error:
                if isinstance(error, NoGateway):
                    cause = NoGateway(f"{url}: {error}")
                final = not repeat and not isinstance(error, _NotCarriedOut)
                if final or time.monotonic() >= end:
                    reason = str(error) or "timed out"
                    failure = Unavailable(f"{url}: {reason}", is_tls_error=_is_tls_error(error))
                    raise cause or failure from None
            self._skip(url)
            await asyncio.sleep(0.05)

    def refresh(self) -> None:
        """Let a subclass update the members and the certificate before a request."""

    async def choose(self, seconds: float, *, leader: bool = True) -> None:
        """Ask all members at once, and continue with the first that answers.

        Raises :class:`Unavailable` if none does within ``seconds``.
        """

        async def ask(url: str) -> str:
            with contextlib.closing(Etcd([url], self.context)) as member:
                body = {"key": _encoded("/proa/"), "serializable": not leader}
                await member.call("/v3/kv/range", body, leader=leader, seconds=seconds)
            return url

        tasks = [asyncio.create_task(ask(url)) for url in self.urls]
        errors = []
        try:
            for task in asyncio.as_completed(tasks):
                try:
                    first = await task
                except Unavailable as error:
                    errors.append(error)
                else:
                    self.urls.sort(key=first.__ne__)
                    return
            raise next((error for error in errors if isinstance(error, NoGateway)), errors[0])
        finally:
            for pending in tasks:
                pending.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def use(self, urls: Sequence[str]) -> None:
        """Use these members from now on, beginning with the current one if it is among them."""
        current = self.urls[0]
        self.urls = sorted(urls, key=lambda url: url != current)

    def _skip(self, url: str) -> None:
        """Use the next member, unless another task has already moved on."""
        if self.urls[0] == url:
            self.urls.append(self.urls.pop(0))

    async def _try(
        self, url: str, path: str, body: Mapping[str, Any], *, reuse: bool, leader: bool
    ) -> dict[str, Any]:
        idle = self._idle.setdefault(url, [])
        # The member may just have closed an idle connection.
        connection = idle.pop() if idle and reuse else await _open(url, self.context)
        try:
            status = await connection.send(path, body, leader=leader)
            answer = b"".join([part async for part in connection.body()])
        except BaseException:
            connection.close()
            raise
        idle.append(connection)
        return _checked(status, answer)

    # --- Keys ---

    async def entries(self, prefix: str, *, leader: bool = True) -> tuple[dict[str, KeyValue], int]:
        """Return all keys that start with ``prefix``, and the current revision."""
        body = {**_range(prefix), "serializable": not leader}
        answer = await self.call("/v3/kv/range", body, leader=leader)
        by_key = dict(_entry(item) for item in answer.get("kvs", ()))
        return by_key, int(answer["header"]["revision"])

    async def first_keys(self, limit: int) -> list[str]:
        """Return the first of all keys."""
        everything = {"key": _encoded("\0"), "range_end": _encoded("\0"), "keys_only": True}
        answer = await self.call("/v3/kv/range", {**everything, "limit": str(limit)})
        return [_entry(item)[0] for item in answer.get("kvs", ())]

    async def fingerprint(self, prefix: str) -> str:
        """Return a short text that changes whenever a key that starts with ``prefix`` does."""
        newest = {"sort_target": "MOD", "sort_order": "DESCEND", "limit": "1", "keys_only": True}
        answer = await self.call("/v3/kv/range", {**_range(prefix), **newest}, seconds=4)
        changed = [item.get("mod_revision") for item in answer.get("kvs", ())]
        return f"{answer.get('count', 0)} {changed}"

    async def read(self, *ranges: Range) -> tuple[list[dict[str, KeyValue]], int]:
        """Return the keys in all ranges at the same moment, and the current revision."""
        operations = [{"requestRange": keys.request} for keys in ranges]
        answer = await self.call("/v3/kv/txn", {"success": operations})
        results = [
            dict(_entry(item) for item in response["response_range"].get("kvs", ()))
            for response in answer["responses"]
        ]
        return results, int(answer["header"]["revision"])

    async def get(self, key: str) -> KeyValue | None:
        """Return the entry of a key, or None."""
        answer = await self.call("/v3/kv/range", {"key": _encoded(key)})
        return next((_entry(item)[1] for item in answer.get("kvs", ())), None)

    async def put(self, key: str, value: str, lease: int = 0) -> None:
        """Set a key. It disappears when its lease ends."""
        await self.call(
            "/v3/kv/put", {"key": _encoded(key), "value": _encoded(value), "lease": str(lease)}
        )

    async def replace(self, key: str, value: str, changed: int, lease: int = 0) -> bool:
        """Set a key unless it has changed since revision ``changed``; 0 means that it is new.

        Returns whether it was set. If the answer is lost, this raises :class:`Unavailable`.
        """
        put = {"key": _encoded(key), "value": _encoded(value), "lease": str(lease)}
        return await self._change(key, changed, {"requestPut": put})

    async def create(self, key: str, value: str, *, along_with: Mapping[str, str]) -> bool:
        """Set a key and some others at once, unless the first exists. Return False if it does."""
        puts = (
            {"requestPut": {"key": _encoded(name), "value": _encoded(text)}}
            for name, text in {key: value, **along_with}.items()
        )
        return await self._change(key, 0, *puts)

    async def delete(self, key: str, changed: int | None = None) -> bool:
        """Delete a key. Returns False if it has changed since the revision ``changed``."""
        if changed is not None:
            return await self._change(key, changed, {"requestDeleteRange": {"key": _encoded(key)}})
        await self.call("/v3/kv/deleterange", {"key": _encoded(key)})
        return True

    async def move(self, old: str, changed: int, new: str, value: str, lease: int = 0) -> bool:
        """Delete a key and set another one, unless the first has changed since a revision.

        Returns whether that was done.
        """
        put = {"key": _encoded(new), "value": _encoded(value), "lease": str(lease)}
        delete = {"requestDeleteRange": {"key": _encoded(old)}}
        return await self._change(old, changed, delete, {"requestPut": put})

    async def _change(self, key: str, changed: int, *operations: Mapping[str, object]) -> bool:
        compare = {"key": _encoded(key), "target": "MOD", "modRevision": str(changed)}
        body = {"compare": [compare], "success": operations}
        return bool((await self.call("/v3/kv/txn", body, repeat=False)).get("succeeded"))

    async def lease(self, seconds: int) -> int:
        """Return a new lease, which ends after ``seconds`` unless it is renewed."""
        return int((await self.call("/v3/lease/grant", {"TTL": str(seconds)}))["ID"])

    async def renew(self, lease: int) -> bool:
        """Renew a lease. Returns False if it has ended."""
        answer = await self.call("/v3/lease/keepalive", {"ID": str(lease)})
        return int(answer.get("result", {}).get("TTL", 0)) > 0

    async def connect(
        self, context: ssl.SSLContext
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Return a new connection to a member, or raise :class:`Unavailable`."""
        for _ in self.urls:
            url = self.urls[0]
            try:
                connection = await _open(url, context)
                return connection.reader, connection.writer
            except Unavailable:
                self._skip(url)
        raise Unavailable("no member answers")

    async def v2_keys(self) -> list[str]:
        """Return the keys and directories at the top of the v2 API."""
        with contextlib.closing(await _open(self.urls[0], self.context)) as connection:
            async with asyncio.timeout(TRY_SECONDS):
                status = await connection.send("/v2/keys/")
                answer = b"".join([part async for part in connection.body()])
        return [
            printable(node["key"]) for node in _checked(status, answer)["node"].get("nodes", ())
        ]

    async def wait(self, prefix: str, revision: int, seconds: float) -> None:
        """Wait for a change after ``revision``, for at most ``seconds``. It may end earlier."""
        # A watch moves on to the next member when it ends, which other requests should not.
        changes = Etcd(self.urls, self.context).changes(prefix, revision + 1)
        try:
            async with asyncio.timeout(seconds), contextlib.aclosing(changes):
                await anext(changes)
        except (OSError, EOFError, EtcdError, StopAsyncIteration):
            await asyncio.sleep(0.5)

    async def follow(self, prefix: str) -> AsyncIterator[dict[str, KeyValue]]:
        """Yield all keys that start with ``prefix``, now and after every change, for ever.

        While the cluster has no quorum, the last known state is yielded once.
        """
        while True:
            try:
                state, revision = await self.entries(prefix)
                yield dict(state)
                async for changes in self.changes(prefix, revision + 1):
                    for key, entry in changes:
                        if entry is None:
                            state.pop(key, None)
                        else:
                            state[key] = entry
                    yield dict(state)
            except (OSError, EOFError, TimeoutError, EtcdError):
                await asyncio.sleep(0.5)

    async def changes(
        self, prefix: str, revision: int
    ) -> AsyncGenerator[list[tuple[str, KeyValue | None]]]:
        """Yield changes from ``revision`` on, until the member fails. Deleted keys have no entry.

        It ends without an error, or with OSError, EOFError, TimeoutError or :class:`EtcdError`.
        """
        url = self.urls[0]
        async with asyncio.timeout(TRY_SECONDS):
            connection = await _open(url, self.context)
        try:
            request = {**_range(prefix), "start_revision": str(revision), "progress_notify": True}
            async with asyncio.timeout(SILENT_SECONDS):
                status = await connection.send("/v3/watch", {"create_request": request})
            line, parts = b"", connection.body()
            while True:
                async with asyncio.timeout(SILENT_SECONDS):
                    part = await anext(parts, b"")
                if not part:
                    return
                *lines, line = (line + part).split(b"\n")
                for text in lines:
                    result = _checked(status, text).get("result", {})
                    if result.get("canceled"):  # the connection would stay open
                        raise Unavailable("the watch was ended")
                    if events := result.get("events", ()):
                        yield [_change(event) for event in events]
        finally:
            self._skip(url)
            connection.close()


class Lease:
    """Keys that disappear ``seconds`` after their owner has last called :meth:`hold`."""

    def __init__(self, etcd: Etcd, seconds: int) -> None:
        self._etcd = etcd
        self._seconds = seconds
        self._id = 0
        self._keys: set[str] = set()

    async def hold(self, values: Mapping[str, str]) -> bool:
        """Keep these keys, and delete the earlier ones. Return whether any was written."""
        for key in self._keys - values.keys():
            await self._etcd.delete(key)
        self._keys = set(values)
        if not values:
            return False
        if not self._id or not await self._etcd.renew(self._id):
            self._id = await self._etcd.lease(self._seconds)
        written = False
        for key, value in values.items():
            entry = await self._etcd.get(key)
            if entry is None or (entry.value, entry.lease) != (value, self._id):
                await self._etcd.put(key, value, self._id)
                written = True
        return written

    def forget(self) -> None:
        """Leave the keys alone from now on."""
        self._keys.clear()


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _range(prefix: str) -> dict[str, str]:
    """Return the range of all keys that start with ``prefix``."""
    end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
    return {"key": _encoded(prefix), "range_end": _encoded(end)}


def _entry(item: Mapping[str, Any]) -> tuple[str, KeyValue]:
    key, value = (
        base64.b64decode(item.get(name, "")).decode(errors="replace") for name in ("key", "value")
    )
    numbers = (int(item.get(name, 0)) for name in ("create_revision", "mod_revision", "lease"))
    return key, KeyValue(value, *numbers)


def _change(event: Mapping[str, Any]) -> tuple[str, KeyValue | None]:
    key, entry = _entry(event["kv"])
    return key, None if event.get("type") == "DELETE" else entry


def _checked(status: int, answer: bytes) -> dict[str, Any]:
    """Return the answer as a document, or raise the error in it."""
    try:
        document = json.loads(answer)
    except ValueError:
        if status == 404:
            raise NoGateway("no v3 JSON gateway: use etcd 3.4+ with enable-grpc-gateway") from None
        if b"CommonName" in answer:
            raise NoGateway(
                "etcd has user accounts (etcdctl auth), which are not supported"
            ) from None
        raise Unavailable(f"invalid answer with status {status}") from None
    if not isinstance(document, dict):
        raise Unavailable("invalid answer")
    error = document.get("error")
    if error is None and status == 200:
        return document
    details = error if isinstance(error, dict) else document
    message = printable(str(details.get("message") or error or status))[:200]
    if "no leader" in message:
        raise _NotCarriedOut(message)
    if details.get("code", details.get("grpc_code")) == _UNAVAILABLE:
        if re.search(_REJECTED_BY_ITSELF, message):
            raise NoGateway(f"{_GATEWAY_CERTIFICATE} ({message})")
        raise Unavailable(message)
    raise EtcdError(message)


# --- HTTP ---------------------------------------------------------------------------------------


def _is_tls_error(error: Exception) -> bool:
    if isinstance(error, Unavailable):
        return error.is_tls_error
    return isinstance(error, ssl.SSLError)


async def _open(url: str, context: ssl.SSLContext | None) -> Connection:
    parts = urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            reader, writer = await asyncio.open_connection(
                parts.hostname, port, ssl=context if parts.scheme == "https" else None
            )
    except (OSError, TimeoutError) as error:
        reason = str(error) or "no connection in time"
        raise _NotCarriedOut(reason, is_tls_error=_is_tls_error(error)) from None
    for option in _SOCKET_OPTIONS:
        writer.get_extra_info("socket").setsockopt(*option)
    return Connection(reader, writer, parts.netloc)


class Connection:
    """A connection that is used for one request after another."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str
    ) -> None:
        self.reader = reader
        self.writer = writer
        self._host = host
        self._headers: dict[str, str] = {}

    def close(self) -> None:
        self.writer.transport.abort()  # closing TLS would wait for the member

    async def send(
        self, path: str, body: Mapping[str, Any] | None = None, *, leader: bool = True
    ) -> int:
        """Send a request and return the status of the answer. Without a ``body``, it is a GET."""
        content = b"" if body is None else json.dumps(body).encode()
        method = "GET" if body is None else "POST"
        head = [f"{method} {path} HTTP/1.1", f"Host: {self._host}"]
        head.append(f"Content-Length: {len(content)}")
        if leader:
            head.append("Grpc-Metadata-Hasleader: true")
        self.writer.write("\r\n".join([*head, "", ""]).encode() + content)
        await self.writer.drain()
        status = (await self._line()).split(" ")
        self._headers = {}
        while line := await self._line():
            name, _, value = line.partition(":")
            self._headers[name.lower()] = value.strip()
        if len(status) < 2 or not status[1].isdigit():
            raise EOFError("invalid answer")
        return int(status[1])

    async def _line(self) -> str:
        try:
            line = await self.reader.readline()
        except ValueError:  # far longer than any header
            line = b""
        if not line.endswith(b"\n"):
            raise EOFError("the connection was closed")
        return line.decode("latin-1").rstrip("\r\n")

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the parts of the answer as they arrive."""
        if self._headers.get("transfer-encoding") != "chunked":
            yield await self.reader.readexactly(_size(self._headers.get("content-length", ""), 10))
            return
        while size := _size(await self._line(), 16):
            yield await self.reader.readexactly(size)
            await self._line()
        await self._line()


def _size(text: str, base: int) -> int:
    try:
        size = int(text, base)
    except ValueError:
        raise EOFError("invalid answer") from None
    if not 0 <= size <= MAX_ANSWER:
        raise EOFError("the answer is too large")
    return size
