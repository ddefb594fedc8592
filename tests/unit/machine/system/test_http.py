"""HTTP requests are limited in time and size, and interrupted downloads resume."""

from __future__ import annotations

import contextlib
import errno
import socket
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from proa.machine.system.connection import failure as described
from proa.machine.system.downloads import Timeouts, WrongSize, download, get, post
from proa.machine.system.http import FetchError, Redirects, request, shown

DATA = bytes(range(256)) * 1000
SHORT_TIMEOUTS = Timeouts(connect=5, retries=2, pause=0)

Answer = Callable[["Handler", int], None]  # the request's number, from 1


class Handler(BaseHTTPRequestHandler):
    answer: Answer
    ranges: list[str | None]

    def do_GET(self) -> None:
        self.ranges.append(self.headers.get("Range"))
        type(self).answer(self, len(self.ranges))

    do_POST = do_GET

    def log_message(self, *_: object) -> None:
        pass

    def start(self) -> int:
        requested = self.headers.get("Range") or "bytes=0-"
        return int(requested.removeprefix("bytes=").rstrip("-"))

    def partial(self, data: bytes = DATA, stop: int | None = None) -> None:
        """Answer a range request correctly, but only send the data up to ``stop``."""
        start = self.start()
        self.send_response(206 if start else 200)
        if start:
            self.send_header("Content-Range", f"bytes {start}-{len(data) - 1}/{len(data)}")
        self.send_header("Content-Length", str(len(data) - start))
        self.end_headers()
        self.wfile.write(data[start:stop])


@pytest.fixture
def serve() -> Iterator[Callable[[Answer], tuple[str, list[str | None]]]]:
    servers: list[ThreadingHTTPServer] = []

    def start(answer: Answer) -> tuple[str, list[str | None]]:
        ranges: list[str | None] = []
        handler = type("Bound", (Handler,), {"answer": staticmethod(answer), "ranges": ranges})
        server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        servers.append(server)
        return f"http://127.0.0.1:{server.server_address[1]}/file", ranges

    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


Serve = Callable[[Answer], tuple[str, list[str | None]]]


def fetched(url: str, start: int = 0, size: int = len(DATA)) -> bytes:
    return b"".join(download(url, start, size, SHORT_TIMEOUTS, lambda seconds: None))


def test_a_file_is_downloaded_in_one_request(serve: Serve) -> None:
    url, ranges = serve(lambda handler, _: handler.partial())
    assert fetched(url) == DATA
    assert ranges == [None]


def test_an_interrupted_download_resumes_with_a_range(serve: Serve) -> None:
    url, ranges = serve(lambda h, number: h.partial(stop=h.start() + 100_000))
    assert fetched(url) == DATA
    assert ranges == [None, "bytes=100000-", "bytes=200000-"]


def test_a_download_that_starts_later_requests_only_the_rest(serve: Serve) -> None:
    url, ranges = serve(lambda handler, _: handler.partial())
    assert fetched(url, start=255_000) == DATA[255_000:]
    assert ranges == ["bytes=255000-"]


def test_the_known_part_is_skipped_if_the_server_ignores_ranges(
    serve: Serve,
) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.send_header("Content-Length", str(len(DATA)))
        handler.end_headers()
        handler.wfile.write(DATA)

    url, _ = serve(answer)
    assert fetched(url, start=123_456) == DATA[123_456:]


def test_interim_answers_are_skipped(serve: Serve) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.wfile.write(b"HTTP/1.1 103 Early Hints\r\nLink: </a>; rel=preload\r\n\r\n" * 2)
        handler.partial()

    url, _ = serve(answer)
    assert fetched(url) == DATA


def test_a_file_without_content_length_is_downloaded(serve: Serve) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.end_headers()
        handler.wfile.write(DATA)

    assert fetched(serve(answer)[0]) == DATA


