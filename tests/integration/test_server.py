"""Test the update server over HTTP."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import http.client
import resource
import shutil
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest
from tuf.ngclient import Updater

from proa.factory.signing import keys, repository
from proa.factory.signing.renewal import refresher
from proa.machine.reboot.gates import Reboot
from proa.machine.reboot.lock import FleetLock
from proa.server import context, run
from proa.server.updates import channels, inventory
from proa.server.web import connection
from proa.wire import manifest, omaha
from proa.wire.errors import UserError
from proa.wire.omaha import AppRequest, Event, Request
from support.nodes import new_database
from support.releases import make_release
from support.server import running

# Each request gets a new connection. A new client would also load all certificates.
CLIENT = httpx.Client(limits=httpx.Limits(max_keepalive_connections=0))
NOW = datetime.now(UTC)
APP = AppRequest(
    omaha.DEFAULT_APP_ID, "1.0.0", "alpha", "{b}", "m1", "web-1", ping=True, update_check=True
)


@dataclass
class Site:
    """Keys, a repository with 1.0.0 and 1.1.0, and the server's database."""

    path: Path
    database: Path | str

    @property
    def settings(self) -> run.ServerSettings:
        return run.ServerSettings(self.path / "repository", self.database, port=0)

    def publish(self, name: str, content: bytes = b"") -> Path:
        release = make_release(self.path / name, name, content=content)
        repository.publish(release, self.settings.repository, self.path / "keys", NOW)
        return release

    def call(self, operation, *arguments):
        with context.opened(self.settings.database, self.settings.repository) as fleet:
            return operation(fleet, *arguments)

    def point_alpha_to(self, version: str) -> None:
        self.call(channels.set_channel, "alpha", version)

    def listed(self) -> list[inventory.ListedMachine]:
        return self.call(inventory.list_machines).machines


@pytest.fixture
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    keys.init(tmp_path / "keys", NOW)
    with new_database(request, getattr(request, "param", "sqlite")) as database:
        new_site = Site(tmp_path, database)
        for name in ("1.0.0", "1.1.0"):
            new_site.publish(name)
        new_site.point_alpha_to("1.1.0")
        yield new_site


both_databases = pytest.mark.parametrize("site", ["sqlite", "postgresql"], indirect=True)


@pytest.fixture
def url(site: Site) -> Iterator[str]:
    with running(site.settings) as server_url:
        yield server_url


def ask(url: str, app: AppRequest, path: str = "/v1/update/") -> omaha.AppResponse:
    answer = CLIENT.post(url + path, content=omaha.dump_request(Request((app,))))
    assert answer.status_code == 200
    assert answer.headers["content-type"] == "text/xml; charset=utf-8"
    return omaha.load_response(answer.content).apps[0]


def connect(url: str) -> socket.socket:
    address = urlsplit(url)
    return socket.create_connection((address.hostname, address.port), timeout=10)


@pytest.mark.parametrize("path", ["/v1/update/", "/v1/update"])
def test_an_offered_release_can_be_downloaded_and_verified(
    url: str, site: Site, tmp_path: Path, path: str
) -> None:
    check = ask(url, APP, path).update_check
    assert check is not None and check.version == "1.1.0"
    for package in check.packages:
        data = CLIENT.get(check.codebases[0] + package.name).content
        assert len(data) == package.size
        assert package.name.startswith(hashlib.sha256(data).hexdigest())
    # The repository's URL is everything before "targets/".
    base = check.codebases[0].partition("targets/")[0]
    client = tmp_path / "client"
    client.mkdir()
    shutil.copy(site.path / "keys" / "root.json", client)
    updater = Updater(str(client), base + "metadata/", str(client), base + "targets/")
    info = updater.get_targetinfo("1.1.0/usr.erofs")
    assert info is not None
    assert (
        Path(updater.download_target(info)).read_bytes()
        == (site.path / "1.1.0" / manifest.USR).read_bytes()
    )


@both_databases
def test_a_channel_can_change_while_the_server_runs(url: str, site: Site) -> None:
    site.publish("1.2.0")
    site.point_alpha_to("1.2.0")
    check = ask(url, APP).update_check
    assert check is not None and check.version == "1.2.0"
    repository.resign(site.settings.repository, site.path / "keys", NOW, withdraw="1.2.0")
    check = ask(url, APP).update_check
    assert check is not None and check.status == "noupdate"


