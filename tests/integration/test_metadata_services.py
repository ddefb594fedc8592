"""Machines read their configuration from metadata services, even from faulty ones.

The services are the lab's HTTP servers on the loopback interface. A machine is a root directory
whose kernel command line names a service.
"""

from __future__ import annotations

import contextlib
import datetime
import gzip
import os
import socket
import ssl
import threading
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from proa.lab.services.metadata.model import (
    EXAMPLE_KEY,
    Instance,
)
from proa.lab.services.metadata.server import PAGE, Faults, serve
from proa.machine.cloudconfig import boot
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import (
    Source,
    check_in,
    find,
    find_named,
    find_online,
    wants_network,
)
from proa.machine.cloudconfig.sources.client import Client, Timeouts
from proa.machine.cloudconfig.sources.clouds import CLOUDS
from proa.machine.cloudconfig.sources.detect import Candidate
from proa.machine.cloudconfig.sources.race import Racer, race
from proa.machine.system import CommandFailed, FetchError
from proa.testbed.machines.machine import free_port
from proa.wire.record import replace

QUICK = Timeouts(request=5, deadline=20, first_pause=0.01, longest_pause=0.05, grace=0.2)
SHORT = replace(QUICK, request=0.2, deadline=0.5)

SECRET = b"#cloud-config\npassword: swordfish\n"


def simulated_time() -> Timeouts:
    """Return the timeouts of a real machine, with a clock that only pauses advance."""
    pauses = []
    return Timeouts(
        now=lambda: sum(pauses), wait=lambda stop, pause: pauses.append(pause) or stop.is_set()
    )