@pytest.mark.parametrize("served", [DATA + b"more", DATA[:-1]])
@pytest.mark.parametrize("start", [0, 1000])
def test_a_file_of_the_wrong_size_is_rejected_without_retries(
    serve: Serve, served: bytes, start: int
) -> None:
    url, ranges = serve(lambda handler, _: handler.partial(served))
    with pytest.raises(WrongSize):
        fetched(url, start)
    assert len(ranges) == 1


def test_a_file_without_content_length_that_is_too_long_is_rejected(serve: Serve) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.end_headers()
        handler.wfile.write(DATA + b"more")

    with pytest.raises(WrongSize):
        fetched(serve(answer)[0])


def test_the_wrong_range_is_rejected(serve: Serve) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(206)
        handler.send_header("Content-Range", f"bytes 7-{len(DATA) - 1}/{len(DATA)}")
        handler.end_headers()
        handler.wfile.write(DATA[7:])

    with pytest.raises(FetchError, match="wrong range"):
        fetched(serve(answer)[0], start=1000)


def test_temporary_failures_are_retried(serve: Serve) -> None:
    def answer(handler: Handler, number: int) -> None:
        if number < 3:
            handler.send_error(503)
        else:
            handler.partial()

    url, ranges = serve(answer)
    assert fetched(url) == DATA
    assert len(ranges) == 3


@pytest.mark.parametrize(("status", "requests"), [(404, 1), (403, 1), (503, 3)])
def test_permanent_failures_are_not_retried_and_retries_end(
    serve: Serve, status: int, requests: int
) -> None:
    url, ranges = serve(lambda handler, _: handler.send_error(status))
    with pytest.raises(FetchError) as failure:
        fetched(url)
    assert failure.value.status == status
    assert len(ranges) == requests


def test_a_silent_server_times_out(serve: Serve) -> None:
    release = threading.Event()

    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.send_header("Content-Length", str(len(DATA)))
        handler.end_headers()
        release.wait(60)

    url, _ = serve(answer)
    try:
        with pytest.raises(FetchError, match="timed out"):
            b"".join(download(url, 0, len(DATA), Timeouts(connect=0.2, retries=0)))
    finally:
        release.set()


def test_a_download_that_is_too_slow_fails(serve: Serve) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.send_header("Content-Length", str(len(DATA)))
        handler.end_headers()
        handler.wfile.write(DATA)

    url, _ = serve(answer)
    demanding = Timeouts(slow_bytes=1 << 50, slow_for=0, retries=0)
    with pytest.raises(FetchError, match="stalled"):
        b"".join(download(url, 0, len(DATA), demanding))


def test_a_refused_connection_is_reported() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}/"
    with pytest.raises(FetchError, match="Connection refused"):
        post(url, b"", {}, 1000, SHORT_TIMEOUTS)


def test_small_answers_are_limited_in_size(serve: Serve) -> None:
    url, _ = serve(lambda handler, _: handler.partial())
    with pytest.raises(FetchError, match="larger than 1000 bytes"):
        b"".join(get(url, 1000, SHORT_TIMEOUTS))


@pytest.mark.parametrize("url", ["file:///etc/passwd", "ftp://host/file", "data:,x"])
def test_other_url_schemes_are_rejected(url: str) -> None:
    with pytest.raises(FetchError, match="not an http or https URL"), request("GET", url):
        pass


def test_a_redirect_to_another_protocol_is_rejected(serve: Serve) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        place = f"ftp://127.0.0.1:{listener.getsockname()[1]}/file"

        def answer(handler: Handler, _: int) -> None:
            handler.send_response(302)
            handler.send_header("Location", place)
            handler.send_header("Content-Length", "0")
            handler.end_headers()

        url, _ = serve(answer)
        with pytest.raises(FetchError, match="redirect to something else"):
            fetched(url)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_memory_use_does_not_depend_on_the_size_of_the_file(serve: Serve) -> None:
    size, block = 64 << 20, bytes(1 << 20)

    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.send_header("Content-Length", str(size))
        handler.end_headers()
        for _ in range(size >> 20):
            handler.wfile.write(block)

    url, _ = serve(answer)
    tracemalloc.start()
    try:
        total = sum(len(chunk) for chunk in download(url, 0, size, SHORT_TIMEOUTS))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert total == size
    assert peak < 8 << 20