@both_databases
def test_a_failed_update_is_listed_with_its_reason(url: str, site: Site) -> None:
    failure = Event(3, 0, 0x1000002C, error_version="1.1.0", reason="etcd did not answer")
    ask(url, replace(APP, update_check=False, events=(failure,)))
    (report,) = site.listed()
    assert report.alias == "web-1"
    assert report.status_text == "rolled back from 1.1.0"
    assert report.last_failure is not None and report.last_failure.version == "1.1.0"
    assert report.last_failure.reason == "etcd did not answer"
    ask(url, replace(APP, update_check=False, events=(replace(failure, reason=None),)))
    (report,) = site.listed()
    assert report.last_failure is not None
    assert "rolled back" in report.last_failure.reason, (
        "without a reason, the error code is described"
    )


@pytest.mark.parametrize(
    ("body", "status", "reason"),
    [
        (b"", 400, "empty"),
        (b"<request", 400, "not well-formed"),
        (b"<!DOCTYPE r><request/>", 400, "document type"),
        (b"<request/>", 400, "no <app>"),
        (b"x" * (omaha.MAX_BYTES + 1), 413, "exceeds"),
    ],
)
def test_an_invalid_request_is_rejected_with_a_reason(
    url: str, body: bytes, status: int, reason: str
) -> None:
    answer = CLIENT.post(url + "/v1/update/", content=body)
    assert answer.status_code == status
    assert reason in answer.text


def test_an_endless_body_is_rejected(url: str) -> None:
    def endless() -> Iterator[bytes]:
        for _ in range(4096):
            yield b"x" * 4096

    try:
        status = CLIENT.post(url + "/v1/update/", content=endless()).status_code
    except httpx.WriteError:
        return  # The server closed the connection before everything was sent.
    assert status == 413


def test_the_wrong_method_is_rejected(url: str) -> None:
    assert CLIENT.get(url + "/v1/update/").status_code == 405


def test_a_download_can_be_resumed(url: str, site: Site) -> None:
    check = ask(url, APP).update_check
    assert check is not None
    file = check.codebases[0] + check.packages[0].name
    data = (site.path / "1.1.0" / manifest.USR).read_bytes()
    first = CLIENT.get(file, headers={"Range": "bytes=0-99"})
    assert (first.status_code, first.content) == (206, data[:100])
    assert first.headers["content-range"] == f"bytes 0-99/{len(data)}"
    resume = {"Range": "bytes=100-", "If-Range": first.headers["etag"]}
    rest = CLIENT.get(file, headers=resume)
    assert (rest.status_code, rest.content) == (206, data[100:])
    changed = CLIENT.get(file, headers={**resume, "If-Range": '"another"'})
    assert (changed.status_code, changed.content) == (200, data)
    beyond = CLIENT.get(file, headers={"Range": f"bytes={len(data)}-"})
    assert beyond.status_code == 416


def test_only_files_of_the_repository_are_served(url: str, site: Site) -> None:
    (site.settings.repository / "metadata" / ".new-half").write_text("x")
    (site.settings.repository / "targets" / "1.0.0" / ".new-half").write_text("x")
    (site.settings.repository / "secret.json").write_text("x")
    for path in (
        "metadata/.new-half",
        "metadata/..%2Fsecret.json",
        "metadata/9.root.json",
        "targets/1.0.0/.new-half",
        "targets/1.0.0/",
        "targets/1.0.0",
        "targets/..%2Fsecret.json",
        "targets/1.0.0/%2e%2e/%2e%2e/secret.json",
        ".lock",
        "",
    ):
        assert CLIENT.get(f"{url}/repository/{path}").status_code == 404, path


def test_only_release_files_are_cached(url: str) -> None:
    timestamp = CLIENT.get(url + "/repository/metadata/timestamp.json")
    assert timestamp.headers["cache-control"] == "no-cache"
    again = CLIENT.get(
        url + "/repository/metadata/timestamp.json",
        headers={"If-None-Match": timestamp.headers["etag"]},
    )
    assert (again.status_code, again.content) == (304, b"")
    check = ask(url, APP).update_check
    assert check is not None
    file = CLIENT.head(check.codebases[0] + check.packages[0].name)
    assert "immutable" in file.headers["cache-control"]
    assert file.headers["etag"] == f'"{check.packages[0].name.partition(".")[0]}"'
    kept = {"If-None-Match": file.headers["etag"]}
    again = CLIENT.get(check.codebases[0] + check.packages[0].name, headers=kept)
    assert (again.status_code, again.content) == (304, b"")


