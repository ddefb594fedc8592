"""Proxies and certificates mean the same to Proa as to curl. All traffic stays on loopback."""

import contextlib
import os
import select
import shutil
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import find_named
from proa.machine.cloudconfig.sources.client import Timeouts, WebClient
from proa.machine.cluster import joining
from proa.machine.commands import proxy as command
from proa.machine.system import http, proxy, tls
from proa.machine.system.machine import Completed, System

pytestmark = pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
LARGE = bytes(range(256)) * 2000


class Handler(BaseHTTPRequestHandler):
    """A server, and a proxy for servers on loopback."""

    def do_GET(self):
        if self.admit():
            self.wfile.write(LARGE)

    def do_CONNECT(self):
        if not self.admit():
            return
        port = int(self.path.rpartition(":")[2])
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
            other = {server: self.connection, self.connection: server}
            while data := (ready := select.select(other, [], [])[0][0]).recv(65536):
                other[ready].sendall(data)

    def admit(self):
        self.server.seen.append((self.command, self.path, self.headers["Proxy-Authorization"]))
        self.send_response(self.server.status)
        if self.command == "GET":
            self.send_header("Content-Length", str(len(LARGE)))
        self.end_headers()
        return self.server.status == 200

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    """Return a chain like those of tutorials: no keyUsage, and no critical basicConstraints."""
    folder = tmp_path_factory.mktemp("keys")
    for name, issuer, extension in (
        ("root", "", "basicConstraints=CA:TRUE"),
        ("other", "", "basicConstraints=CA:TRUE"),
        ("middle", "root", "basicConstraints=CA:TRUE"),
        ("server", "middle", "subjectAltName=DNS:updates.test,IP:127.0.0.1"),
    ):
        words = "openssl req -config /dev/null -x509 -nodes -newkey ed25519"
        words += f" -subj /CN={name} -keyout {name}.key -out {name} -addext {extension}"
        words += issuer and f" -CA {issuer} -CAkey {issuer}.key"
        subprocess.run(words.split(), cwd=folder, check=True, capture_output=True)
    (folder / "chain").write_text((folder / "server").read_text() + (folder / "middle").read_text())
    return folder


@pytest.fixture
def serve(keys):
    def start(scheme="http", status=200):
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        server.seen, server.status = [], status
        server.url = f"{scheme}://127.0.0.1:{server.server_port}"
        server.named = f"{scheme}://updates.test:{server.server_port}/"
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(keys / "chain", keys / "server.key")
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(server.shutdown)
        return server

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture(autouse=True)
def file(tmp_path, keys, monkeypatch):
    """Return proxy.conf of a machine that trusts the root, and resolves only updates.test."""
    for name in [*filter(lambda name: name.lower() in proxy.KEYS, os.environ)]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PROA_ROOT", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(keys / "root"))
    real = socket.getaddrinfo

    def resolve(host, *arguments):
        if host not in ("127.0.0.1", "updates.test"):
            raise socket.gaierror(socket.EAI_NONAME, host)
        return real("127.0.0.1", *arguments)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    (tmp_path / "etc/proa").mkdir(parents=True)
    return tmp_path / "etc/proa/proxy.conf"


def fetch(url):
    with http.request("GET", url, idle=10) as response:
        return response.read(len(LARGE))


def curl(*arguments, **variables):
    words = [shutil.which("curl"), "-qs", *arguments]
    return subprocess.run(words, env=variables, capture_output=True).stdout


@pytest.mark.parametrize("trusted", ["root", "middle", "server"])
def test_an_authority_that_curl_accepts_is_accepted(serve, keys, monkeypatch, trusted):
    url = serve("https").url
    monkeypatch.setenv("SSL_CERT_FILE", str(keys / trusted))
    assert fetch(url) == curl("--cacert", keys / trusted, url) == LARGE
    assert not tls.client_context(keys / trusted).verify_flags & ssl.VERIFY_X509_STRICT


def test_an_unknown_authority_is_named_as_the_reason(serve, keys, monkeypatch):
    url = serve("https").url
    monkeypatch.setenv("SSL_CERT_FILE", str(keys / "other"))
    with pytest.raises(http.FetchError, match="unable to get local issuer") as failed:
        fetch(url)
    assert "ca_certs.trusted" in failed.value.hint


