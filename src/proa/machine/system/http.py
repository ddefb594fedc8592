"""HTTP client for all programs on the machine.

Every wait and every answer is limited, also when an answer arrives byte by byte. Error messages
never contain the user, password or query of a URL, nor text that the server sent.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import math
import os
import re
import string
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal
from urllib.parse import SplitResult, quote, unquote_to_bytes, urljoin, urlsplit

from proa.machine.system import FetchError as FetchError
from proa.machine.system import proxy as proxies
from proa.machine.system.connection import CUT_SHORT, PROXY_HINT, Connection, connect, failure
from proa.wire.text import printable

USER_AGENT = "proa/0.1.0"
MAX_REDIRECTS = 5

_PORTS = {"http": 80, "https": 443}
_TEMPORARY = frozenset({408, 416, 425, 429})
_ERRORS = (OSError, http.client.HTTPException, ValueError)
_DIRECT_SECONDS = 3.0
"""How long to try a direct connection before the proxy of the updater's drop-in is used."""

Redirects = Literal["anywhere", "secure", "same server"]
"""Which redirects are followed. "secure" follows none from https to http."""


def request(
    method: str,
    url: str,
    headers: Mapping[str, str] | None = None,
    body: bytes | None = None,
    *,
    idle: float = 30.0,
    seconds: float = math.inf,
    redirects: Redirects = "anywhere",
    proxy: bool = True,
    any_status: bool = False,
) -> Response:
    """Send a request and return the answer, or raise FetchError.

    The status of the answer is 200 to 299, unless the caller accepts ``any_status``.
    No single wait takes longer than ``idle`` seconds, and the whole exchange, with the body, no
    longer than ``seconds``. A GET follows all redirects, and another server gets none of the
    ``headers`` but Range. Other methods follow 307 and 308, and another server gets no login.
    ``proxy`` allows the machine's proxy.
    """
    end = time.monotonic() + seconds
    parts = _parse(url)
    sent = {"User-Agent": USER_AGENT, "Accept-Encoding": "identity", "Connection": "close"}
    extra = {**_login(parts, "Authorization"), **{n.title(): v for n, v in (headers or {}).items()}}
    followed = {301, 302, 303, 307, 308}
    public = {"Range"}
    if method != "GET":
        followed = {307, 308}
        public = extra.keys() - {"Authorization"}
        redirects = "secure" if redirects == "anywhere" else redirects
    for _ in range(MAX_REDIRECTS + 1):
        try:
            connection, through = _open(parts, proxy, idle, end)
            response = _send(connection, through, method, parts, sent | extra, body)
        except _ERRORS as error:
            raise failure(error, _shown(parts)) from None
        location = response.status in followed and response.headers.get("location")
        if not location and (200 <= response.status < 300 or any_status):
            return response
        response.close()
        if not location:
            raise _refusal(response)
        target = _redirect(parts, location, redirects)
        if _server(target) != _server(parts):
            extra = {name: value for name, value in extra.items() if name in public}
        parts = target
    raise FetchError("too many redirects", place=shown(url), temporary=False)


class Response:
    """An answer whose body has not been read yet. Use it in a ``with`` statement.

    ``proxy`` names the proxy, if the answer may be its own.
    """

    def __init__(self, response: http.client.HTTPResponse, place: str, proxy: str) -> None:
        self.status = response.status
        self.headers = {name.lower(): value for name, value in response.getheaders()}
        self.place = place
        self.proxy = proxy
        self._response = response

    def __enter__(self) -> Response:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._response.close()

    def chunks(self, limit: float = math.inf, most: int = 64 * 1024) -> Iterator[bytes]:
        """Yield the body as it arrives, at most ``most`` bytes at a time.

        Raises FetchError once there are more than ``limit`` bytes.
        """
        total = 0
        while True:
            try:
                # Unlike read(), read1() does not wait until it has that many bytes.
                chunk = self._response.read1(most)
            except (OSError, http.client.HTTPException) as error:
                raise failure(error, self.place) from None
            if not chunk:
                break
            total += len(chunk)
            if total > limit:
                message = f"the answer is larger than {limit} bytes"
                raise FetchError(message, place=self.place, temporary=False)
            yield chunk
        if self._response.length:
            raise FetchError(CUT_SHORT, place=self.place)

    def read(self, limit: int) -> bytes:
        """Return the whole body of at most ``limit`` bytes, or raise FetchError."""
        return b"".join(self.chunks(limit))


