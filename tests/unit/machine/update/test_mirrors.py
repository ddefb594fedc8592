"""Mirrors that stall, send wrong data or close the connection, over real HTTP.

If the first mirror misbehaves and the second one works, the update still uses the delta and
downloads no correct bytes twice. Without a second mirror, it fails with a reason or uses another
payload.
"""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from proa.machine.system import downloads
from proa.machine.system.downloads import Timeouts
from proa.machine.system.errors import Code, MachineError
from support import payload_machine
from support.machine import Machine
from support.payload_machine import Network, Pair, also_at, only, serve, stage_release

PORTAL = b"<html><body>Welcome to our hotel! Please log in.</body></html>" * 40
# A transfer must receive 5 bytes in 50 ms. Slow mirrors send 2.
SHORT_TIMEOUTS = Timeouts(
    connect=5, slow_bytes=100, slow_for=0.05, retries=2, pause=0.001, longest_pause=0.001
)


class Mirror(BaseHTTPRequestHandler):
    """Serves one file at any path. ``behave`` responds to requests."""

    data: bytes
    behave: Callable[[Mirror], None]
    sent: list[int]
    closing: threading.Event

    def do_GET(self) -> None:
        # The client may close the connection.
        with contextlib.suppress(ConnectionError):
            type(self).behave(self)

    def log_message(self, *_: object) -> None:
        pass

    @property
    def range(self) -> tuple[int, int]:
        start, _, end = (self.headers["Range"] or "bytes=0-").removeprefix("bytes=").partition("-")
        return int(start), int(end) + 1 if end else len(self.data)

    def start(self, status: int, length: int | None, content_range: str = "") -> None:
        self.send_response(status)
        if length is not None:
            self.send_header("Content-Length", str(length))
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()

    def send_range(self, data: bytes | None = None, most: int | None = None) -> None:
        """Answer a range request correctly, with at most ``most`` bytes."""
        data = self.data if data is None else data
        start, end = self.range
        self.start(206, end - start, f"bytes {start}-{end - 1}/{len(data)}")
        self.send(data[start:end][:most])

    def send(self, data: bytes) -> None:
        self.sent[0] += len(data)
        self.wfile.write(data)


def stalls(mirror: Mirror) -> None:
    mirror.send_range(most=1)
    mirror.closing.wait(60)


def trickles(mirror: Mirror) -> None:
    start, end = mirror.range
    mirror.start(206, end - start, f"bytes {start}-{end - 1}/{len(mirror.data)}")
    for offset in range(start, end):
        mirror.send(mirror.data[offset : offset + 1])
        if mirror.closing.wait(0.03):
            return


def sends_another_range(mirror: Mirror) -> None:
    start, end = mirror.range
    mirror.start(206, end - start, f"bytes {start + 1}-{end}/{len(mirror.data)}")
    mirror.send(mirror.data[start + 1 : end + 1])


def sends_other_bytes(mirror: Mirror) -> None:
    mirror.send_range(bytes(byte ^ 0x55 for byte in mirror.data))


def sends_more_than_requested(mirror: Mirror) -> None:
    start, end = mirror.range
    mirror.start(206, None, f"bytes {start}-{end - 1}/{len(mirror.data)}")
    mirror.send(bytes(byte ^ 0x55 for byte in mirror.data[start:end]) + PORTAL)


def sends_a_wrong_length(mirror: Mirror) -> None:
    start, end = mirror.range
    mirror.start(206, end - start, f"bytes {start}-{end - 1}/{len(mirror.data) + 1}")
    mirror.send(mirror.data[start:end])


def sends_an_invalid_header(mirror: Mirror) -> None:
    start, end = mirror.range
    mirror.start(206, end - start, f"bytes {start}-\xb2/*")
    mirror.send(mirror.data[start:end])


def is_a_captive_portal(mirror: Mirror) -> None:
    mirror.start(200, len(PORTAL))
    mirror.send(PORTAL)


def is_a_captive_portal_without_a_length(mirror: Mirror) -> None:
    mirror.start(200, None)
    mirror.send(PORTAL)


def redirects_to_a_captive_portal(mirror: Mirror) -> None:
    if mirror.path == "/login":
        is_a_captive_portal(mirror)
        return
    mirror.send_response(302)
    mirror.send_header("Location", "/login")
    mirror.send_header("Content-Length", "0")
    mirror.end_headers()


def redirects_to_itself(mirror: Mirror) -> None:
    mirror.send_response(302)
    mirror.send_header("Location", mirror.path)
    mirror.send_header("Content-Length", "0")
    mirror.end_headers()


def redirects_to_another_protocol(mirror: Mirror) -> None:
    mirror.send_response(302)
    mirror.send_header("Location", "ftp://127.0.0.1:1/file")
    mirror.send_header("Content-Length", "0")
    mirror.end_headers()


