"""``coreos-cloudinit`` has the same flags, output, exit codes and effects as the original."""

from __future__ import annotations

import gzip
import os
import threading
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from proa.machine.cloudconfig.machine import Machine
from proa.machine.commands import coreos_cloudinit
from proa.machine.commands.coreos_cloudinit import main, parse

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
KEY2 = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9y me@there"


class Fake:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.commands: list[str] = []
        (root / "etc").mkdir()
        ids = f"{os.geteuid()}:{os.getegid()}"
        (root / "etc/passwd").write_text(f"core:x:{ids}::/home/core:/bin/bash\n")
        self.machine = Machine(root, self._run, lambda _: None, ask=lambda *_: (0, ""))

    def _run(self, command: Sequence[str], stdin: bytes) -> None:
        self.commands.append(" ".join(command))

    def file(self, content: str | bytes) -> str:
        path = self.root / "user-data"
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return str(path)

    def call(self, *arguments: str, timeout: float = 5) -> int:
        return main(arguments, self.machine, timeout)


@pytest.fixture
def fake(tmp_path: Path) -> Fake:
    return Fake(tmp_path)


# The flags.


def test_flags_are_parsed_as_in_go() -> None:
    expected = {"from-file": "a", "validate": "true"}
    assert parse(["-from-file", "a", "-validate"]) == expected
    assert parse(["--from-file=a", "--validate=true"]) == expected
    assert parse(["-validate=false", "-from-file", "-x"]) == {"from-file": "-x"}
    assert parse(["-validate", "word", "-from-file", "a"]) == {"validate": "true"}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["-nonsense"], "flag provided but not defined: -nonsense"),
        (["-from-file"], "flag needs an argument: -from-file"),
        (["-validate=maybe"], 'invalid boolean value "maybe" for -validate: parse error'),
    ],
)
def test_an_invalid_flag_prints_the_error_of_go_and_the_usage(
    fake: Fake, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert fake.call(*arguments) == 2
    output = capsys.readouterr().err.splitlines()
    assert output[:2] == [message, "Usage of coreos-cloudinit:"]
    assert "  -from-file string" in output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "Provide at least one of --from-file"),
        (["-oem", "x"], 'Invalid option to -oem: "x". Supported options: ["azure"'),
        (["-convert-netconf=x", "-from-file=a"], "Invalid option to -convert-netconf: 'x'."),
        (["-workspace=relative", "-from-file=a"], "Invalid option to -workspace"),
        (["-ssh-key-name=a b", "-from-file=a"], "Invalid option to -ssh-key-name"),
    ],
)
def test_an_invalid_value_of_a_flag_exits_with_2(
    fake: Fake, capsys: pytest.CaptureFixture[str], arguments: list[str], message: str
) -> None:
    assert fake.call(*arguments) == 2
    assert capsys.readouterr().out.startswith(message)