@pytest.mark.parametrize("outer", ["http", "https"])
@pytest.mark.parametrize(
    ("inner", "key"), [("http", "http_proxy"), ("https", "HTTPS_PROXY"), ("https", "all_proxy")]
)
def test_a_proxy_gets_the_same_request_as_from_curl(serve, keys, file, outer, inner, key):
    between, server = serve(outer), serve(inner)
    url = between.url.replace("//", "//corp%5Cme:p%40ss%E4@")
    file.write_text(f"{key}={url}\n")
    trust = ("--cacert", keys / "root", "--proxy-cacert", keys / "root")
    local = ("--resolve", f"updates.test:{server.server_port}:127.0.0.1")
    assert fetch(server.named) == curl(*trust, *local, server.named, **{key: url}) == LARGE
    ours, curls = between.seen
    assert ours == curls
    assert not any(login for _, _, login in server.seen)


@pytest.mark.parametrize("outer", ["http", "https"])
def test_the_server_behind_a_proxy_is_verified(serve, file, outer):
    file.write_text(f"https_proxy={serve(outer).url}")
    with pytest.raises(http.FetchError, match="Hostname mismatch"):
        fetch(serve("https").named.replace("updates", "other"))


@pytest.mark.parametrize(
    ("no_proxy", "host"),
    [
        *((entry, "a.corp.test") for entry in ("corp.test", ".CORP.test.", "orp.test", "a.corp")),
        *((entry, "corp.test") for entry in (".corp.test", "*", "x, corp.test", "a.corp.test", "")),
        *((entry, "127.1.0.5") for entry in ("127.1.0.9/16", "127.2.0.0/16", "0.5", "127.1.*")),
        *((entry, "[::1]") for entry in ("::1", "127.0.0.0/8")),
    ],
)
def test_no_proxy_means_the_same_as_to_curl(serve, monkeypatch, no_proxy, host):
    monkeypatch.setattr(proxy, "DIRECT", ())
    between, port = serve(), serve().server_port
    settings = {"http_proxy": between.url, "no_proxy": no_proxy}
    assert curl("--connect-to", f"::127.0.0.1:{port}", f"http://{host}/", **settings) == LARGE
    assert bool(proxy.choose(settings, "http", host.strip("[]"), 80)) == bool(between.seen)


def test_no_proxy_also_has_the_forms_of_docker():
    settings = {"http_proxy": "p", "no_proxy": "*.a.test,b.test:81,[fd00::1]:81,fd01::/16"}
    assert proxy.choose(settings, "http", "fd01::5", 80) == ""
    hosts = ("x.a.test", "b.test", "fd00::1")
    assert [proxy.choose(settings, "http", host, 81) for host in hosts] == ["", "", ""]
    assert [proxy.choose(settings, "http", host, 80) for host in hosts] == ["", "p", "p"]


@pytest.mark.parametrize("host", ["localhost", "127.0.0.53", "169.254.169.254", "fe80::1%25eth0"])
def test_no_proxy_is_chosen_for_this_machine_and_its_links(host):
    assert proxy.choose({"http_proxy": "p"}, "http", host, 80) == ""


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("proxy", "http://proxy:1080"),
        (r"http://CORP\me:a@proxy:80", "http://CORP%5Cme:a@proxy:80"),
        (r"CORP\me:a@proxy:80", "http://CORP%5Cme:a@proxy:80"),
        ("HTTPS://proxy/", "https://proxy:443"),
        ("http://me:a@b#c/d@[fd00::1]:3128", "http://me:a%40b%23c%2Fd@[fd00::1]:3128"),
    ],
)
def test_a_proxy_has_the_default_scheme_and_port_of_curl(file, tmp_path, text, url):
    file.write_text(f"https_proxy = {text} # ours")
    assert proxy.valid(proxy.of_machine(tmp_path)) == {"https_proxy": url}


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    ("url", "status", "reason"),
    [
        ("me:secret@127.0.0.1:{}", 407, "the proxy .* rejects the user name and password"),
        ("me:secret@127.0.0.1:{}", 403, "the proxy .* answered 403"),
        ("https://me:secret@127.0.0.1:{}", 200, "the proxy https://127.0.0.1"),
        ("me:secret@gone.test", 200, "the proxy http://gone.test:1080: cannot resolve"),
        ("socks5h://me:secret@gone.test", 200, "SOCKS"),
        ("http://me:secret", 200, "is not a URL like"),
    ],
)
def test_a_failure_names_the_proxy_but_not_its_password(serve, file, scheme, url, status, reason):
    file.write_text(f"all_proxy={url.format(serve(status=status).server_port)}")
    with pytest.raises(http.FetchError, match=reason) as failed:
        fetch(f"{scheme}://far.test/")
    assert "secret" not in str(failed.value)