def test_the_codebase_is_the_requested_host_or_the_public_url(url: str, site: Site) -> None:
    data = omaha.dump_request(Request((APP,)))
    answer = CLIENT.post(url + "/v1/update/", content=data, headers={"Host": "10.0.2.2:99"})
    check = omaha.load_response(answer.content).apps[0].update_check
    assert check is not None
    assert check.codebases == ("http://10.0.2.2:99/repository/targets/1.1.0/",)
    settings = replace(site.settings, public_url="https://updates.example.org/")
    with running(settings) as other:
        check = ask(other, APP).update_check
    assert check is not None
    assert check.codebases == ("https://updates.example.org/repository/targets/1.1.0/",)


def test_the_server_starts_before_the_first_release(tmp_path: Path) -> None:
    settings = run.ServerSettings(tmp_path / "repository", tmp_path / "server.db", port=0)
    with running(settings) as url:
        check = ask(url, APP).update_check
        assert check is not None and check.status == "noupdate"
        name = "0" * 64 + ".usr.erofs"
        for path in ("metadata/timestamp.json", f"targets/1.0.0/{name}", "targets/x/y"):
            assert CLIENT.get(f"{url}/repository/{path}").status_code == 404
        assert CLIENT.get(url + "/healthz").json() == {"status": "ok", "versions": 0, "machines": 1}


def test_health_fails_while_the_database_cannot_be_written(url: str) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1, limits[1]))  # As if the disk were full.
    try:
        check = CLIENT.post(url + "/v1/update/", content=omaha.dump_request(Request((APP,))))
        health = CLIENT.get(url + "/healthz")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (check.status_code, health.status_code) == (503, 503)
    assert "cannot write" in health.json()["reason"]
    assert CLIENT.get(url + "/healthz").status_code == 200


def test_signatures_are_renewed_at_half_their_lifetime(site: Site) -> None:
    settings = site.settings
    online = site.path / "online"
    shutil.copytree(site.path / "keys" / "online", online)
    refresh = refresher(settings.repository, online)
    before = repository.signatures(settings.repository)
    assert refresh(NOW) == before.timestamp - timedelta(hours=12)
    assert repository.signatures(settings.repository) == before
    later = NOW + timedelta(hours=13)
    assert refresh(later) > later
    assert repository.signatures(settings.repository).timestamp > before.timestamp


def test_the_server_renews_signatures_when_it_starts(site: Site) -> None:
    settings = site.settings
    signed = threading.Event()

    def refresh(now: datetime) -> datetime:
        repository.refresh(settings.repository, site.path / "keys" / "online", now, force=True)
        signed.set()
        return now + timedelta(hours=12)

    with running(replace(settings, refresh=refresh)):
        assert signed.wait(30)


def test_a_failed_refresh_does_not_stop_the_server(site: Site) -> None:
    tried = threading.Event()

    def refresh(_: datetime) -> datetime:
        tried.set()
        raise keys.KeysError("the key is gone")

    with running(replace(site.settings, refresh=refresh)) as url:
        assert tried.wait(30)
        check = ask(url, APP).update_check
        assert check is not None and check.status == "ok"


def test_responses_on_a_kept_alive_connection_are_not_delayed(url: str) -> None:
    # Without TCP_NODELAY the body waits for the client's delayed acknowledgement: 40 ms or more.
    address = urlsplit(url)
    assert address.hostname
    times = []
    with contextlib.closing(http.client.HTTPConnection(address.hostname, address.port)) as client:
        client.connect()
        for _ in range(10):
            client.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            start = time.perf_counter()
            client.request("GET", "/repository/metadata/timestamp.json")
            assert client.getresponse().read()
            times.append(time.perf_counter() - start)
    assert min(times) < 0.035


@pytest.mark.parametrize(
    "start",
    [
        b"",
        b"POST /v1/update/ HTTP/1.1\r\nHost: x\r\n",
        b"POST /v1/update/ HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n<",
        b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"
        b"POST /v1/update/ HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n<",
    ],
    ids=["nothing", "headers", "body", "second request"],
)
def test_an_incomplete_request_times_out(
    site: Site, monkeypatch: pytest.MonkeyPatch, start: bytes
) -> None:
    monkeypatch.setattr(connection, "REQUEST_SECONDS", 0.5)
    with running(site.settings) as url, connect(url) as client:
        client.sendall(start)
        with contextlib.suppress(ConnectionResetError):
            while client.recv(4096):
                pass


def test_half_open_connections_do_not_block_others(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "MAX_CONNECTIONS", 20)
    with running(site.settings) as url, contextlib.ExitStack() as stack:
        for _ in range(50):
            stack.enter_context(connect(url)).sendall(b"POST /v1/update/ HTTP/1.1\r\n")
        for _ in range(5):
            check = ask(url, APP).update_check
            assert check is not None and check.status == "ok"