# Redirects.


def redirect(handler: Handler, location: str, status: int = 302) -> None:
    handler.send_response(status)
    handler.send_header("Location", location)
    handler.send_header("Content-Length", "0")
    handler.end_headers()


def test_redirects_end(serve: Serve) -> None:
    url, requests = serve(lambda handler, _: redirect(handler, "/again"))
    with pytest.raises(FetchError, match="too many redirects"):
        request("GET", url)
    assert len(requests) == 6


def test_a_post_follows_no_redirect_that_would_make_it_a_get(serve: Serve) -> None:
    url, requests = serve(lambda handler, _: redirect(handler, "/again"))
    with pytest.raises(FetchError, match="the server answered 302") as failed:
        post(url, b"", {}, 1000, SHORT_TIMEOUTS)
    assert failed.value.status == 302
    assert len(requests) == 1


@pytest.mark.parametrize("status", [307, 308])
@pytest.mark.parametrize("any_status", [False, True])
def test_a_post_follows_307_and_308_without_its_login(serve: Serve, status, any_status) -> None:
    def answer(handler: Handler, number: int) -> None:
        body, headers = handler.rfile.read(4), handler.headers
        if handler.path == "/file":
            return redirect(handler, f"{target}-moved", status)
        sent = handler.command, body, headers["fleet-lock-protocol"], headers["authorization"]
        return handler.partial(repr(sent).encode())

    target, origin = serve(answer)[0], serve(answer)[0].replace("//", "//me:secret@")
    headers = {"fleet-lock-protocol": "true"}
    with request("POST", origin, headers, b"body", any_status=any_status) as response:
        assert response.read(100) == b"('POST', b'body', 'true', None)"


def test_another_server_gets_the_range_and_no_other_header(serve: Serve) -> None:
    headers: list[dict[str, str]] = []

    def answer(handler: Handler, _: int) -> None:
        headers.append({name.lower(): value for name, value in handler.headers.items()})
        handler.partial()

    target, _ = serve(answer)
    origin, _ = serve(lambda handler, _: redirect(handler, target))
    url = origin.replace("//", "//me:secret@")
    request("GET", url, {"x-key": "secret", "range": "bytes=7-"}).close()
    assert headers[0]["range"] == "bytes=7-"
    assert "secret" not in str(headers)
    assert "authorization" not in headers[0]


@pytest.mark.parametrize(
    ("redirects", "error"), [("same server", "another server"), ("anywhere", "")]
)
def test_redirects_can_be_limited_to_the_same_server(
    serve: Serve, redirects: Redirects, error: str
) -> None:
    target, requests = serve(lambda handler, _: handler.partial())
    origin, _ = serve(lambda handler, _: redirect(handler, target))
    if not error:
        request("GET", origin, redirects=redirects).close()
        assert requests
        return
    with pytest.raises(FetchError, match=error):
        request("GET", origin, redirects=redirects)
    assert not requests


def test_a_redirect_may_contain_spaces(serve: Serve) -> None:
    paths: list[str] = []

    def answer(handler: Handler, number: int) -> None:
        paths.append(handler.path)
        redirect(handler, "/a b") if number == 1 else handler.partial()

    request("GET", serve(answer)[0]).close()
    assert paths == ["/file", "/a%20b"]


# Proxies.


