"""The first build works with the apt configuration that ordinary systems have.

Each test runs with this host's apt and with that of Debian 13. All servers are played by one proxy
on the loopback interface.
"""

from __future__ import annotations

import base64
import contextlib
import http.server
import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa import paths
from proa.factory.debian import sdk
from proa.lab.services import openpgp
from proa.lab.services.mirror import INDEX, release_file
from support import mirror
from support.mirror import Package

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")

CHECKOUT = Path(__file__).parents[2]
DATE = "Mon, 23 Nov 2020 08:00:00 UTC"
EXPIRED = f"{DATE}\nValid-Until: Mon, 30 Nov 2020 08:00:00 UTC"
PACKAGES = [Package("a", "1"), Package("b", "1", suite="trixie-security")]


class Internet(http.server.ThreadingHTTPServer):
    """Serves ``debian`` below every URL, except those of vendors and of Ubuntu."""

    def __init__(self, debian: mirror.Mirror) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.debian, self.password, self.down = debian, "", ""
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.key = Ed25519PrivateKey.from_private_bytes((debian.home / "key").read_bytes())

    def content(self, url: str) -> bytes | None:
        origin = "Vendor" if "vendor" in url else "Ubuntu" if "ubuntu" in url else "Debian"
        folder = "/pool/" if "/pool/" in url else "/dists/"
        name = folder[1:] + url.partition(folder)[2]
        if folder == "/pool/" or "/trixie" in url:
            file = self.debian.root / name
            return file.read_bytes() if origin == "Debian" and file.is_file() else None
        if name.endswith("/InRelease"):
            release = release_file(name.split("/")[1], "", DATE).replace("Debian", origin)
            return openpgp.clearsign(self.key, release)
        return b"" if name.endswith(INDEX) else None


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Internet

    def do_GET(self) -> None:
        body = self.server.content(self.path)
        status = 404 if body is None else 200
        basic = f"Basic {base64.b64encode(self.server.password.encode()).decode()}"
        if self.server.password and self.headers["Authorization"] != basic:
            status, body = 401, None
        if self.server.down and self.server.down == urlsplit(self.path).hostname:
            status, body = 503, None
        self.send_response(status)
        self.send_header("Content-Length", str(len(body or b"")))
        self.end_headers()
        self.wfile.write(body or b"")

    def log_message(self, *_: object) -> None:
        pass


@dataclass
class Host:
    """A system whose apt has all its files in ``root``. With ``tools``, it runs their programs."""

    root: Path
    internet: Internet
    tools: sdk.Sdk | None
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def inside(self) -> Path:
        """The path of ``root`` for its programs."""
        return Path("/work") if self.tools else self.root

    def write(self, files: dict[str, str]) -> None:
        """Write files below /etc/apt."""
        for name, text in files.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(self.expand(text))
            (self.root / name).chmod(0o755)

    def expand(self, text: str) -> str:
        return text.replace("/etc/apt", str(self.inside)).replace("PROXY", self.internet.url)

    def shell(self, script: str) -> str:
        """Run a script in which `python` has Proa, and return all its output."""
        source = "/proa" if self.tools else CHECKOUT
        variables = {
            "APT_CONFIG": f"{self.inside}/locations",
            "PYTHONPATH": f"{source}/src:{source}/tests",
            **self.environment,
        }
        python = "python3" if self.tools else sys.executable
        script = f'python() {{ {python} "$@"; }}; cd {self.inside}; exec 2>&1; {script}; true'
        command = ["env", *(f"{k}={v}" for k, v in variables.items()), "sh", "-c", script]
        if self.tools:
            return self.tools.run(command, work=self.root, binds={"/proa": CHECKOUT})
        own = {k: v for k, v in os.environ.items() if not k.startswith("PROA_")}
        return subprocess.check_output(command, env=own, text=True)

    def build(self) -> dict:
        """Lock and download two packages."""
        output = self.shell("python -m support.first_build")
        assert output.startswith("{"), output
        return json.loads(output)