def test_the_server_starts_with_a_python_that_was_built_for_an_old_linux(site, monkeypatch):
    option = getattr(socket, "TCP_NOTSENT_LOWAT", 25)  # linux/tcp.h
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    with run.create(site.settings, print) as (_, listener):
        assert listener.getsockopt(socket.IPPROTO_TCP, option) == 64 << 10


def test_two_servers_cannot_listen_on_one_port(site: Site, url: str) -> None:
    port = int(url.rpartition(":")[2])
    other = replace(site.settings, database=site.path / "other.db", port=port)
    with pytest.raises(UserError, match="cannot listen on"), running(other):
        pass


@both_databases
def test_concurrent_machines_are_all_stored(url: str, site: Site) -> None:
    def machine(number: int) -> None:
        for _ in range(5):
            ask(url, replace(APP, machine_id=f"m{number}", events=(Event(13, 1),)))

    threads = [threading.Thread(target=machine, args=(n,)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    reports = site.listed()
    assert [report.id for report in reports] == [f"m{n}" for n in range(8)]


@both_databases
def test_machines_ask_the_server_before_they_reboot(url: str) -> None:
    update = Reboot("1.0.0", "1.1.0", 0)
    machines = [FleetLock(url, "my_web", name) for name in ("a", "b")]

    async def reboot() -> None:
        first, second = machines
        assert await first.take(update, "") is None
        refusal = await second.take(update, "")
        assert refusal is not None
        assert refusal.reason.startswith(f"{url}: a since ")
        await first.release("")
        assert await second.take(update, "") is None

    asyncio.run(reboot())


@both_databases
def test_no_machine_reboots_into_a_version_that_has_failed_on_another_one(url: str) -> None:
    rolled_back = Event(3, 0, 44, reason="port 80 does not answer", error_version="1.1.0")
    ask(url, replace(APP, events=(rolled_back,)))
    ask(url, replace(APP, machine_id="m2", next_version="1.1.0"))
    refusal = asyncio.run(FleetLock(url, "alpha", "m2").take(Reboot("1.0.0", "1.1.0", 0), ""))
    assert refusal is not None
    assert refusal.reason == (
        f"{url}: 1.1.0 has failed on web-1: port 80 does not answer; "
        "to continue anyway, run `proa reboots resume alpha`"
    )


@both_databases
def test_the_operator_sees_what_a_reboot_waits_for(url: str, site: Site) -> None:
    ask(url, replace(APP, next_version="1.1.0", waits_for="web-2 is rebooting"))
    (report,) = site.listed()
    assert report.status_text == "1.1.0 staged; web-2 is rebooting"


@both_databases
def test_the_operator_sees_the_log_of_a_failed_boot(
    url: str, site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    log = 'Kernel panic\n\x1b[31mred <"&\n' + "x" * 40_000 + "\nthe end"
    ask(url, replace(APP, events=(Event(3, 0, 44, error_version="1.1.0", log=log),)))
    failure = site.call(inventory.failure_log, "web-1")
    stored = failure.log
    assert failure.version == "1.1.0"
    assert stored.endswith("x\nthe end")
    assert len(stored) == omaha.MAX_LOG
    with pytest.raises(UserError, match="there is no machine web-9"):
        site.call(inventory.failure_log, "web-9")
    ask(url, replace(APP, events=(Event(3, 0, 44, error_version="1.2.0"),)))
    with pytest.raises(UserError, match="there is no log of a failed update from web-1"):
        site.call(inventory.failure_log, "web-1")


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:8080", ("127.0.0.1", 8080)),
        ("0.0.0.0:80", ("0.0.0.0", 80)),  # noqa: S104
        (":0", ("127.0.0.1", 0)),
        ("[::1]:8080", ("::1", 8080)),
        ("localhost:1", ("localhost", 1)),
    ],
)
def test_listen_addresses_are_parsed(text: str, address: tuple[str, int]) -> None:
    assert run.parse_listen(text) == address


@pytest.mark.parametrize("text", ["", "8080", "::1:8080", "host:99999", "host:port", "a:1:2"])
def test_invalid_listen_addresses_are_rejected(text: str) -> None:
    with pytest.raises(UserError, match="cannot listen on"):
        run.parse_listen(text)


def test_the_server_listens_on_ipv6(site: Site) -> None:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("this machine has no IPv6")
    with running(replace(site.settings, host="::1")) as url:
        assert url.startswith("http://[::1]:")
        check = ask(url, APP).update_check
        assert check is not None and check.codebases[0].startswith(url)