@pytest.fixture
def proxy(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> tuple[str, list[tuple[str, str]]]:
    """Start a proxy that answers all requests. Return its URL and the requests."""
    requests: list[tuple[str, str]] = []

    def answer(handler: Handler, _: int) -> None:
        requests.append((handler.path, handler.headers.get("Proxy-Authorization", "")))
        handler.partial(b"from the proxy")

    url, _ = serve(answer)
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    resolve = socket.getaddrinfo

    def only_addresses(host, port, *arguments):
        return resolve(host, port, *arguments, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", only_addresses)
    monkeypatch.setenv("http_proxy", url.replace("//", "//me:pass@"))
    return url, requests


def test_the_proxy_of_the_environment_is_used(
    proxy: tuple[str, list[tuple[str, str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, requests = proxy
    url = "http://updates.example:81/a?b"
    assert request("GET", url).read(100) == b"from the proxy"
    assert requests == [(url, "Basic bWU6cGFzcw==")]
    monkeypatch.setenv("no_proxy", "updates.example")
    with pytest.raises(FetchError, match="cannot resolve the host name"):
        request("GET", "http://updates.example/")
    with pytest.raises(FetchError, match="cannot resolve the host name"):
        request("GET", "http://other.example/", proxy=False)


def test_https_goes_through_a_tunnel(
    proxy: tuple[str, list[tuple[str, str]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as server:

        def refuse() -> None:
            connection, _ = server.accept()
            with connection:
                lines.append(connection.recv(4096).split(b"\r\n")[0])
                connection.sendall(b"HTTP/1.0 403 secret\r\n\r\n")

        thread = threading.Thread(target=refuse)
        thread.start()
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{server.getsockname()[1]}")
        with pytest.raises(FetchError) as failed:
            request("GET", "https://updates.example/a")
        thread.join()
    assert lines[0].startswith(b"CONNECT updates.example:443 ")
    assert "secret" not in str(failed.value)


# Limits and messages.


def test_the_whole_request_is_limited_in_time_however_slowly_bytes_arrive(serve: Serve) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(200)
        handler.end_headers()
        with contextlib.suppress(OSError):  # the client gives up
            for _ in range(100):
                handler.wfile.write(b"x")
                time.sleep(0.05)

    url, _ = serve(answer)
    started = time.monotonic()
    with pytest.raises(FetchError, match="timed out"):
        request("GET", url, seconds=0.3).read(1000)
    assert time.monotonic() - started < 3


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://me:swordfish@a/b?swordfish#swordfish", "http://a/b"),
        ("https://me@a:8443/", "https://a:8443/"),
        ("http://[fd00:ec2::254]/latest", "http://[fd00:ec2::254]/latest"),
        ("http://[swordfish", "invalid URL"),
        ("http://a:swordfish/", "invalid URL"),
    ],
)
def test_a_url_is_shown_without_its_secrets(url: str, expected: str) -> None:
    assert shown(url) == expected


@pytest.mark.parametrize(
    "url",
    [
        *("", "a", "ftp://a/b", "file:///etc/shadow", "http://", "http://a:99999999/", "http://[a"),
        *(
            "http://a/\nHost: b",
            "http://a/ b",
            "http://a b/",
            "http://\u00e4/",
            "http://a\0b/",
            "http://a..b/",
        ),
    ],
)
def test_an_invalid_url_is_a_permanent_failure(url: str) -> None:
    with pytest.raises(FetchError) as failed:
        request("GET", url)
    assert not failed.value.temporary


@pytest.mark.parametrize(
    ("header", "pause"), [("7", 7.0), ("x", 0.0), ("-1", 0.0), ("9" * 20, 0.0)]
)
def test_a_busy_server_can_ask_for_a_pause(serve: Serve, header: str, pause: float) -> None:
    def answer(handler: Handler, _: int) -> None:
        handler.send_response(503)
        handler.send_header("Retry-After", header)
        handler.end_headers()

    with pytest.raises(FetchError, match="the server answered 503") as failed:
        request("GET", serve(answer)[0])
    assert failed.value.retry_after == pause
    assert failed.value.temporary


def test_a_missing_network_differs_from_an_unreachable_server() -> None:
    def offline(error: OSError) -> bool:
        return described(error, "").offline

    assert offline(OSError(errno.ENETUNREACH, "x"))
    assert offline(socket.gaierror(socket.EAI_AGAIN, "x"))
    assert not offline(ConnectionRefusedError(errno.ECONNREFUSED, "x"))
    assert not offline(socket.gaierror(socket.EAI_NONAME, "x"))