def has_a_truncated_file(mirror: Mirror) -> None:
    start, end = mirror.range
    data = mirror.data[: len(mirror.data) // 3]
    if start >= len(data):
        mirror.start(416, 0, f"bytes */{len(data)}")
        return
    mirror.start(206, None, f"bytes {start}-{end - 1}/{len(mirror.data)}")
    mirror.send(data[start:end])


def resets(mirror: Mirror) -> None:
    """Reset the first connection after some bytes of a blob, and later ones immediately."""
    if mirror.sent[0] > 2000:
        mirror.sent[0] += 0
    else:
        mirror.send_range(most=3000)
        mirror.wfile.flush()
        time.sleep(0.05)  # wait until they are sent
    linger = struct.pack("ii", 1, 0)
    mirror.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    mirror.connection.close()


def fails(mirror: Mirror) -> None:
    mirror.send_error(500)


BEHAVIOURS = (
    stalls,
    trickles,
    sends_another_range,
    sends_other_bytes,
    sends_more_than_requested,
    sends_a_wrong_length,
    sends_an_invalid_header,
    is_a_captive_portal,
    is_a_captive_portal_without_a_length,
    redirects_to_a_captive_portal,
    redirects_to_itself,
    redirects_to_another_protocol,
    has_a_truncated_file,
    resets,
    fails,
)


@dataclass
class Net:
    """The mirrors of a test."""

    servers: list[ThreadingHTTPServer] = field(default_factory=list)
    closing: threading.Event = field(default_factory=threading.Event)

    def mirror(self, data: bytes, behave: Callable[[Mirror], None]) -> tuple[str, list[int]]:
        """Start a mirror; return the URL of its file and a list with the number of bytes sent."""
        sent = [0]
        members = {"data": data, "behave": staticmethod(behave), "sent": sent}
        handler = type("Bound", (Mirror,), {**members, "closing": self.closing})
        server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self.servers.append(server)
        return f"http://127.0.0.1:{server.server_address[1]}/file", sent

    def close(self) -> None:
        self.closing.set()
        for server in self.servers:
            server.shutdown()
            server.server_close()


@pytest.fixture
def net(monkeypatch: pytest.MonkeyPatch) -> Iterator[Net]:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    net = Net()
    yield net
    net.close()


@pytest.fixture
def machine(tmp_path: Path, pair: Pair) -> Machine:
    return payload_machine.make_machine(tmp_path / "machine", pair)


def short_timeouts(behave: Callable[[Mirror], None]) -> Timeouts:
    return dataclasses.replace(SHORT_TIMEOUTS, connect=1) if behave is stalls else SHORT_TIMEOUTS


@pytest.mark.parametrize("behave", BEHAVIOURS)
def test_the_next_mirror_is_used_if_the_first_misbehaves(
    machine: Machine, net: Net, pair: Pair, behave: Callable[[Mirror], None]
) -> None:
    release = only(serve(Network(), pair), 0)
    faulty, _ = net.mirror(pair.delta.data, behave)
    working, sent = net.mirror(pair.delta.data, Mirror.send_range)
    release = replace(release, payloads=[replace(release.payloads[0], urls=(faulty, working))])
    assert (
        stage_release(machine, release, timeouts=short_timeouts(behave)).way == "delta from 1.0.0"
    )
    # The first bytes from a captive portal may have been kept as the beginning of the head.
    assert sent[0] <= len(pair.delta.data) + pair.delta.head_length
    assert machine.boot().version == pair.new.version


def test_nothing_is_downloaded_twice_after_a_connection_reset(
    machine: Machine, net: Net, pair: Pair
) -> None:
    release = only(serve(Network(), pair), 0)
    faulty, sent_before = net.mirror(pair.delta.data, resets)
    working, sent = net.mirror(pair.delta.data, Mirror.send_range)
    release = replace(release, payloads=[replace(release.payloads[0], urls=(faulty, working))])
    stage_release(machine, release, timeouts=SHORT_TIMEOUTS)
    assert sent_before[0] > 2000
    assert sent_before[0] + sent[0] == len(pair.delta.data)


# These mirrors have a wrong file, so another payload is tried.
WRONG = (
    sends_other_bytes,
    sends_more_than_requested,
    sends_a_wrong_length,
    is_a_captive_portal,
    is_a_captive_portal_without_a_length,
    redirects_to_a_captive_portal,
    has_a_truncated_file,
)


@pytest.mark.parametrize("behave", BEHAVIOURS)
def test_a_misbehaving_mirror_without_an_alternative(
    machine: Machine,
    net: Net,
    pair: Pair,
    behave: Callable[[Mirror], None],
) -> None:
    """A wrong delta is replaced by the full image; an unreachable one is tried again later."""
    faulty, _ = net.mirror(pair.delta.data, behave)
    working, sent = net.mirror(pair.full.data, Mirror.send_range)
    release = serve(Network(), pair)
    payloads = [
        replace(release.payloads[0], urls=(faulty,)),
        replace(release.payloads[1], urls=(working,)),
    ]
    release = replace(release, payloads=payloads)
    if behave in WRONG:
        messages: list[str] = []
        assert (
            stage_release(machine, release, messages, timeouts=SHORT_TIMEOUTS).way == "full image"
        )
        assert any("cannot be used: http://127.0.0.1" in line for line in messages)
        assert machine.boot().version == pair.new.version
        return
    with pytest.raises(MachineError) as failure:
        stage_release(machine, release, timeouts=short_timeouts(behave))
    assert failure.value.code == Code.DOWNLOAD_FAILED
    assert sent[0] == 0
    assert machine.boot().version == pair.old.version
    # When the mirror works again, the next run continues.
    repaired, _ = net.mirror(pair.delta.data, Mirror.send_range)
    release = replace(release, payloads=[replace(payloads[0], urls=(repaired,))])
    assert stage_release(machine, release).way == "delta from 1.0.0"


def test_a_file_that_changes_during_the_download(machine: Machine, net: Net, pair: Pair) -> None:
    """After half of the download, the mirror has another file under the same name."""
    count = 0

    def changes(mirror: Mirror) -> None:
        nonlocal count
        count += 1
        if count < 4:
            mirror.send_range()
        else:
            mirror.send_range(mirror.data[::-1])

    faulty, _ = net.mirror(pair.delta.data, changes)
    release = serve(Network(), pair)
    full, _ = net.mirror(pair.full.data, Mirror.send_range)
    payloads = [
        replace(release.payloads[0], urls=(faulty,)),
        replace(release.payloads[1], urls=(full,)),
    ]
    assert stage_release(machine, replace(release, payloads=payloads)).way == "full image"
    assert machine.boot().version == pair.new.version


def test_a_dead_mirror_is_only_tried_once(machine: Machine, net: Net, pair: Pair) -> None:
    """Otherwise each blob would take half a minute longer."""
    requests = 0

    def dead(mirror: Mirror) -> None:
        nonlocal requests
        requests += 1
        mirror.send_error(503)

    faulty, _ = net.mirror(pair.delta.data, dead)
    working, _ = net.mirror(pair.delta.data, Mirror.send_range)
    release = serve(Network(), pair)
    release = replace(release, payloads=[replace(release.payloads[0], urls=(faulty, working))])
    stage_release(machine, release, timeouts=SHORT_TIMEOUTS)
    assert requests == SHORT_TIMEOUTS.retries + 1


def test_a_captive_portal_does_not_rule_out_the_delta(
    machine: Machine, net: Net, pair: Pair
) -> None:
    """Every download is wrong for a while. Afterwards, the delta is used."""
    logged_in = False

    def portal(mirror: Mirror) -> None:
        mirror.send_range() if logged_in else is_a_captive_portal_without_a_length(mirror)

    urls = {name: [net.mirror(data, portal)[0]] for name, data in pair.new.content.items()}
    release = serve(Network(), pair)
    payloads = [
        replace(signed, urls=(net.mirror(payload.data, portal)[0],))
        for signed, payload in zip(release.payloads, (pair.delta, pair.full), strict=True)
    ]
    release = replace(release, urls=urls, payloads=payloads)
    with pytest.raises(MachineError):
        stage_release(machine, release, timeouts=SHORT_TIMEOUTS)
    logged_in = True
    assert stage_release(machine, release, timeouts=SHORT_TIMEOUTS).way == "delta from 1.0.0"


def test_a_mirror_without_range_requests(machine: Machine, net: Net, pair: Pair) -> None:
    def send_all(mirror: Mirror) -> None:
        mirror.start(200, len(mirror.data))
        mirror.send(mirror.data)

    url, _ = net.mirror(pair.delta.data, send_all)
    release = serve(Network(), pair)
    release = replace(release, payloads=[replace(release.payloads[0], urls=(url,))])
    transfer = stage_release(machine, release)
    assert (transfer.way, transfer.fetched) == ("delta from 1.0.0", len(pair.delta.data))


def test_the_raw_image_comes_from_the_second_mirror_if_the_first_is_slow(
    machine: Machine, net: Net, pair: Pair
) -> None:
    release = also_at(only(serve(Network(), pair)), Network(files=_images(pair)), "http://two/")
    urls = {}
    for name, data in pair.new.content.items():
        urls[name] = [net.mirror(data, trickles)[0], net.mirror(data, Mirror.send_range)[0]]
    transfer = stage_release(machine, replace(release, urls=urls), timeouts=SHORT_TIMEOUTS)
    assert transfer.way == "raw image"
    assert machine.boot().version == pair.new.version


def _images(pair: Pair) -> dict[str, bytes]:
    return {f"http://one/{name}": data for name, data in pair.new.content.items()}


def test_the_download_rate_is_limited(
    machine: Machine, net: Net, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock advances only while the updater sleeps."""
    now, rate = 0.0, 4000

    class Clock:
        @staticmethod
        def monotonic() -> float:
            return now

        @staticmethod
        def sleep(seconds: float) -> None:
            nonlocal now
            now += seconds

    monkeypatch.setattr(downloads, "time", Clock)
    url, _ = net.mirror(pair.delta.data, Mirror.send_range)
    release = serve(Network(), pair)
    release = replace(release, payloads=[replace(release.payloads[0], urls=(url,))])
    monkeypatch.setattr(downloads, "CHUNK", 256)  # the delta's ranges are small
    stage_release(machine, release, timeouts=Timeouts(rate=rate))
    # There is no pause after the last chunk of a range.
    assert now == pytest.approx(len(pair.delta.data) / rate, rel=0.04)