class Guest:
    """A root directory in which data sources can be detected."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.machine = Machine(root, self.run, lambda _: None)
        (root / "proc").mkdir()
        self.cmdline("")

    def cmdline(self, text: str) -> None:
        (self.root / "proc/cmdline").write_text(f"quiet {text}\n")

    def smbios(self, **names: str) -> None:
        folder = self.root / "sys/class/dmi/id"
        folder.mkdir(parents=True, exist_ok=True)
        for name, value in names.items():
            (folder / name).write_text(f"{value}\n")

    def run(self, command: Sequence[str], stdin: bytes) -> None:
        raise CommandFailed(f"{command[0]}: not here")

    def seed(self, meta_data: str, user_data: bytes) -> Source:
        """Run both stages with these files of NoCloud."""
        folder = self.root / "var/lib/cloud/seed/nocloud"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "meta-data").write_text(meta_data)
        (folder / "user-data").write_bytes(user_data)
        return self.ask(local_source=self.find())

    def find(self) -> Source | None:
        return find(self.machine)

    def ask(self, timeouts: Timeouts = QUICK, local_source: Source | None = None) -> Source:
        source = find_online(self.machine, local_source, timeouts)
        assert source is not None
        return source

    def boot(self, kind: str, url: str, timeouts: Timeouts = QUICK) -> Source:
        """Run detection and both stages with this service."""
        self.cmdline(f"proa.datasource={kind}@{url}")
        assert self.find() is None
        assert wants_network(self.machine)
        return self.ask(timeouts)


@pytest.fixture
def guest(tmp_path: Path) -> Guest:
    return Guest(tmp_path)


def errors(source: Source) -> list[str]:
    return [problem.message for problem in source.problems if problem.level == "error"]


# Clouds.

ADDRESSES = {"private_ipv4": "10.0.0.5", "public_ipv4": "203.0.113.7"}
ADDRESSES6 = {**ADDRESSES, "public_ipv6": "2001:db8::7"}


@pytest.mark.parametrize(
    ("cloud", "kind", "name", "addresses"),
    [
        ("ec2", "ec2", "EC2 metadata service, IMDSv2", ADDRESSES6),
        ("ec2-both", "ec2", "EC2 metadata service, IMDSv2", ADDRESSES6),
        ("ec2-v1", "ec2", "EC2 metadata service, IMDSv1", ADDRESSES6),
        ("ec2-old", "ec2", "EC2 metadata service, IMDSv1", ADDRESSES6),
        ("aliyun", "aliyun", "Aliyun metadata service", ADDRESSES),
        ("aliyun-both", "aliyun", "Aliyun metadata service", ADDRESSES),
        ("gce", "gce", "GCE metadata service", ADDRESSES6),
        ("openstack", "openstack", "OpenStack metadata service", ADDRESSES),
        ("azure", "azure", "Azure metadata service", ADDRESSES),
        ("digitalocean", "digitalocean", "DigitalOcean metadata service", ADDRESSES6),
        ("hetzner", "hetzner", "Hetzner metadata service", ADDRESSES6),
        (
            "oracle",
            "oracle",
            "Oracle metadata service",
            {"private_ipv4": "10.0.0.5", "public_ipv6": "2001:db8::7"},
        ),
    ],
)
def test_each_cloud_provides_identity_ssh_keys_and_user_data(
    guest: Guest, cloud: str, kind: str, name: str, addresses: dict[str, str]
) -> None:
    with serve(cloud, Instance(user_data=SECRET)) as service:
        source = guest.boot(kind, service.url)
    assert source.problems == ()
    assert source.name.startswith(name)
    assert source.user_data == SECRET
    assert source.metadata.instance_id
    assert source.metadata.hostname.partition(".")[0] == "web-1"
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
    assert dict(source.metadata.addresses) == addresses
    assert source.metadata.cloud == kind
    assert source.metadata.raw
    assert [tried.outcome for tried in source.tried] == ["used"]


@pytest.mark.parametrize("cloud", ["ec2", "gce", "openstack", "azure", "digitalocean", "aliyun"])
def test_region_zone_and_instance_type_are_read(guest: Guest, cloud: str) -> None:
    with serve(cloud) as service:
        metadata = guest.boot(cloud, service.url).metadata
    if cloud != "openstack":
        assert metadata.region == ("north" if cloud == "gce" else "north-1")
    if cloud != "digitalocean":
        assert metadata.zone == "north-1a"
        assert metadata.instance_type == "small" or cloud == "openstack"


@pytest.mark.parametrize(
    ("cloud", "kind"),
    [("openstack", "openstack"), ("digitalocean", "v2"), ("hetzner", "v1")],
)
def test_the_clouds_network_configuration_is_used(guest: Guest, cloud: str, kind: str) -> None:
    with serve(cloud) as service:
        network = guest.boot(cloud, service.url).metadata.network
    assert network is not None
    assert network[0] == kind
    assert b"52:54:00:12:34:56" in network[1]


@pytest.mark.parametrize("cloud", CLOUDS)
def test_ssh_keys_are_read_without_user_data(guest: Guest, cloud: str) -> None:
    with serve(cloud, Instance(user_data=None)) as service:
        source = guest.boot(cloud, service.url)
    assert not source.user_data
    assert not source.unread
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)


def test_vendor_data_is_read(guest: Guest) -> None:
    instance = Instance(vendor_data="#cloud-config\nhostname: vendor\n")
    for cloud in ("openstack", "digitalocean", "hetzner"):
        with serve(cloud, instance) as service:
            source = guest.boot(cloud, service.url)
        assert source.vendor_data == b"#cloud-config\nhostname: vendor\n"


def test_all_of_many_ssh_keys_are_read(guest: Guest) -> None:
    keys = tuple(f"{EXAMPLE_KEY}-{number}" for number in range(20))
    with serve("ec2", Instance(ssh_keys=keys)) as service:
        assert guest.boot("ec2", service.url).metadata.ssh_keys == keys


def test_ec2_requests_have_a_token_if_the_service_issues_tokens(guest: Guest) -> None:
    with serve("ec2") as service:
        guest.boot("ec2", service.url)
        first, *rest = service.requests
    assert (first.method, first.path) == ("PUT", "/latest/api/token")
    assert all("x-aws-ec2-metadata-token" in request.headers for request in rest)


def test_a_temporary_failure_does_not_disable_ec2_tokens(guest: Guest) -> None:
    # A request without a token would be rejected with 401, which is not retried.
    with serve("ec2", faults=Faults(fail=3, only="token")) as service:
        source = guest.boot("ec2", service.url)
    assert source.name.startswith("EC2 metadata service, IMDSv2")
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)


def test_alibaba_cloud_may_require_a_token_that_it_issues_late(guest: Guest) -> None:
    with serve("aliyun", faults=Faults(fail=3, only="token")) as service:
        assert guest.boot("aliyun", service.url).metadata.instance_id == Instance.instance_id


def test_machines_report_to_azure_that_they_are_ready() -> None:
    source = Source("Azure", Metadata(cloud="azure"), None)
    with serve("azure", faults=Faults(fail=2)) as service:
        assert check_in(source, QUICK, service.url) is None
        health = service.requests[-1]
    assert (health.method, health.query) == ("POST", {"comp": "health"})
    for part in (b"<ContainerId>c-1<", b"<InstanceId>i-0123456789abcdef0<", b"<State>Ready<"):
        assert part in health.content


def test_a_failed_report_to_azure_is_a_warning() -> None:
    source = Source("Azure", Metadata(cloud="azure"), None)
    for faults in (Faults(silent=True), Faults(wrong=True), Faults(html=True)):
        with serve("azure", faults=faults) as service:
            problem = check_in(source, SHORT, service.url)
        assert problem is not None
        assert problem.level == "warning"


def test_machines_report_nothing_to_other_clouds() -> None:
    assert check_in(Source("EC2", Metadata(cloud="ec2"), None), SHORT) is None


@pytest.mark.parametrize("cloud", CLOUDS)
def test_an_instance_may_lack_keys_and_addresses_and_have_binary_user_data(guest, cloud) -> None:
    data = gzip.compress(SECRET)
    instance = Instance(ssh_keys=(), user_data=data, private_ipv4="", public_ipv4="")
    with serve(cloud, instance) as service:
        source = guest.boot(cloud, service.url)
    assert (source.problems, source.user_data, source.metadata.ssh_keys) == ((), data, ())
    assert set(source.metadata.addresses) <= {"public_ipv6"}


def test_a_disabled_ec2_service_is_reported_without_waiting_for_ipv6(guest, monkeypatch) -> None:
    with serve("ec2-disabled") as first, serve("ec2", faults=Faults(silent=True)) as second:
        monkeypatch.setitem(CLOUDS, "ec2", replace(CLOUDS["ec2"], urls=(first.url, second.url)))
        source = find_named("ec2", "", guest.machine, QUICK)
    assert "enable the metadata service" in errors(source)[0]
    assert source.tried[1].outcome == "no answer yet"


def test_ssh_keys_are_requested_more_often_than_other_values(guest: Guest) -> None:
    with serve("ec2", faults=Faults(fail=6, status=429, only="openssh-key")) as service:
        assert guest.boot("ec2", service.url, simulated_time()).metadata.ssh_keys == (EXAMPLE_KEY,)


def test_azure_may_answer_410_for_70_seconds_but_not_forever(guest: Guest) -> None:
    timeouts = simulated_time()
    with serve("azure-updating", clock=timeouts.now) as service:
        assert guest.boot("azure", service.url, timeouts).metadata.ssh_keys == (EXAMPLE_KEY,)
    assert 70 <= timeouts.now() <= 75
    timeouts = simulated_time()
    with serve("azure", faults=Faults(fail=10_000, status=410)) as service:
        assert guest.boot("azure", service.url, timeouts).unread
    assert 90 <= timeouts.now() <= 95


def test_os_login_removes_the_keys_that_an_earlier_boot_installed(guest, capsys) -> None:
    (guest.root / "etc").mkdir()
    account = f"core:x:{os.geteuid()}:{os.getegid()}::/home/core:/bin/sh\n"
    (guest.root / "etc/passwd").write_text(account)
    for attributes in ({}, {"enable-oslogin": "TRUE"}):
        with serve("gce", Instance(attributes=attributes)) as service:
            guest.cmdline(f"proa.datasource=gce@{service.url}")
            boot.boot(guest.machine, at="network")
        keys = (guest.root / "home/core/.ssh/authorized_keys").read_text()
        assert (EXAMPLE_KEY in keys) == (not attributes)
    assert "Proa has no OS Login" in capsys.readouterr().out


# Addresses that the user configures.


@pytest.mark.parametrize("on_disk", [b"", b"#cloud-config\n", b"#cloud-config\nhostname: disk\n"])
def test_seedfrom_replaces_the_documents_of_a_disk_but_not_its_instance_id(guest, on_disk) -> None:
    with serve("nocloud", Instance(user_data=SECRET, vendor_data="#cloud-config\n")) as service:
        source = guest.seed(f"instance-id: a\nseedfrom: {service.url}/", on_disk)
    assert (source.user_data, source.vendor_data) == (SECRET, b"#cloud-config\n")
    metadata = source.metadata
    assert (metadata.instance_id, metadata.hostname) == ("a", "web-1")
    assert (metadata.ssh_keys, metadata.network[0]) == ((EXAMPLE_KEY,), "cloud-init")
    assert (source.problems, source.follow) == ((), "")


def test_a_document_but_no_placeholder_stands_in_for_a_seed_that_fails(guest: Guest) -> None:
    with serve("nocloud") as service:
        assert guest.seed(f"seedfrom: {service.url}/none/", b"#cloud-config\n{}\n").unread
        source = guest.seed(f"seedfrom: {service.url}/none/", SECRET)
    assert (source.user_data, [p.level for p in source.problems]) == (SECRET, ["warning"])


def test_a_seed_needs_only_user_data(guest: Guest) -> None:
    faults = Faults(fail=1, status=403, only="meta-data")
    with serve("nocloud", Instance(user_data=SECRET), faults) as service:
        source = guest.seed(f"seedfrom: {service.url}", b"")
    assert (source.user_data, source.unread) == (SECRET, False)


@pytest.mark.parametrize(
    ("address", "path", "query"),
    [
        ("/seed", "/seed/user-data", {}),
        ("/seed?id=7&file=", "/seed", {"id": "7", "file": "user-data"}),
        ("/%s.txt?id=7", "/user-data.txt", {"id": "7"}),
    ],
)
def test_the_urls_of_a_seed_are_those_that_cloud_init_requests(guest, address, path, query) -> None:
    with serve("nocloud") as service:
        guest.cmdline(f"ds=nocloud;s={service.url}{address}")
        guest.ask()
    assert (path, query) in [(request.path, request.query) for request in service.requests]


def test_a_cloud_config_url_on_the_kernel_command_line_is_used(guest: Guest) -> None:
    with serve("nocloud", Instance(user_data=SECRET)) as service:
        guest.cmdline(f"cloud-config-url={service.url}/user-data")
        assert guest.find() is None
        source = guest.ask()
    assert source.user_data == SECRET
    assert source.metadata == Metadata()


def test_the_last_of_several_addresses_is_used(guest: Guest) -> None:
    with serve("nocloud", Instance(user_data=SECRET)) as service:
        unreachable = "http://127.0.0.1:9/a"
        guest.cmdline(f"cloud-config-url={unreachable} cloud_config_url={service.url}/user-data")
        assert guest.ask().user_data == SECRET


@pytest.mark.parametrize("where", ["cmdline", "serial"])
def test_nocloud_files_are_downloaded(guest: Guest, where: str) -> None:
    with serve("nocloud", Instance(user_data=SECRET, vendor_data="#cloud-config\n")) as service:
        setting = f"ds=nocloud;s={service.url}/;i=i-mine"
        if where == "cmdline":
            guest.cmdline(setting)
        else:
            guest.smbios(product_serial=setting)
        assert guest.find() is None
        source = guest.ask()
    assert source.user_data == SECRET
    assert source.vendor_data == b"#cloud-config\n"
    assert source.metadata.instance_id == "i-mine", "the setting has priority"
    assert source.metadata.hostname == "web-1"
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)


def test_credentials_in_an_address_are_used_but_never_shown(guest: Guest) -> None:
    with serve("nocloud", Instance(user_data=SECRET)) as service:
        host = service.url.removeprefix("http://")
        guest.cmdline(f"cloud-config-url=http://me:sword%20fish@{host}/user-data?token=swordfish")
        source = guest.ask()
        request = service.requests[-1]
    assert source.user_data == SECRET
    assert request.headers["authorization"] == "Basic bWU6c3dvcmQgZmlzaA=="
    assert request.query == {"token": "swordfish"}
    assert "sword" not in f"{source!r} {source.name} {source.tried}"


def test_errors_about_an_address_do_not_show_its_credentials(guest: Guest) -> None:
    with serve("nocloud") as service:
        host = service.url.removeprefix("http://")
        guest.cmdline(f"cloud-config-url=http://me:swordfish@{host}/none?swordfish")
        source = guest.ask()
    assert source.unread
    assert f"http://{host}/none: the server answered 404" in errors(source)[0]
    assert "swordfish" not in repr(source)


def test_a_disk_can_refer_to_an_address(guest: Guest) -> None:
    seed = guest.root / "var/lib/cloud/seed/nocloud"
    seed.mkdir(parents=True)
    with serve("nocloud", Instance(user_data=SECRET)) as service:
        local_source = Source(
            "disk", Metadata(hostname="web-9"), None, follow=f"{service.url}/user-data"
        )
        assert wants_network(guest.machine, local_source)
        source = guest.ask(local_source=local_source)
    assert source.metadata.hostname == "web-9"
    assert source.user_data == SECRET
    assert not source.follow


def test_https_requires_a_trusted_certificate(
    guest: Guest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate = self_signed(tmp_path / "server.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with serve("nocloud", Instance(user_data=SECRET), tls=context) as service:
        address = service.url.replace("http://127.0.0.1", "https://localhost")
        guest.cmdline(f"cloud-config-url={address}/user-data")
        rejected = guest.ask(replace(QUICK, wait=lambda *_: True))  # no retries
        assert "certificate verify failed" in errors(rejected)[0]
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        assert guest.ask().user_data == SECRET


def self_signed(path: Path) -> Path:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    encoding = serialization.Encoding.PEM
    plain = serialization.NoEncryption()
    path.write_bytes(
        key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, plain)
        + certificate.public_bytes(encoding)
    )
    return path


def test_user_data_of_a_service_has_priority_over_the_oem_configuration(guest: Guest) -> None:
    oem = guest.root / "usr/share/oem/cloud-config.yml"
    oem.parent.mkdir(parents=True)
    oem.write_bytes(b"#cloud-config\nhostname: oem\n")
    with serve("gce", Instance(user_data=SECRET)) as service:
        guest.cmdline("")
        guest.smbios(product_name="Google")
        assert guest.find() is None
        guest.cmdline(f"proa.datasource=oem,gce@{service.url}")
        source = guest.ask()
    assert source.user_data == SECRET
    assert source.vendor_data == b"#cloud-config\nhostname: oem\n"


def test_an_invalid_disk_is_a_warning_if_a_service_responds(guest: Guest) -> None:
    seed = guest.root / "var/lib/cloud/seed/nocloud"
    seed.mkdir(parents=True)
    (seed / "user-data").write_bytes(SECRET)
    (seed / "meta-data").write_bytes(b"[")
    with serve("gce") as service:
        guest.cmdline(f"proa.datasource=nocloud,gce@{service.url}")
        assert guest.find() is None
        source = guest.ask()
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
    assert [problem.level for problem in source.problems] == ["warning"]
    assert source.tried[0].name.startswith("NoCloud directory")


def test_ssh_keys_of_an_invalid_disk_are_used_if_no_service_responds(guest: Guest) -> None:
    seed = guest.root / "var/lib/cloud/seed/nocloud"
    seed.mkdir(parents=True)
    (seed / "user-data").write_bytes(b"\0" * (3 << 20))
    (seed / "meta-data").write_bytes(f"public-keys: [{EXAMPLE_KEY}]".encode())
    with serve("gce", faults=Faults(fail=10_000)) as service:
        guest.cmdline(f"proa.datasource=nocloud,gce@{service.url}")
        source = guest.ask(simulated_time())
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
    assert len(errors(source)) == 2


def test_a_disk_that_is_attached_late_is_used(guest: Guest) -> None:
    with serve("gce") as service:
        guest.cmdline(f"proa.datasource=nocloud,gce@{service.url}")
        assert guest.find() is None
        seed = guest.root / "var/lib/cloud/seed/nocloud"
        seed.mkdir(parents=True)
        (seed / "user-data").write_bytes(SECRET)
        assert guest.ask().user_data == SECRET
        assert service.requests == ()


def test_a_service_can_be_chosen_by_name_and_address_like_in_coreos_cloudinit(guest: Guest) -> None:
    with serve("digitalocean", Instance(user_data=SECRET)) as service:
        source = find_named("digitalocean", f"{service.url}/", guest.machine, QUICK)
    assert source is not None
    assert source.user_data == SECRET
    with serve("nocloud") as service:
        source = find_named("url", f"{service.url}/none", guest.machine, QUICK)
    assert source is not None
    assert source.unread


# Failures.


def test_many_values_are_requested_from_a_slow_service_at_once(guest: Guest) -> None:
    with serve("ec2", faults=Faults(slow=0.3)) as service:
        source = guest.boot("ec2", service.url)
        assert service.max_concurrent > 4
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
    assert source.problems == ()


@pytest.mark.parametrize("status", [429, 500, 503])
def test_temporary_failures_are_retried(guest: Guest, status: int) -> None:
    for kind in ("gce", "digitalocean", "openstack", "azure"):
        with serve(kind, faults=Faults(fail=4, status=status)) as service:
            source = guest.boot(kind, service.url, simulated_time())
        assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
        assert source.problems == ()


@pytest.mark.parametrize("status", [404, 410])
def test_requests_are_retried_until_azure_knows_the_machine(guest: Guest, status: int) -> None:
    with serve("azure", faults=Faults(fail=3, status=status)) as service:
        assert guest.boot("azure", service.url).metadata.ssh_keys == (EXAMPLE_KEY,)


def test_a_rejected_request_is_not_retried(guest: Guest) -> None:
    with serve("gce", faults=Faults(fail=100, status=403)) as service:
        source = guest.boot("gce", service.url)
        assert len(service.requests) == 1
    assert "the server answered 403" in errors(source)[0]


def test_a_service_may_start_late(guest: Guest) -> None:
    port = free_port()
    with contextlib.ExitStack() as services:

        def start(*_: object) -> None:  # after the first connection has been refused
            services.enter_context(serve("gce", address=("127.0.0.1", port)))

        source = guest.boot("gce", f"http://127.0.0.1:{port}", replace(QUICK, wait=start))
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)


def test_a_service_that_never_responds_is_an_error_after_the_deadline(guest: Guest) -> None:
    with serve("gce", faults=Faults(silent=True)) as service:
        source = guest.boot("gce", service.url, SHORT)
    assert "timed out" in errors(source)[0]
    assert source.metadata == Metadata()
    assert source.tried[0].seconds < SHORT.deadline + SHORT.grace + 5


def test_a_very_slow_response_does_not_delay_the_boot_beyond_the_deadline(guest: Guest) -> None:
    # Each byte arrives within the time-out of a request, but the whole response would not.
    with serve("gce", faults=Faults(drip=0.05)) as service:
        source = guest.boot("gce", service.url, SHORT)
    assert "timed out" in errors(source)[0]


def test_very_slow_headers_do_not_delay_the_boot_beyond_the_deadline(guest: Guest) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def answer() -> None:
            while True:
                try:
                    connection, _ = server.accept()
                    with connection:
                        while connection.send(b"H"):
                            time.sleep(0.05)
                except OSError:
                    if server.fileno() < 0:
                        return

        thread = threading.Thread(target=answer)
        thread.start()
        source = guest.boot("gce", f"http://127.0.0.1:{server.getsockname()[1]}", SHORT)
        server.shutdown(socket.SHUT_RDWR)
        server.close()
        thread.join()
    assert source.unread


def test_incomplete_responses_are_retried_and_reported(guest: Guest) -> None:
    with serve("gce", faults=Faults(cut=True)) as service:
        source = guest.boot("gce", service.url, simulated_time())
        assert len(service.requests) > 1
    assert source.unread


def test_ssh_keys_are_read_even_if_user_data_cannot_be_read(guest: Guest) -> None:
    faults = Faults(fail=10_000, only="user-data")
    with serve("ec2", Instance(user_data=SECRET), faults) as service:
        source = guest.boot("ec2", service.url, replace(QUICK, wait=lambda *_: True))
    assert source.unread
    assert "cannot read the user-data" in errors(source)[0]
    assert source.user_data is None
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)


def test_an_optional_value_that_cannot_be_read_is_skipped(guest: Guest) -> None:
    with serve("ec2", faults=Faults(fail=10_000, only="ipv6")) as service:
        source = guest.boot("ec2", service.url)
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
    assert "public_ipv6" not in source.metadata.addresses
    (problem,) = source.problems
    assert problem.level == "warning"
    assert problem.message.endswith("/latest/meta-data/ipv6: the server answered 503; left out")


# Wrong responses.


@pytest.mark.parametrize("kind", CLOUDS)
def test_web_pages_are_rejected(guest: Guest, kind: str) -> None:
    with serve(kind, faults=Faults(html=True)) as service:
        source = guest.boot(kind, service.url)
        assert len(service.requests) <= 2
    assert "a web page" in errors(source)[0]
    assert source.metadata == Metadata()


@pytest.mark.parametrize("kind", CLOUDS)
def test_json_of_the_wrong_type_is_rejected(guest: Guest, kind: str) -> None:
    with serve(kind, faults=Faults(wrong=True)) as service:
        source = guest.boot(kind, service.url)
    assert source.unread
    assert source.metadata == Metadata()


@pytest.mark.parametrize("kind", ["ec2", "gce", "openstack", "digitalocean"])
def test_an_endless_response_is_rejected(guest: Guest, kind: str) -> None:
    with serve(kind, faults=Faults(endless=True)) as service:
        source = guest.boot(kind, service.url)
    assert "larger than" in errors(source)[0]


def test_endless_redirects_are_rejected(guest: Guest) -> None:
    with serve("gce", faults=Faults(redirects=True)) as service:
        source = guest.boot("gce", service.url)
        assert len(service.requests) == 6
    assert "too many redirects" in errors(source)[0]


def test_redirects_to_another_server_are_rejected(guest: Guest) -> None:
    with serve("nocloud") as other:
        with serve("gce", faults=Faults(elsewhere=other.url)) as service:
            source = guest.boot("gce", service.url)
        assert other.requests == ()
    assert "another server" in errors(source)[0]


@pytest.mark.parametrize("option", ["cloud-config-url={}/user-data", "ds=nocloud;s={}/"])
def test_an_owners_url_may_redirect_to_another_server(guest: Guest, option: str) -> None:
    with (
        serve("nocloud", Instance(user_data=SECRET)) as other,
        serve("nocloud", faults=Faults(elsewhere=other.url)) as service,
    ):
        guest.cmdline(option.format(service.url.replace("//", "//me:swordfish@")))
        assert guest.ask().user_data == SECRET
    assert not any("authorization" in request.headers for request in other.requests)


@pytest.mark.parametrize("cloud", CLOUDS)
def test_no_proxy_is_used(guest: Guest, monkeypatch: pytest.MonkeyPatch, cloud: str) -> None:
    with serve("nocloud") as proxy, serve(cloud) as service:
        monkeypatch.setenv("http_proxy", proxy.url)
        assert guest.boot(cloud, service.url).metadata.ssh_keys == (EXAMPLE_KEY,)
        assert proxy.requests == ()


def test_a_web_page_instead_of_user_data_is_an_error(guest: Guest) -> None:
    with serve("nocloud", Instance(user_data=PAGE)) as service:
        guest.cmdline(f"cloud-config-url={service.url}/user-data")
        assert "a web page" in errors(guest.ask())[0]


def test_user_data_may_have_the_content_type_text_html(guest: Guest) -> None:
    with serve("openstack", Instance(user_data=SECRET)) as service:  # like Nova
        assert guest.boot("openstack", service.url).user_data == SECRET


def test_responses_without_googles_header_are_rejected(guest: Guest) -> None:
    with serve("nocloud", Instance(user_data=b"{}")) as service:
        guest.cmdline(f"proa.datasource=gce@{service.url}/user-data")
        source = guest.ask()
    assert source.unread


# Several sources at once.


def test_the_source_that_responds_is_used_and_the_other_reported(guest: Guest) -> None:
    with serve("gce", faults=Faults(silent=True)) as silent, serve("openstack") as working:
        guest.cmdline(f"proa.datasource=gce@{silent.url},openstack@{working.url}")
        source = guest.ask()
    assert source.name.startswith("OpenStack")
    assert [tried.name.partition(" ")[0] for tried in source.tried] == ["GCE", "OpenStack"]
    assert source.tried[1].outcome == "used"


def test_a_configured_address_has_priority_over_a_faster_cloud(guest: Guest) -> None:
    with (
        serve("nocloud", Instance(user_data=SECRET), Faults(slow=0.6)) as slow,
        serve("gce") as quick,
    ):
        setting = f"proa.datasource=url,gce@{quick.url} cloud-config-url={slow.url}/user-data"
        guest.cmdline(setting)
        source = guest.ask()
    assert source.user_data == SECRET
    assert source.tried[1].outcome == "valid, but another one was used"


def test_the_cloud_is_used_if_a_configured_address_fails(guest: Guest) -> None:
    with serve("nocloud") as wrong, serve("gce") as cloud:
        setting = f"proa.datasource=url,gce@{cloud.url} cloud-config-url={wrong.url}/none"
        guest.cmdline(setting)
        source = guest.ask()
    assert source.metadata.ssh_keys == (EXAMPLE_KEY,)
    assert "404" in source.tried[0].outcome


def racer(name, fetch, timeouts=QUICK) -> Racer:
    return Racer(Candidate(name), Client(name, "", timeouts), lambda client, _: fetch(client))


def test_a_bug_in_one_source_does_not_affect_another() -> None:
    def bug(client: Client) -> Source:
        raise RuntimeError("swordfish")

    good = Source("good", Metadata(), b"")
    source, tried = race([racer("bad", bug), racer("good", lambda client: good)], None, QUICK)
    assert source is good
    assert tried[0].outcome == "unexpected: RuntimeError"


def test_the_first_of_two_working_sources_is_used() -> None:
    def after(seconds: float, name: str) -> Racer:
        def fetch(client: Client) -> Source:
            time.sleep(seconds)
            return Source(name, Metadata(), b"")

        return racer(name, fetch)

    timeouts = replace(QUICK, grace=5)
    source, _ = race([after(0.1, "first"), after(0, "second")], None, timeouts)
    assert source is not None
    assert source.name == "first"


def test_requests_to_other_sources_are_stopped() -> None:
    ended = threading.Event()

    def loser(client: Client) -> Source:
        def fail() -> Source:
            raise FetchError("not now")

        try:
            return client.until(fail)
        finally:
            ended.set()

    timeouts = replace(QUICK, deadline=7200, first_pause=3600, longest_pause=3600)
    good = Source("good", Metadata(), b"")
    race([racer("good", lambda client: good), racer("loser", loser, timeouts)], None, timeouts)
    assert ended.wait(10)