def test_version_and_help_need_no_source(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    assert fake.call("-version") == 0
    assert capsys.readouterr().out.startswith("coreos-cloudinit 1.")
    assert fake.call("--help") == 0
    assert "Usage of coreos-cloudinit:" in capsys.readouterr().err


def test_oem_selects_the_sources(fake: Fake, monkeypatch: pytest.MonkeyPatch) -> None:
    selected: dict[str, str] = {}
    monkeypatch.setattr(
        coreos_cloudinit, "select", lambda flags, machine, timeout: selected.update(flags)
    )
    assert fake.call("-oem", "rackspace-onmetal") == 1
    assert selected["from-configdrive"] == "/media/configdrive"
    assert selected["convert-netconf"] == "debian"


# Applying documents.


def test_validate_fails_on_any_problem_and_changes_nothing(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    valid, invalid = "#cloud-config\nhostname: $private_ipv4\n", "#cloud-config\nhostnam: a\n"
    assert fake.call("-validate", "-from-file", fake.file(valid)) == 0
    assert fake.call("-validate", "-from-file", fake.file(invalid)) == 1
    assert "\nline 2: warning: hostnam is not a known key" in capsys.readouterr().err
    assert not (fake.root / "etc/hostname").exists()


def test_a_document_is_applied(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    body = f"#cloud-config\nhostname: web-1\nssh_authorized_keys: ['{KEY}']\n"
    assert fake.call("--from-file", fake.file(gzip.compress(body.encode(), mtime=0))) == 0
    assert (fake.root / "etc/hostname").read_text() == "web-1\n"
    assert KEY in (fake.root / "home/core/.ssh/authorized_keys").read_text()
    output = capsys.readouterr().err.splitlines()
    assert output[:3] == [
        'Checking availability of "local-file"',
        'Fetching meta-data from datasource of type "local-file"',
        'Fetching user-data from datasource of type "local-file"',
    ]


def test_an_invalid_document_fails_without_ignore_failure(fake: Fake) -> None:
    path = fake.file("#cloud-config\nhostname: a\ndisk_setup: []\n")
    assert fake.call("-from-file", path) == 1
    assert fake.call("-from-file", path, "-ignore-failure") == 0
    assert (fake.root / "etc/hostname").read_text() == "a\n"


def test_metadata_is_applied_even_if_the_document_is_invalid(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    drive = fake.root / "drive/openstack/latest"
    drive.mkdir(parents=True)
    (drive / "meta_data.json").write_text('{"hostname": "web-2", "public_keys": {}}')
    (drive / "user_data").write_text("unknown format\n")
    assert fake.call("-from-configdrive", "/drive") == 1
    assert (fake.root / "etc/hostname").read_text() == "web-2\n"
    assert "Failed to parse user-data: Unrecognized user-data format" in capsys.readouterr().err


def test_an_ignition_config_is_ignored(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    assert fake.call("-from-file", fake.file('{"ignition": {"version": "2.0.0"}}')) == 0
    assert capsys.readouterr().out == "Detected an Ignition config. Exiting...\n"


def test_a_script_is_stored_in_the_workspace_and_started(fake: Fake) -> None:
    path = fake.file("#!/bin/sh\necho hello\n")
    assert fake.call("-from-file", path, "-workspace", "/var/lib/mine") == 0
    (script,) = (fake.root / "var/lib/mine/scripts").glob("[0-9a-f]*")
    assert script.read_text() == "#!/bin/sh\necho hello\n"
    assert any(command.startswith("systemd-run ") for command in fake.commands)


def test_keys_with_another_ssh_key_name_are_added(fake: Fake) -> None:
    def run(key: str, *more: str) -> str:
        body = f"#cloud-config\nssh_authorized_keys: ['{key}']\n"
        assert fake.call("-from-file", fake.file(body), *more) == 0
        return (fake.root / "home/core/.ssh/authorized_keys").read_text()

    run(KEY)
    keys = run(KEY2, "-ssh-key-name", "ops")
    assert (KEY in keys, KEY2 in keys) == (True, True)
    assert KEY2 not in run(KEY, "-ssh-key-name", "ops")


def test_waiting_for_a_source_has_a_time_limit(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    assert fake.call("-from-file", str(fake.root / "nothing"), timeout=0.01) == 1
    assert capsys.readouterr().err.splitlines()[-1] == "No datasources available in time"


def test_the_first_available_source_is_used(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    path = fake.file("#cloud-config\nhostname: a\n")
    assert fake.call("-from-configdrive", "/nothing", "-from-file", path) == 0
    assert 'datasource of type "local-file"' in capsys.readouterr().err


def test_an_unsupported_cloud_fails_immediately(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    assert fake.call("-from-cloudsigma-metadata", timeout=60) == 1
    assert "this cloud is not supported" in capsys.readouterr().err


@pytest.fixture
def server_url() -> Iterator[str]:
    """Return the URL of a web server with one cloud-config."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path == "/web.yaml" else 404)
            self.end_headers()
            self.wfile.write(b"#cloud-config\nhostname: from-the-web\n")

        def log_message(self, format: str, *args: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_a_document_is_downloaded_from_a_url(fake: Fake, server_url: str) -> None:
    assert fake.call("-from-url", f"{server_url}/web.yaml") == 0
    assert (fake.root / "etc/hostname").read_text() == "from-the-web\n"


def test_the_last_url_on_the_kernel_command_line_is_used(
    fake: Fake, server_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (fake.root / "proc").mkdir()
    cmdline = f"ro cloud-config-url={server_url}/old cloud_config_url={server_url}/web.yaml quiet\n"
    (fake.root / "proc/cmdline").write_text(cmdline)
    assert fake.call("-from-proc-cmdline", "-validate") == 0
    assert 'datasource of type "proc-cmdline"' in capsys.readouterr().err


def test_an_unavailable_url_is_reported(
    fake: Fake, server_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert fake.call("-from-url", f"{server_url}/nothing", timeout=0.5) == 1
    assert capsys.readouterr().err.splitlines()[-1] == "No datasources available in time"


def test_convert_netconf_applies_the_network_of_a_config_drive(fake: Fake) -> None:
    latest = fake.root / "drive/openstack/latest"
    latest.mkdir(parents=True)
    (fake.root / "drive/openstack/content").mkdir()
    meta = '{"hostname": "a", "network_config": {"content_path": "/content/0000"}}'
    (latest / "meta_data.json").write_text(meta)
    interfaces = "auto eth0\niface eth0 inet static\n address 10.0.0.2\n netmask 255.255.255.0\n"
    (fake.root / "drive/openstack/content/0000").write_text(interfaces)
    network = fake.root / "run/systemd/network"
    assert fake.call("-from-configdrive", "/drive") == 0
    assert not network.exists()
    assert fake.call("-from-configdrive", "/drive", "-convert-netconf", "packet") == 1
    assert fake.call("-from-configdrive", "/drive", "-convert-netconf", "debian") == 0
    assert any("Address=10.0.0.2/24" in file.read_text() for file in network.iterdir())


def test_convert_netconf_without_a_network_config_fails(fake: Fake) -> None:
    path = fake.file("#cloud-config\nhostname: a\n")
    assert fake.call("-from-file", path, "-convert-netconf", "debian") == 1
    assert not (fake.root / "etc/hostname").exists()