def shown(url: str) -> str:
    """Return a URL without user, password, query and fragment, for messages."""
    try:
        return _shown(urlsplit(url))
    except ValueError:
        return "invalid URL"


def _shown(parts: SplitResult) -> str:
    host = parts.hostname or ""
    host = f"[{host}]" if ":" in host else host
    port = f":{parts.port}" if parts.port else ""
    return printable(f"{parts.scheme}://{host}{port}{parts.path}")[:200]


def _parse(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        _ = parts.port
        plain = url.isascii() and url.isprintable() and " " not in url
        valid = plain and parts.scheme in _PORTS and parts.hostname
    except ValueError:
        valid = False
    if not valid:
        raise FetchError("not an http or https URL", place=shown(url), temporary=False)
    return parts


def _login(parts: SplitResult, header: str) -> dict[str, str]:
    """Return the header that the user and password of a URL are sent in (RFC 7617)."""
    if parts.username is None:
        return {}
    pair = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return {header: f"Basic {base64.b64encode(pair).decode()}"}


def _server(parts: SplitResult) -> tuple[str, str, int]:
    return parts.scheme, parts.hostname or "", parts.port or _PORTS[parts.scheme]


def _redirect(parts: SplitResult, location: str, redirects: Redirects) -> SplitResult:
    """Return where a redirect leads, or raise FetchError if it must not be followed."""
    # Some servers send spaces and other characters that a URL must not contain.
    location = quote(location, safe=string.punctuation, encoding="latin-1")
    forbidden = ""
    try:
        target = _parse(urljoin(parts.geturl(), location))
    except (FetchError, ValueError):
        forbidden = "something else than http or https"
    else:
        if redirects == "same server" and _server(target) != _server(parts):
            forbidden = "another server"
        elif redirects == "secure" and parts.scheme == "https" != target.scheme:
            forbidden = "unencrypted http"
    if forbidden:
        raise FetchError(f"redirect to {forbidden} rejected", place=_shown(parts), temporary=False)
    return target


def _refusal(response: Response) -> FetchError:
    status = response.status
    retry_after = response.headers.get("retry-after", "")
    sender = "the server"
    hint = ""
    if response.proxy:
        sender = f"the server or the proxy {response.proxy}"
    if status in (301, 302, 303):
        hint = "use the URL that the server redirects to, or let it redirect with status 308"
    return FetchError(
        f"{sender} answered {status}",
        hint=hint,
        place=response.place,
        status=status,
        headers=response.headers,
        temporary=status >= 500 or status in _TEMPORARY,
        retry_after=float(retry_after)
        if retry_after.isascii() and retry_after.isdigit() and len(retry_after) < 10
        else 0,
    )


# One request, directly or through a proxy.


def _open(
    parts: SplitResult, proxy: bool, idle: float, end: float
) -> tuple[Connection, SplitResult | None]:
    """Return a connection that is ready for a request, and the proxy if that receives it."""
    scheme, host, port = _server(parts)
    proxy_url, is_optional = _proxy_for(parts) if proxy else ("", False)
    connection = through = None
    if not proxy_url:
        connection = connect(host, port, idle, end)
    elif is_optional:
        with contextlib.suppress(OSError):
            connection = connect(host, port, idle, end, _DIRECT_SECONDS)
    if connection is None:
        connection, through = _open_proxy(proxy_url, parts, idle, end)
    if scheme == "http":
        return connection, through
    with _closed_on_error(connection):
        connection.start_tls(host)
    return connection, None


def proxy_host(url: str) -> str:
    """Return the host of the proxy for a URL, or "" if there is no usable one."""
    try:
        return proxies.parse(_proxy_for(_parse(url))[0]).hostname or ""
    except (ValueError, FetchError):
        return ""


def _proxy_for(parts: SplitResult) -> tuple[str, bool]:
    """Return the proxy for a URL or "", and whether it is only for servers that need one."""
    root = Path(os.environ.get("PROA_ROOT", "/"))
    try:
        settings = proxies.of_program(root)
        if settings.keys() & proxies.PROXIES:
            return proxies.choose(settings, *_server(parts)), False
        of_updater = proxies.of_updater(root)
    except PermissionError:
        raise  # the command continues with sudo
    except OSError as error:
        reason = f"cannot read the proxy settings in {error.filename}: {error.strerror}"
        raise FetchError(reason, place=_shown(parts), temporary=True) from None
    # The owner has set it for the updater alone, so it may not reach the servers of other programs.
    return proxies.choose({**of_updater, **settings}, *_server(parts)), True


def _open_proxy(
    url: str, parts: SplitResult, idle: float, end: float
) -> tuple[Connection, SplitResult]:
    """Connect to the proxy at ``url``. For https, have it open a tunnel to the server."""
    try:
        proxy = proxies.parse(url)
    except ValueError as error:
        reason = f"{parts.scheme}_proxy {error}"
        raise FetchError(reason, place=_shown(parts), temporary=False, hint=PROXY_HINT) from None
    scheme, host, port = _server(proxy)
    try:
        connection = connect(host, port, idle, end)
        with _closed_on_error(connection):
            if scheme == "https":
                connection.start_tls(host)
            if parts.scheme == "https":
                _open_tunnel(connection, proxy, parts)
    except _ERRORS as error:
        raise failure(error, _shown(parts), _shown(proxy)) from None
    return connection, proxy


def _open_tunnel(connection: Connection, proxy: SplitResult, parts: SplitResult) -> None:
    target = f"{_host(parts)}:{_server(parts)[2]}"
    headers = {"Host": target, "User-Agent": USER_AGENT, **_login(proxy, "Proxy-Authorization")}
    _write(connection, "CONNECT", target, headers, None)
    # Without a buffer: the bytes after the headers belong to the tunnel.
    status = re.match(rb"HTTP/1\.[01] +([0-9]{3})", connection.readline(1024))
    if not status:
        raise http.client.BadStatusLine("")
    if not status[1].startswith(b"2"):
        raise _proxy_refusal(int(status[1]), proxy, parts)
    http.client.parse_headers(connection)


def _proxy_refusal(status: int, proxy: SplitResult, parts: SplitResult) -> FetchError:
    reason = f"the proxy {_shown(proxy)} answered {status}"
    if status in (401, 407):
        reason += f": it {'rejects the' if proxy.username else 'needs a'} user name and password"
        reason += " (Proa supports only Basic authentication)"
    temporary = status >= 500 or status in _TEMPORARY
    return FetchError(reason, place=_shown(parts), temporary=temporary, hint=PROXY_HINT)


def _send(
    connection: Connection,
    proxy: SplitResult | None,
    method: str,
    parts: SplitResult,
    headers: Mapping[str, str],
    body: bytes | None,
) -> Response:
    """Send one request and read the status and headers of the answer."""
    host = _host(parts) + ("" if parts.port in (None, _PORTS[parts.scheme]) else f":{parts.port}")
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    if proxy:
        target = f"http://{host}{target}"
        headers = {**headers, **_login(proxy, "Proxy-Authorization")}
    with _closed_on_error(connection):
        _write(connection, method, target, {"Host": host, **headers}, body)
        sock: Any = connection
        response = http.client.HTTPResponse(sock, method=method)
    with _closed_on_error(response):
        response.begin()
        while 102 <= response.status < 200:  # interim answers; http.client skips only 100
            response.headers = None  # type: ignore[assignment]
            response.begin()
        if proxy and response.status == 407:
            raise _proxy_refusal(response.status, proxy, parts)
    return Response(response, _shown(parts), _shown(proxy) if proxy else "")


def _write(
    connection: Connection, method: str, target: str, headers: Mapping[str, str], body: bytes | None
) -> None:
    writer = http.client.HTTPConnection("")
    writer.sock = connection
    writer.request(method, target, body, headers)


def _host(parts: SplitResult) -> str:
    """Return the host for a request. The zone of an address means nothing to others."""
    host = parts.hostname or ""
    return f"[{host.partition('%')[0]}]" if ":" in host else host


@contextlib.contextmanager
def _closed_on_error(stream: Connection | http.client.HTTPResponse) -> Iterator[None]:
    try:
        yield
    except BaseException:
        stream.close()
        raise