@pytest.fixture(params=["this host", pytest.param("Debian 13", marks=pytest.mark.slow)])
def host(request, tmp_path):
    tools = None
    if request.param == "Debian 13":
        tools = sdk.latest(paths.cache_dir(), "usr/bin/apt-get", print)
    with contextlib.ExitStack() as stack:
        debian = stack.enter_context(mirror.create(tmp_path / "debian"))
        debian.offer(PACKAGES, DATE)
        internet = stack.enter_context(Internet(debian))
        threading.Thread(target=internet.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(internet.shutdown)
        # A request that misses the configured proxy ends at a port where nothing listens.
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        nowhere = f"http://127.0.0.1:{closed.getsockname()[1]}"
        proxies = {"http_proxy": nowhere, "https_proxy": nowhere, "no_proxy": ""}
        new = Host(tmp_path / "host", internet, tools, proxies)
        new.write(
            {
                "locations": 'Dir::Etc "/etc/apt"; Dir::State "/etc/apt/state";'
                'Dir::Cache "/etc/apt/state"; Dir::State::status "/etc/apt/dpkg/status";'
                'Dir::Log "/etc/apt"; APT::Sandbox::User "root";',
                "dpkg/status": "",
                "apt.conf.d/01proxy": 'Acquire::http::Proxy "PROXY";\n'
                'Acquire::http::Pipeline-Depth "0";\n',
            }
        )
        for name in ("state/lists/partial", "state/archives/partial", "trusted.gpg.d"):
            (new.root / name).mkdir(parents=True)
        shutil.copy(debian.keyring, new.root / "trusted.gpg.d/test.gpg")
        yield new


def lines(archive: str, security: str, release: str = "bookworm") -> str:
    suites = (
        (archive, release),
        (security, f"{release}-security"),
        (archive, f"{release}-updates"),
    )
    return "".join(
        f"{kind} {url} {suite} main non-free-firmware\n"
        for url, suite in suites
        for kind in ("deb", "deb-src")
    )


def deb822(archive: str, security: str, release: str = "bookworm") -> str:
    suites = {f"{release} {release}-updates {release}-backports": archive}
    suites[f"{release}-security"] = security
    return "\n".join(
        f"Types: deb deb-src\nURIs: {url}\nSuites: {names}\nComponents: main\n"
        "Signed-By: /etc/apt/trusted.gpg.d/test.gpg\n"
        for names, url in suites.items()
    )


DEFAULT = ["http://deb.debian.org/debian", "http://deb.debian.org/debian-security"]
NEAR = ["http://near.example/debian/packages", "http://near.example/debian/security"]
INSTALLER = ["http://ftp.near.example/pub/linux", "http://security.debian.org/debian-security"]
LISTS = [f"mirror+file:/etc/apt/mirrors/{name}.list" for name in ("debian", "debian-security")]
CLOUD = {
    "sources.list": "# See /etc/apt/sources.list.d/debian.sources\n",
    "sources.list.d/debian.sources": deb822(*(url.replace(":", "://") for url in LISTS)),
    "mirrors/debian.list": "http://cdn.example/debian\n",
    "mirrors/debian-security.list": "http://cdn.example/debian-security\n",
}
UBUNTU = {
    "sources.list": "# Ubuntu sources have moved to /etc/apt/sources.list.d/ubuntu.sources\n",
    "sources.list.d/ubuntu.sources": deb822(
        "http://archive.ubuntu.example/ubuntu/", "http://security.ubuntu.example/ubuntu/", "noble"
    ),
}
VENDORS = {
    "sources.list.d/browser.list": "deb [arch=amd64] http://vendor.example/deb/ stable main\n",
    "sources.list.d/cloudflared.list": "deb [signed-by=/etc/apt/trusted.gpg.d/test.gpg] "
    "http://pkg.vendor.example/cloudflared bookworm main\n",
    "sources.list.d/agent.sources": "Types: deb\nURIs: http://apt.vendor.example/debian\n"
    "Suites: stable stable-security\nComponents: main\n",
    "sources.list.d/cuda.list": "deb http://vendor.example/debian12/x86_64/ /\n",
}
DISC = (
    "deb cdrom:[Debian GNU/Linux 12.5.0 _Bookworm_ - Official amd64 DVD Binary-1 with firmware "
    "20240210-11:28]/ bookworm contrib main non-free-firmware\n"
)
LIVE = "deb [trusted=yes] file:/run/live/medium bookworm main non-free-firmware\n"
DISABLED = "Types: deb\nURIs: http://old.example/debian\nSuites: trixie trixie-updates\n"

SYSTEMS = {
    "cloud image": (CLOUD, LISTS),
    "Docker image": ({"sources.list.d/debian.sources": deb822(*DEFAULT, "trixie")}, DEFAULT),
    "provider's mirror": ({"sources.list.d/provider.list": lines(*NEAR, "stable")}, NEAR),
    "installer": ({"sources.list": DISC + LIVE + lines(*INSTALLER)}, INSTALLER),
    "installer without a network": ({"sources.list": DISC + LIVE}, DEFAULT),
    "debootstrap": ({"sources.list": f"deb {NEAR[0]}/ bookworm main\n"}, [NEAR[0], DEFAULT[1]]),
    "disabled source": (
        {"sources.list.d/debian.sources": f"{DISABLED}Components: main\nEnabled: no\n"},
        DEFAULT,
    ),
    "Ubuntu": (UBUNTU, DEFAULT),
    "Ubuntu with a vendor in sources.list": (
        UBUNTU | {"sources.list": "deb http://vendor.example/debian stable main\n"},
        DEFAULT,
    ),
}
COMMONEST = ("cloud image", "installer", "Ubuntu")


@pytest.mark.parametrize(
    "lists", ["without lists", pytest.param("updated", marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(
    "system",
    [name if name in COMMONEST else pytest.param(name, marks=pytest.mark.slow) for name in SYSTEMS],
)
def test_the_first_build_needs_no_setting(host, system, lists):
    files, mirrors = SYSTEMS[system]
    host.write(files | VENDORS)
    if lists == "updated":
        host.shell("apt-get update")
        assert list(host.root.glob("state/lists/*vendor*InRelease"))
    expected = {"mirrors": list(map(host.expand, mirrors)), "packages": ["a", "b"]}
    assert host.build() == expected | {"warnings": [], "error": ""}


@pytest.mark.slow
def test_the_lists_tell_a_lone_mirror_from_a_vendor(host):
    vendor = "deb http://vendor.example/debian bookworm main\n"
    host.write({"sources.list": vendor, "sources.list.d/z.list": f"deb {NEAR[0]} bookworm main\n"})
    host.shell("apt-get update")
    assert host.build()["mirrors"] == [NEAR[0], DEFAULT[1]]


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        'Acquire::HTTP::Proxy "PROXY";',
        'Acquire { http { Proxy "http://127.0.0.1:1"; Proxy::near.example "PROXY"; }; };',
        'Acquire::http::Proxy-Auto-Detect "/etc/apt/detect";',
        'Binary::apt-get::Acquire::http::Proxy "PROXY"; Acquire::http::Proxy "http://127.0.0.1:1";',
    ],
    ids=["upper case", "for one host", "detected", "for apt-get"],
)
def test_the_hosts_proxy_is_used(host, settings):
    files = {"apt.conf.d/01proxy": settings, "detect": "#!/bin/sh\necho PROXY\n"}
    host.write(files | {"sources.list": lines(*NEAR)})
    assert host.build()["packages"] == ["a", "b"]


def test_the_hosts_certificates_are_passed_on_but_not_its_exceptions(host):
    authority = 'Acquire::https::near.example::CaInfo "/srv/ca.pem";'
    host.write({"apt.conf": f'{authority} Acquire::AllowInsecureRepositories "true";'})
    program = "from proa.factory.debian import archive; print(*archive.apt_options())"
    options = host.shell(f'python -c "{program}"')
    assert authority in options and "Insecure" not in options


def test_a_mirror_that_is_exempt_from_the_proxy_is_read_directly(host):
    settings = 'Acquire::http::Proxy::127.0.0.1 "DIRECT";'
    host.write({"apt.conf.d/01proxy": settings, "sources.list": lines("PROXY/a", "PROXY/b")})
    assert host.build()["packages"] == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("place", ["auth.conf", "auth.conf.d/mirror.conf", "URL"])
def test_the_password_of_a_mirror_is_used_and_never_shown(host, place):
    user = "anna:secret@" * (place == "URL")
    host.write({"sources.list": lines(*(url.replace("//", f"//{user}") for url in NEAR))})
    if place != "URL":
        host.write({place: "machine http://near.example login anna password secret\n"})
    host.internet.password = "anna:other"
    error = host.build()["error"]
    assert "denies access" in error and "secret" not in error
    host.internet.password = "anna:secret"
    assert host.build()["packages"] == ["a", "b"]


@pytest.mark.slow
def test_the_last_lists_are_used_while_one_mirror_is_down(host):
    host.write({"sources.list": lines(*INSTALLER)})
    host.internet.down = "security.debian.org"
    assert host.build()["error"].startswith("cannot read the Debian mirror")
    host.internet.down = ""
    assert host.build()["warnings"] == []
    os.utime(host.root / "cache/snapshot", (0, 0))
    host.internet.down = "security.debian.org"
    result = host.build()
    assert result["packages"] == ["a", "b"]
    assert "unreachable; using the package lists of 2020-11-23" in result["warnings"][0]


def test_the_hosts_own_keys_cannot_sign_a_release(host, tmp_path):
    host.write({"sources.list": lines(*NEAR)})
    with mirror.create(tmp_path / "vendor") as vendor:
        for name in ("trusted.gpg", "trusted.gpg.d/vendor.gpg"):
            shutil.copy(vendor.keyring, host.root / name)
        mirror.Mirror(host.internet.debian.root, vendor.home, "").offer(PACKAGES, DATE)
    assert host.build()["error"].startswith("cannot verify the package lists")


def test_expired_lists_give_a_warning(host):
    host.internet.debian.offer(PACKAGES, EXPIRED)
    host.write(CLOUD)
    result = host.build()
    assert result["packages"] == ["a", "b"]
    assert "expired on 2020-11-30" in result["warnings"][0]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("date", [DATE, EXPIRED], ids=["valid", "expired"])
def test_the_launcher_installs_packages_on_a_host_without_lists(host, date):
    host.internet.debian.offer(PACKAGES, date)
    dpkg = '"--instdir=/etc/apt/root"; "--admindir=/etc/apt/dpkg"; "--log=/etc/apt/dpkg.log";'
    host.write({"sources.list": DISC + lines(*NEAR, "trixie"), "root/.keep": ""})
    host.write({"apt.conf.d/dpkg": f"DPkg::Options {{ {dpkg} }};"})
    program = "from proa.cli import host; host.provide(['a', 'b'])"
    output = host.shell(f'PROA_COMMAND=./proa python -c "{program}"')
    assert (host.root / "root/usr/share/b/version").exists(), output
    assert ("warning: the mirror's package lists have expired" in output) == (date == EXPIRED)