def test_a_changed_or_removed_proxy_applies_to_the_next_request(serve, file):
    first, second, server = serve(), serve(), serve()
    for text in (f"http_proxy={first.url}", f"http_proxy={second.url}", ""):
        file.write_text(text)
        fetch(server.named)
    assert [len(one.seen) for one in (first, second, server)] == [1, 1, 1]


def test_the_updaters_drop_in_serves_other_programs_that_need_it(serve, tmp_path):
    between, server = serve(), serve()
    folder = tmp_path / "etc/systemd/system/proa-update.service.d"
    folder.mkdir(parents=True)
    (folder / "proxy.conf").write_text(f'[Service]\nEnvironment="http_proxy={between.url}"\n')
    assert fetch("http://far.test/v1/pre-reboot") == fetch(server.named) == LARGE
    assert between.seen == [("GET", "http://far.test/v1/pre-reboot", None)]


def test_the_zone_of_an_address_reaches_the_resolver(serve, monkeypatch):
    addresses = {"fe80::1%enP1": socket.getaddrinfo("127.0.0.1", serve().server_port, 0, 1)}
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_: addresses[host])
    assert fetch("http://[fe80::1%25enP1]/") == fetch("http://[fe80::1%enP1]/") == LARGE


def test_a_silent_address_leaves_time_for_the_next_one(serve, monkeypatch):
    server = serve()
    # The kernel does not answer while the queue of a listening socket is full.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):
        ports = (silent.getsockname()[1], server.server_port)
        addresses = [
            socket.getaddrinfo("127.0.0.1", port, 0, socket.SOCK_STREAM)[0] for port in ports
        ]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_: addresses)
        with http.request("GET", server.named, seconds=3) as response:
            assert response.read(len(LARGE)) == LARGE


def document(tmp_path, url):
    timeouts = Timeouts(deadline=5, first_pause=0.01, longest_pause=0.01)
    return find_named("url", url, Machine(tmp_path, None, None), timeouts)


def test_a_document_uses_the_proxy_only_if_its_server_does_not_answer(serve, file, tmp_path):
    between, server, empty = serve(), serve(), serve(status=404)
    file.write_text(f"http_proxy={between.url}")
    assert document(tmp_path, empty.named).unread
    for url in (server.named, "http://far.test/config"):
        assert document(tmp_path, url).user_data == LARGE
    assert between.seen == [("GET", "http://far.test/config", None)]


@pytest.mark.parametrize(("status", "tries"), [(403, 3), (407, 3), (503, 3), (404, 1)])
def test_a_proxy_does_not_end_the_wait_for_a_local_server(serve, file, status, tries):
    between = serve(status=status)
    file.write_text(f"http_proxy={between.url}")
    with pytest.raises(http.FetchError, match=f"proxy.* answered {status}"):
        WebClient("", "", Timeouts(first_pause=0.01)).get("http://far.test/config", tries=3)
    assert len(between.seen) == tries


def test_other_programs_get_variables_and_the_engines_restart_only_for_a_change(file, tmp_path):
    ran = []
    system = System(root=tmp_path, run=lambda words, _: ran.append(words) or Completed(0, ""))
    file.write_bytes("ALL_PROXY = 'me:a$b@proxy'\r\nno_proxy = *.corp, b\r\n".encode("utf-16"))
    assert command.main(system) == command.main(system) == 0
    url, written = "http://me:a%24b@proxy:1080", system.path(command.ENVIRONMENT)
    expected = f"http_proxy={url}\nhttps_proxy={url}\nno_proxy=.corp,b,localhost,"
    assert written.read_text().startswith(expected)
    assert (written.stat().st_mode & 0o777, len(ran)) == (0o600, 1)
    file.unlink()
    command.main(system)
    assert (written.read_text(), len(ran)) == ("", 2)


def test_a_machine_joins_a_cluster_with_its_address_towards_the_proxy(file, monkeypatch):
    def towards(host):
        return "192.0.2.7" if host == "proxy.test" else socket.getaddrinfo(host, 80)

    monkeypatch.setattr(joining, "_address_towards", towards)
    file.write_text("http_proxy=proxy.test:3128")
    assert joining.own_address(joining.Settings("http://far.test/join/1", "")) == "192.0.2.7"
