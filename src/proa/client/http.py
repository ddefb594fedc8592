"""Call the operations of an update server through its REST API."""

from __future__ import annotations

import contextlib
import inspect
import ssl
import time
from collections.abc import Callable, Generator
from typing import Any, Concatenate, cast
from urllib.parse import quote

import httpx
import pydantic
import pydantic_core

from proa.client import logins, results
from proa.client.tunnel import Transport, Tunnel, TunnelError
from proa.server import operations
from proa.server.context import RequestContext
from proa.wire import report
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

# Starting a rollout on a million machines takes seconds.
_TIMEOUT = 120
# The server copies its database before it sends the first byte.
_BACKUP_SECONDS = 1800


class Client:
    """The API of a server. ``http`` has its base URL and the token."""

    def __init__(self, url: str, token: str, tunnel: Tunnel | None = None) -> None:
        self.url = url
        self.restart_seconds = 0.0
        """How long a request waits for a server that accepts no connection."""
        parsed = parse_url(url)
        if not report.TOKEN.fullmatch(token):
            hint = "Use the whole line that `proa token create` has printed."
            raise UserError("this is not a token", hint=hint, kind=ErrorKind.DENIED)
        tls = _tls(url) if parsed.scheme == "https" else None
        self.http = httpx.Client(
            base_url=url + operations.PREFIX,
            headers={"Authorization": f"Bearer {token}", operations.ALL_VALUES: "true"},
            timeout=httpx.Timeout(_TIMEOUT, connect=10),
            verify=tls or False,
            transport=Transport(tunnel, tls) if tunnel and tls else None,
            trust_env=not is_loopback(parsed.host),
        )

    def close(self) -> None:
        """Close the connections."""
        self.http.close()

    def call[**P, R](
        self,
        operation: Callable[Concatenate[RequestContext, P], R],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Return the result of an operation, or raise its :class:`UserError`."""
        route = operations.ROUTES[operation]
        _context, *arguments = (
            inspect.signature(operation).bind(None, *args, **kwargs).arguments.items()
        )
        try:
            values = pydantic_core.to_jsonable_python(dict(arguments))
            in_path = [name for name in values if f"{{{name}}}" in route.path]
            path = route.path.format(**{name: _segment(values.pop(name)) for name in in_path})
            query = {name: value for name, value in values.items() if value is not None}
            options = {"json": values} if route.has_body else {"params": query}
            answer = self.request(route.method, path, **options)
        except (UnicodeError, pydantic_core.PydanticSerializationError):
            raise UserError(
                "an argument has characters that are not text", kind=ErrorKind.USAGE
            ) from None
        try:
            return cast(R, results.read(operation, answer.content))
        except pydantic.ValidationError:
            raise self._unexpected(answer) from None

    def request(self, method: str, path: str, **options: Any) -> httpx.Response:
        """Return a successful answer, or raise :class:`UserError`."""
        try:
            answer = self._send(method, path, options)
        except TunnelError as error:
            raise UserError(str(error), hint=error.hint, kind=ErrorKind.UNREACHABLE) from None
        except httpx.HTTPError as error:
            cause = printable(str(error) or type(error).__name__)
            message = f"cannot reach the server {self.url}: {cause}"
            hint = _hint(method, error)
            raise UserError(message, hint=hint, kind=ErrorKind.UNREACHABLE) from None
        self.check(answer)
        return answer

    def _send(self, method: str, path: str, options: dict[str, Any]) -> httpx.Response:
        end = time.monotonic() + self.restart_seconds
        while True:
            try:
                return self.http.request(method, path, **options)
            except httpx.ConnectError:  # nothing was sent
                if time.monotonic() >= end:
                    raise
            time.sleep(0.5)

    def download_backup(self, releases: bool) -> Generator[bytes]:
        """Yield the bytes of the server's backup."""
        timeout = httpx.Timeout(_BACKUP_SECONDS, connect=10)
        try:
            with self.http.stream(
                "POST", "/backup", params={"releases": releases}, timeout=timeout
            ) as response:
                if not response.is_success:
                    response.read()
                    self.check(response)
                yield from response.iter_bytes()
        except httpx.HTTPError as error:
            raise UserError(
                f"cannot download the backup from {self.url}: {error or type(error).__name__}",
                hint="Repeat the command. If it fails again, see the server's log.",
                kind=ErrorKind.UNREACHABLE,
            ) from None

    def check(self, answer: httpx.Response) -> None:
        """Raise the error that an answer describes, if any."""
        if answer.is_success:
            return
        try:
            error = answer.json()
            message = printable(error["message"])
            hint = error["hint"] and printable(str(error["hint"]))
            kind = _kind(error.get("kind"), int(error["code"]), answer.status_code)
        except (ValueError, KeyError, TypeError, AttributeError):
            raise self._unexpected(answer) from None
        if answer.status_code in (404, 405) and kind is ErrorKind.FAILED:  # the route is unknown
            raise self._unexpected(answer)
        raise UserError(message, hint=hint, kind=kind)

    def _unexpected(self, answer: httpx.Response) -> UserError:
        message = f"unexpected answer from {self.url}: HTTP status {answer.status_code}"
        hint = "Check the URL, and whether the server runs the same version of proa."
        if answer.status_code == 404:
            hint = "Check the URL. If it is right, upgrade proa on the server: it lacks this API."
        elif answer.status_code in (502, 503, 504):
            hint = (
                "The server is overloaded, or its proxy cannot reach it. Is `proa serve` running?"
            )
        elif answer.is_redirect:
            hint = printable(f"It redirects to {answer.headers.get('location')}.")
        return UserError(message, hint=hint, kind=ErrorKind.UNREACHABLE)


def _tls(url: str) -> ssl.SSLContext:
    """Trust this computer's authorities, which may include a company's, and those of the login."""
    context = ssl.create_default_context()
    # Without them, the connection fails with a hint.
    with contextlib.suppress(KeyError, OSError, UserError):
        context.load_verify_locations(logins.read_logins().authorities[url])
    return context


def log_in(url: str) -> Client:
    """Return the client of a server, with the token of ``$PROA_TOKEN`` or ``proa login``."""
    parse_url(url)  # before a message shows it
    return Client(url, logins.find_token(url))


def _kind(label: object, code: int, http_status: int) -> ErrorKind:
    """Return the kind of a server's error. Servers up to 0.2.0 send only its exit status."""
    possible = [kind for kind in ErrorKind if kind.exit_status == code]
    possible = [kind for kind in possible if kind is not ErrorKind.MISSING_PACKAGE]
    possible.sort(key=lambda kind: (kind.label != label, kind.http_status != http_status))
    return possible[0] if possible else ErrorKind.FAILED


def parse_url(text: str) -> httpx.URL:
    """Return the URL of a server, or raise :class:`UserError`."""
    try:
        url = httpx.URL(text)
    except (httpx.InvalidURL, UnicodeError):
        url = httpx.URL()
    if url.scheme not in ("http", "https") or not url.host or url.query or url.userinfo:
        hint = "Write it like https://updates.example.org."
        raise UserError("this is not the URL of a server", hint=hint, kind=ErrorKind.USAGE)
    return url


def is_loopback(host: str) -> bool:
    """Return whether a host name or an address means this computer."""
    is_ipv4 = host.replace(".", "").isdecimal()
    return host in ("localhost", "::1") or (is_ipv4 and host.startswith("127."))


def _hint(method: str, error: httpx.HTTPError) -> str | None:
    if "CERTIFICATE_VERIFY_FAILED" in str(error):
        return "To trust a private authority, set SSL_CERT_FILE to the file with its certificate."
    if method != "GET" and not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return "The change may have been made. `proa activity` shows that."
    return "Check the URL and the server. For the database on this host, use --server local."


def _segment(name: str) -> str:
    if name in ("", ".", "..") or "/" in name:
        raise UserError(f"{name!r} is not a valid name", kind=ErrorKind.USAGE)
    return quote(name)
