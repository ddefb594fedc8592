"""A boot finds and applies its configuration. It continues even if the configuration is invalid."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from proa.machine.cloudconfig import boot as cloudinit
from proa.machine.cloudconfig import history
from proa.machine.cloudconfig.changes import Stage, fingerprint
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import nocloud, vmware
from proa.machine.cloudconfig.sources.clouds import openstack
from proa.machine.commands.cloudinit import main
from proa.machine.system import CommandFailed, FetchError
from support import effort
from support.cloudconfig import only_login, plan

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"


class Lab:
    """A fake machine: a root directory, and disks that are copied there when they are mounted."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.disks: dict[str, dict[str, bytes]] = {}
        self.late = False
        self.commands: list[str] = []
        self.hostname = ""
        self.answers: dict[str, bytes] = {}
        self.started: list[str] = []
        self.scripts: list[str] = []
        (root / "etc").mkdir()
        ids = f"{os.geteuid()}:{os.getegid()}"
        (root / "etc/passwd").write_text(f"core:x:{ids}::/home/core:/bin/bash\n")

    def plug(self, label: str, files: dict[str, bytes]) -> None:
        self.disks[label] = files

    def _show(self) -> None:
        folder = self.root / "dev/disk/by-label"
        folder.mkdir(parents=True, exist_ok=True)
        for label, content in self.disks.items():
            (folder / label).write_bytes(repr(content).encode())

    def run(self, command: Sequence[str], stdin: bytes) -> None:
        self.commands.append(command[0])
        if "start" in command:
            self.started.append(command[-1])
        if command[0] == "udevadm":
            self._show()
        if command[0] == "mount":
            for name, content in self.disks[Path(command[-2]).name].items():
                path = Path(command[-1]) / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
        if command[0] == "umount":
            for path in sorted(Path(command[-1]).rglob("*"), reverse=True):
                path.rmdir() if path.is_dir() and not path.is_symlink() else path.unlink()

    def set_hostname(self, name: str) -> None:
        self.hostname = name

    def fetch(self, url: str, _headers: Mapping[str, str]) -> bytes:
        if url not in self.answers:
            raise FetchError(f"{url}: HTTP 404")
        return self.answers[url]

    def start(self, unit: str, _timeout: float | None) -> int:
        self.scripts.append(unit)
        return 0

    def boot(self, at: Stage = "local") -> int:
        if not self.late:
            self._show()
        machine = Machine(
            self.root,
            self.run,
            self.set_hostname,
            fetch=self.fetch,
            start=self.start,
            ask=lambda *_: (0, ""),
        )
        return cloudinit.boot(machine, at=at)

    @property
    def status(self) -> dict[str, Any]:
        content = json.loads((self.root / "run/proa/cloudinit.json").read_text())
        assert isinstance(content, dict)
        return content

    @property
    def keys(self) -> str:
        return (self.root / "home/core/.ssh/authorized_keys").read_text()


@pytest.fixture
def lab(tmp_path: Path) -> Lab:
    return Lab(tmp_path)


def drive(user_data: bytes, **metadata: object) -> dict[str, bytes]:
    return {
        "openstack/latest/meta_data.json": json.dumps(metadata).encode(),
        "openstack/latest/user_data": user_data,
    }


def test_a_config_drive_is_applied_and_unmounted(lab: Lab) -> None:
    document = b"#cloud-config\nhostname: web-1\n"
    lab.plug("config-2", drive(document, uuid="i-1", hostname="x", public_keys={"a": KEY}))
    assert lab.boot() == 0
    assert lab.hostname == "web-1"
    assert KEY in lab.keys
    assert lab.commands == ["mount", "umount"]
    assert not (lab.root / "run/proa/configdrive").exists()
    assert (lab.status["state"], lab.status["instance_id"]) == ("applied", "i-1")


def test_a_nocloud_disk_is_applied(lab: Lab) -> None:
    meta = f"instance-id: i-1\nlocal-hostname: web-2\npublic-keys:\n- {KEY}\n".encode()
    lab.plug("cidata", {"meta-data": meta, "user-data": b"#cloud-config\n"})
    assert lab.boot() == 0
    assert lab.hostname == "web-2"
    assert KEY in lab.keys


def test_the_network_of_the_cloud_is_configured_for_this_boot(lab: Lab) -> None:
    network = b"version: 2\nethernets:\n  a:\n    match: {macaddress: '52:54:00:12:34:56'}\n"
    network += b"    addresses: [192.0.2.7/24]\n    gateway4: 192.0.2.1\n"
    lab.plug("cidata", {"meta-data": b"instance-id: i-1\n", "network-config": network})
    assert lab.boot() == 0
    (file,) = (lab.root / "run/systemd/network").glob("*.network")
    assert "Address=192.0.2.7/24\n" in file.read_text()
    assert "systemctl" in lab.commands


def test_an_error_in_vendor_data_does_not_reject_user_data(lab: Lab) -> None:
    lab.plug(
        "cidata",
        {
            "meta-data": b"instance-id: i-1\n",
            "user-data": b"#cloud-config\nhostname: web-1\n",
            "vendor-data": b"#cloud-config\nusers: nobody knows\nwrite_files: {a: b}\n",
        },
    )
    assert lab.boot() == 0
    assert lab.hostname == "web-1"
    assert lab.status["state"] == "applied"
    assert any("vendor-data" in problem["message"] for problem in lab.status["problems"])


def test_an_invalid_network_description_does_not_change_the_network(lab: Lab) -> None:
    document = b"#cloud-config\nhostname: web-1\n"
    lab.plug("cidata", {"meta-data": b"", "user-data": document, "network-config": b"version: 9\n"})
    assert lab.boot() == cloudinit.FAILED
    assert lab.hostname == "web-1"
    assert not (lab.root / "run/systemd").exists()
    assert any("network" in str(problem) for problem in lab.status["problems"])
    assert lab.status["state"] == "failed"


def test_a_stage_that_does_not_start_is_reported(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(command: Sequence[str], stdin: bytes) -> None:
        if command[0] == "systemctl":
            raise CommandFailed("systemctl: no such unit (5)")
        lab.run(command, stdin)

    lab.plug("config-2", drive(b"#cloud-config\nruncmd: [echo hello]\n"))
    lab._show()
    machine = Machine(lab.root, broken, lab.set_hostname)
    assert cloudinit.boot(machine) == cloudinit.FAILED
    assert lab.status["state"] == "failed"
    assert "no such unit" in json.dumps(lab.status["problems"])


def test_the_boot_waits_for_a_disk_that_appears_late(lab: Lab) -> None:
    lab.late = True
    lab.plug("config-2", drive(b"", hostname="web-1"))
    assert lab.boot() == 0
    assert lab.hostname == "web-1"


def test_a_boot_without_a_disk_changes_nothing(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    assert lab.boot() == 0
    assert lab.status["state"] == "nothing"
    assert "nothing to apply" in capsys.readouterr().out


def test_a_rejected_document_is_reported_and_the_keys_of_the_cloud_are_added(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    lab.plug("config-2", drive(b"#cloud-config\nhostname: [\n", public_keys={"a": KEY}))
    assert lab.boot() == cloudinit.REFUSED
    assert KEY in lab.keys
    assert lab.status["state"] == "refused"
    printed = capsys.readouterr().out
    assert "cloud-config: line 3: error: YAML:" in printed
    assert "document rejected" in printed


def test_the_boot_continues_if_a_disk_cannot_be_mounted(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(command: Sequence[str], stdin: bytes) -> None:
        raise CommandFailed(f"{command[0]}: bad superblock (32)")

    lab.plug("config-2", {})
    monkeypatch.setattr(lab, "run", broken)
    assert lab.boot() == cloudinit.REFUSED
    assert "bad superblock" in json.dumps(lab.status)


def test_a_link_on_the_disk_is_not_followed(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    def mount(command: Sequence[str], stdin: bytes) -> None:
        if command[0] == "mount":
            folder = Path(command[-1]) / "openstack/latest"
            folder.mkdir(parents=True)
            (folder / "user_data").symlink_to(lab.root / "etc/passwd")

    lab.plug("config-2", {})
    monkeypatch.setattr(lab, "run", mount)
    assert lab.boot() == cloudinit.REFUSED
    assert "is a symbolic link" in json.dumps(lab.status)


def test_an_unexpected_exception_does_not_stop_the_boot(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(*_: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr("proa.machine.cloudconfig.sources.find", crash)
    assert lab.boot() == cloudinit.UNEXPECTED
    assert 'RuntimeError: a bug (step "read the source")' in lab.status["problems"][0]["message"]


def test_the_journal_names_the_steps_that_a_boot_takes(lab, capsys, monkeypatch):
    def steps():
        lab.boot()
        lines = capsys.readouterr().out.splitlines()
        return [line.partition("local stage: ")[2] for line in lines if line.startswith("<7>")]

    monkeypatch.setenv("JOURNAL_STREAM", "8:1")
    lab.plug("config-2", drive(b"#cloud-config\nhostname: web-1\n", uuid="i-1"))
    assert steps()[:6] == [
        "locate sources",
        "load the last plan",
        "read the source",
        "plan",
        "check for an update",
        "apply",
    ]
    assert steps()[:4] == ["locate sources", "load the last plan", "check for an update", "apply"]


def test_a_second_boot_changes_nothing(lab: Lab) -> None:
    document = b"#cloud-config\nhostname: web-1\nwrite_files: [{path: /srv/a, content: hi}]\n"
    lab.plug("config-2", drive(document, uuid="i-1", public_keys={"a": KEY}))
    lab.boot()
    lab.boot()
    changes = lab.status["changes"]
    assert isinstance(changes, list)
    assert {change["status"] for change in changes} == {"unchanged"}


def test_a_copied_disk_on_another_instance_is_configured_again(lab: Lab) -> None:
    document = b"#cloud-config\nwrite_files: [{path: /srv/a, content: hi}]\n"
    lab.plug("config-2", drive(document, uuid="i-1"))
    lab.boot()
    (lab.root / "srv/a").write_text("edited")
    lab.boot()
    assert (lab.root / "srv/a").read_text() == "edited"
    lab.plug("config-2", drive(document, uuid="i-2"))
    lab.boot()
    assert (lab.root / "srv/a").read_text() == "hi"


def test_a_copied_disk_gets_new_host_keys_and_loses_the_access_of_the_first_instance(
    lab: Lab,
) -> None:
    first = f"#cloud-config\nssh_authorized_keys: ['{KEY}']\nssh_pwauth: true\n".encode()
    lab.plug("config-2", drive(first, uuid="i-1"))
    (lab.root / "etc/ssh").mkdir()
    host_key = lab.root / "etc/ssh/ssh_host_ed25519_key"
    host_key.write_text("of the first")
    lab.boot()
    lab.boot()
    assert host_key.read_text() == "of the first"
    assert KEY in lab.keys
    lab.commands.clear()
    lab.plug("config-2", drive(b"#cloud-config\nhostname: two\n", uuid="i-2"))
    lab.boot()
    assert not host_key.exists()
    assert lab.commands.count("ssh-keygen") == 2
    assert KEY not in lab.keys
    assert list((lab.root / "etc/ssh/sshd_config.d").iterdir()) == []
    host_key.write_text("of the second")
    lab.boot()
    assert host_key.read_text() == "of the second"


OTHER_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9z other@there"
FIRST = f"#cloud-config\nssh_authorized_keys: ['{KEY}']\nssh_pwauth: true\n".encode()


@pytest.mark.parametrize("document", [b"#cloud-config\nhostname: [", b"#include\nhttp://x/y\n"])
def test_a_copied_disk_without_a_valid_document_only_accepts_the_keys_of_its_cloud(
    lab: Lab, document: bytes
) -> None:
    lab.plug("config-2", drive(FIRST, uuid="i-1"))
    lab.boot()
    assert KEY in lab.keys
    lab.plug("config-2", drive(document, uuid="i-2", public_keys={"a": OTHER_KEY}))
    for _ in range(2):
        lab.boot()
        assert (KEY in lab.keys, OTHER_KEY in lab.keys) == (False, True)
        assert list((lab.root / "etc/ssh/sshd_config.d").iterdir()) == []


def test_a_rejected_document_removes_no_keys_on_the_same_instance(lab: Lab) -> None:
    lab.plug("config-2", drive(FIRST, uuid="i-1"))
    lab.boot()
    rejected = drive(b"#cloud-config\nhostname: [", uuid="i-1", public_keys={"a": OTHER_KEY})
    lab.plug("config-2", rejected)
    assert lab.boot() == cloudinit.REFUSED
    assert (KEY in lab.keys, OTHER_KEY in lab.keys) == (True, True)


def test_ssh_deletekeys_false_keeps_the_host_keys_of_a_copied_disk(lab: Lab) -> None:
    (lab.root / "etc/ssh").mkdir()
    host_key = lab.root / "etc/ssh/ssh_host_ed25519_key"
    host_key.write_text("for all")
    for instance in ("i-1", "i-2"):
        lab.plug("config-2", drive(b"#cloud-config\nssh_deletekeys: false\n", uuid=instance))
        lab.boot()
        assert host_key.read_text() == "for all"


@pytest.mark.parametrize("content", [b"", b"[]", b"{", b'{"wishes": 1}', b"[" * 100_000])
def test_a_damaged_state_file_is_ignored(lab: Lab, content: bytes) -> None:
    (lab.root / "var/lib/proa").mkdir(parents=True)
    (lab.root / "var/lib/proa/cloudinit.json").write_bytes(content)
    lab.plug("config-2", drive(b"#cloud-config\nhostname: web-1\n"))
    assert lab.boot() == 0
    assert lab.hostname == "web-1"


def test_a_damaged_state_file_does_not_repeat_scripts(lab: Lab) -> None:
    (lab.root / "var/lib/proa").mkdir(parents=True)
    (lab.root / history.STATE[1:]).write_text("{")
    (lab.root / "usr/lib").mkdir(parents=True, exist_ok=True)
    (lab.root / "usr/lib/os-release").write_text("IMAGE_VERSION=1.0.0\n")
    lab.plug("config-2", drive(b"#cloud-config\nruncmd: [echo hello]\n"))
    lab.boot()
    lab.boot("final")
    assert not lab.scripts
    assert "held back" in str(lab.status["changes"])


def test_an_unreadable_state_file_does_not_count_as_a_first_boot(lab: Lab) -> None:
    (lab.root / history.STATE[1:]).mkdir(parents=True)
    lab.plug("config-2", drive(b"#cloud-config\nwrite_files: [{path: /etc/edited}]\n"))
    assert lab.boot() == cloudinit.UNEXPECTED
    assert history.STATE in str(lab.status["problems"])
    assert not (lab.root / "etc/edited").exists()


def test_invalid_metadata_is_ignored_with_a_warning() -> None:
    planned = plan(None, Metadata(hostname="not a name", ssh_keys=("x", KEY)))
    assert not planned.refused
    assert [change.describe() for change in planned.changes] == ["SSH keys of core (1)"]
    assert len(planned.problems) == 2


def test_a_dry_run_prints_the_changes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "config.yaml"
    path.write_text("#cloud-config\nhostname: web-1\nhostnam: x\n")
    assert main(["--file", str(path), "--dry-run"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        'line 3: warning: hostnam is not a known key; ignored; did you mean "hostname"?',
        "would do: hostname web-1",
    ]
    assert main(["--file", str(tmp_path / "none"), "--dry-run"]) == cloudinit.REFUSED
    assert "No such file" in capsys.readouterr().out


# Any input.

_WORDS = st.sampled_from(
    [
        *("hostname", "users", "write_files", "coreos", "units", "update", "name", "path", "x"),
        *("content", "encoding", "b64", "gzip", "permissions", "0644", "drop_ins", "a.service"),
        *("ssh_authorized_keys", KEY, "/etc/a", "../../x", "true", "~", "group", "passwd"),
        *(": ", "\n", "\n  ", "\n- ", "- ", "[", "]", "{", "}", ", ", "&a ", "*a", "<<: ", "!!"),
        *("'", '"', "|\n", ">-\n", "\t", "\r\n", "\0", "#", "---\n", "%YAML 1.1\n", "\\", "é"),
    ]
)
_DOCUMENTS = st.one_of(
    st.binary(max_size=300),
    st.binary(max_size=300).map(lambda tail: b"#cloud-config\n" + tail),
    st.binary(max_size=300).map(lambda tail: b"\x1f\x8b" + tail),
    st.lists(_WORDS, max_size=40).map(lambda words: f"#cloud-config\n{''.join(words)}".encode()),
)


@settings(max_examples=effort.cases(400), deadline=None)
@given(_DOCUMENTS)
def test_any_document_is_applied_or_rejected(document: bytes) -> None:
    planned = plan(document)
    if planned.refused:
        assert only_login(planned.changes)
        assert any(problem.level == "error" for problem in planned.problems)
    for problem in planned.problems:
        assert str(problem).isprintable()
    for change in planned.changes:
        assert change.describe().isprintable()
        assert fingerprint(change)


_TREES = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.text(max_size=12), _WORDS),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(st.one_of(_WORDS, st.text()), inner, max_size=4),
    ),
    max_leaves=20,
)


@settings(max_examples=effort.cases(300), deadline=None)
@given(_TREES)
def test_any_values_are_applied_or_rejected(tree: object) -> None:
    planned = plan(b"#cloud-config\n" + json.dumps(tree).encode())
    if planned.refused:
        assert only_login(planned.changes)
        assert any(problem.level == "error" for problem in planned.problems)


@settings(max_examples=effort.cases(200), deadline=None)
@given(st.one_of(st.binary(max_size=200), _TREES.map(lambda tree: json.dumps(tree).encode())))
def test_any_metadata_is_read_or_reported(data: bytes) -> None:
    files = {"meta-data": data, "openstack/latest/meta_data.json": data}
    for source in (nocloud.read("a", files.get, []), openstack.read("b", files.get, [])):
        plan(None, source.metadata)
        assert all(str(problem).isprintable() for problem in source.problems)


@settings(
    max_examples=effort.cases(100),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(user_data=st.binary(max_size=100), meta_data=st.binary(max_size=100))
def test_the_boot_continues_with_any_disk(lab: Lab, user_data: bytes, meta_data: bytes) -> None:
    files = {"openstack/latest/meta_data.json": meta_data}
    lab.plug("config-2", {**files, "openstack/latest/user_data": user_data})
    assert lab.boot() in (cloudinit.OK, cloudinit.REFUSED)


# Downloads and later stages.


def test_included_documents_are_applied_in_the_network_stage(lab: Lab) -> None:
    url = "http://192.0.2.1/web.yaml"
    metadata = {"uuid": "i-1", "hostname": "web-1", "public_keys": {"a": KEY}}
    lab.plug("config-2", drive(f"#include\n{url}\n".encode(), **metadata))
    lab.answers[url] = b"#cloud-config\nhostname: web-2\n"
    assert lab.boot() == 0
    assert (lab.hostname, lab.status["waiting_for"]) == ("web-1", ["network"])
    assert KEY in lab.keys
    assert "proa-cloudinit-network.service" in lab.started
    assert lab.boot("network") == 0
    assert (lab.hostname, lab.status["state"]) == ("web-2", "applied")
    assert set(lab.status["stages"]) == {"local", "network"}


def test_a_check_in_is_only_recorded_if_the_cloud_requires_it(lab: Lab) -> None:
    url = "http://192.0.2.1/web.yaml"
    lab.plug("config-2", drive(f"#include\n{url}\n".encode(), uuid="i-1"))
    lab.answers[url] = b"#cloud-config\nhostname: web-2\n"
    lab.boot()
    lab.boot("network")
    state = json.loads((lab.root / history.STATE[1:]).read_text())
    assert list(state["wishes"]) == ["hostname"]


def test_an_unavailable_include_is_reported_and_the_keys_of_the_cloud_are_added(lab: Lab) -> None:
    lab.plug("config-2", drive(b"#include\nhttp://192.0.2.1/x\n", public_keys={"a": KEY}))
    lab.boot()
    assert lab.boot("network") == cloudinit.REFUSED
    assert KEY in lab.keys
    assert any("192.0.2.1" in problem["message"] for problem in lab.status["problems"])


def test_commands_run_once_in_the_final_stage(lab: Lab) -> None:
    document = b"#cloud-config\nruncmd: [echo hello]\n"
    lab.plug("config-2", drive(document, uuid="i-1"))
    for _ in range(2):
        lab.scripts.clear()
        lab.boot()
        assert lab.status["waiting_for"] == ["final"]
        assert lab.scripts == []
        lab.boot("final")
        assert lab.status["waiting_for"] == []
    assert lab.scripts == []
    assert [c["status"] for c in lab.status["changes"]] == ["unchanged"]


def test_interfaces_are_renamed_by_a_separate_service(lab: Lab) -> None:
    network = b"version: 2\nethernets:\n  a:\n    match: {macaddress: '52:54:00:12:34:56'}\n"
    network += b"    set-name: lan0\n    dhcp4: true\n"
    lab.plug("cidata", {"meta-data": b"instance-id: i-1\n", "network-config": network})
    assert lab.boot() == 0
    assert lab.scripts == ["proa-script@network-names.service"]


# If nothing has changed, a boot reuses the plan of the last one.

DOCUMENT = b"""#cloud-config
hostname: web-1
hostnam: a warning
write_files:
- {path: /srv/edited, content: hi}
- {path: /srv/deleted, content: hi}
- {path: /srv/late, content: hi, defer: true}
bootcmd: [echo early]
runcmd: [echo late]
final_message: up
coreos:
  update: {group: beta}
  units:
  - {name: web.service, command: start, enable: true, content: "[Unit]"}
  - {name: now.service, runtime: true, content: "[Unit]"}
"""
NETWORK = b"version: 2\nethernets: {eth0: {addresses: [192.0.2.7/24]}}\n"


def nocloud_disk(user_data: bytes = DOCUMENT, instance: str = "i-1") -> dict[str, bytes]:
    meta_data = f"instance-id: {instance}\npublic-keys: ['{KEY}']\nlocal-ipv4: 192.0.2.7\n"
    return {"meta-data": meta_data.encode(), "user-data": user_data, "network-config": NETWORK}


def reboot(lab: Lab) -> dict[str, Any]:
    """Boot with an empty /run, all stages, and return the status without its times."""
    shutil.rmtree(lab.root / "run", ignore_errors=True)
    lab.commands.clear()
    lab.started.clear()
    lab.scripts.clear()
    lab.boot()
    if lab.status["waiting_for"]:
        lab.boot("final")
    status: dict[str, Any] = json.loads(json.dumps(lab.status).replace(str(lab.root), ""))
    for entry in (status, *status["tried"], *status["stages"].values()):
        del entry["seconds"]
    return status


def made_new_plan(lab: Lab) -> bool:
    """Return True if the last boot mounted the disk, which it only does to make a new plan."""
    return "mount" in lab.commands


def test_a_reused_plan_has_the_same_result_as_a_new_one(tmp_path: Path) -> None:
    results = []
    for name in ("with the last plan", "with a new plan"):
        (tmp_path / name).mkdir()
        lab = Lab(tmp_path / name)
        lab.plug("cidata", nocloud_disk())
        reboot(lab)
        (lab.root / "srv/edited").write_text("mine")
        (lab.root / "srv/deleted").unlink()
        if name == "with a new plan":
            (lab.root / cloudinit.PLAN[1:]).unlink()
        status = reboot(lab)
        assert made_new_plan(lab) == (name == "with a new plan")
        files = {str(p.relative_to(lab.root)): p.read_bytes() for p in lab.root.rglob("srv/*")}
        assert files == {"srv/edited": b"mine", "srv/deleted": b"hi", "srv/late": b"hi"}
        results.append((status, lab.started, lab.scripts))
    assert results[0] == results[1]
    assert {"kept", "done", "unchanged"} <= {
        change["status"] for change in results[0][0]["changes"]
    }
    assert "proa-script@bootcmd.service" in results[0][2]


def test_a_boot_with_a_reused_plan_does_not_load_the_parser(lab: Lab) -> None:
    lab.plug("cidata", nocloud_disk(b"#cloud-config\nhostname: web-1\n"))
    reboot(lab)
    script = """
import sys
from pathlib import Path
from proa.machine.cloudconfig import boot
from proa.machine.cloudconfig.machine import Machine
boot.boot(Machine(Path(sys.argv[1]), lambda command, stdin: None, print))
found = [name for name, module in sys.modules.items() if not hasattr(module, "__path__")]
print("loaded:", *(name for name in found if name.startswith(("proa.", "yaml"))))
"""
    command = [sys.executable, "-c", script, str(lab.root)]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    modules = result.stdout.partition("loaded: ")[2].split()
    loaded = {name.removeprefix("proa.machine.cloudconfig.") for name in modules}
    assert "apply.run" in loaded
    assert loaded.isdisjoint(("yaml", "plan", "config", "document.reader", "keys", "sources.disk"))
    assert "document.parse" not in loaded
    assert len(loaded) < 25


def _add_an_address(lab: Lab) -> None:
    with (lab.root / "etc/environment").open("a") as file:
        file.write("COREOS_PUBLIC_IPV4=192.0.2.1\n")


def _damage(lab: Lab) -> None:
    path = lab.root / cloudinit.PLAN[1:]
    path.write_bytes(path.read_bytes().replace(b"web.service", b"bad.service"))


def _update(lab: Lab) -> None:
    (lab.root / "usr/lib").mkdir(parents=True)
    (lab.root / "usr/lib/os-release").write_text("IMAGE_VERSION=2.0.0\n")


@pytest.mark.parametrize(
    "change",
    [
        lambda lab: lab.plug("cidata", nocloud_disk(DOCUMENT + b"locale: C.UTF-8\n")),
        lambda lab: lab.plug("cidata", nocloud_disk(instance="i-2")),
        lambda lab: lab.plug("cidata", {**nocloud_disk(), "vendor-data": b"#cloud-config\n"}),
        lambda lab: lab.plug("config-2", drive(b"#cloud-config\n")),
        lambda lab: (lab.root / cloudinit.PLAN[1:]).unlink(),
        _add_an_address,
        _damage,
        _update,
    ],
    ids=[
        *("document", "instance", "vendor-data", "another disk", "no kept plan"),
        *("environment", "damaged plan", "release"),
    ],
)
def test_any_changed_input_causes_a_new_plan(lab: Lab, change: Callable[[Lab], object]) -> None:
    lab.plug("cidata", nocloud_disk())
    reboot(lab)
    reboot(lab)
    assert not made_new_plan(lab)
    change(lab)
    reboot(lab)
    assert made_new_plan(lab)
    reboot(lab)
    # The plan for a copied disk removes the old host keys, so it is only valid for one boot.
    assert made_new_plan(lab) == (lab.status["instance_id"] == "i-2")


def test_an_incomplete_plan_is_not_used(lab: Lab) -> None:
    lab.plug("cidata", nocloud_disk())
    reboot(lab)
    content = (lab.root / cloudinit.PLAN[1:]).read_bytes()
    for size in (0, 1, 64, 65, 66, len(content) // 2, len(content) - 1):
        (lab.root / cloudinit.PLAN[1:]).write_bytes(content[:size])
        assert reboot(lab)["state"] == "applied"
        assert made_new_plan(lab)


def test_the_next_boot_completes_an_interrupted_one(lab: Lab) -> None:
    lab.plug("cidata", nocloud_disk())
    lab.boot()
    assert lab.scripts == ["proa-script@bootcmd.service"]
    reboot(lab)
    assert lab.scripts == ["proa-script@bootcmd.service", "proa-script@runcmd.service"]


@pytest.mark.parametrize(
    ("document", "code"),
    [
        (b"#cloud-config\nhostname: [\n", cloudinit.REFUSED),
        (b"#cloud-config\nwrite_files: [{path: /srv/a, owner: nobody9}]\n", cloudinit.FAILED),
    ],
)
def test_an_incompletely_applied_document_is_planned_at_each_boot(
    lab: Lab, document: bytes, code: int
) -> None:
    lab.plug("cidata", nocloud_disk(document))
    for _ in range(3):
        lab.commands.clear()
        assert lab.boot() == code
        assert made_new_plan(lab)


def test_a_failed_script_causes_a_new_plan(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    lab.plug("cidata", nocloud_disk())
    with monkeypatch.context() as broken:
        broken.setattr(lab, "start", lambda unit, timeout: int("runcmd" in unit))
        assert reboot(lab)["state"] == "failed"
    for new_plan in (True, False):
        assert reboot(lab)["state"] == "applied"
        assert made_new_plan(lab) == new_plan


def test_an_included_document_is_downloaded_at_each_boot(lab: Lab) -> None:
    url = "http://192.0.2.1/web.yaml"
    lab.plug("cidata", nocloud_disk(f"#include\n{url}\n".encode()))
    for name in ("web-1", "web-2", "web-3"):
        lab.answers[url] = f"#cloud-config\nhostname: {name}\n".encode()
        lab.boot()
        assert lab.status["waiting_for"] == ["network"]
        lab.boot("network")
        assert lab.hostname == name


def test_an_unchanged_document_revokes_access_granted_by_another_one(lab: Lab) -> None:
    lab.plug("cidata", nocloud_disk())
    reboot(lab)
    machine = Machine(lab.root, lab.run, lab.set_hostname)
    manual = plan(b"#cloud-config\nssh_pwauth: true\n").changes
    history.apply_and_remember(machine, manual, history.remembered(machine, ""))
    settings = lab.root / "etc/ssh/sshd_config.d/05-proa-cloud-config.conf"
    assert settings.exists()
    reboot(lab)
    assert not settings.exists()


def test_passwords_are_not_stored_in_plain_text(lab: Lab) -> None:
    lab.plug("cidata", nocloud_disk(b"#cloud-config\npassword: swordfish\n"))
    for _ in range(2):
        assert reboot(lab)["state"] == "applied"
        stored = [path.read_bytes() for path in (lab.root / "var").rglob("*") if path.is_file()]
        assert stored
        assert not any(b"swordfish" in content for content in stored)


@pytest.mark.parametrize(
    ("instance", "board", "recorded", "started"),
    [
        ("i-2", "two", True, ["proa-identity-renew.service"]),
        ("i-1", "two", True, ["proa-identity.service"]),
        ("i-2", "one", True, []),
        ("i-2", "two", False, []),  # an earlier release has made the disk
    ],
)
def test_a_boot_notices_that_its_disk_is_in_a_new_place(lab, instance, board, recorded, started):
    uuid = lab.root / "sys/class/dmi/id/product_uuid"
    uuid.parent.mkdir(parents=True)
    uuid.write_text("one")
    lab.plug("config-2", drive(b"#cloud-config\n", uuid="i-1"))
    lab.boot()
    (lab.root / "run/proa/cloudinit.json").unlink()
    if not recorded:
        (lab.root / "var/lib/proa/identity.json").unlink()
    uuid.write_text(board)
    lab.plug("config-2", drive(b"#cloud-config\n", uuid=instance))
    lab.boot()
    assert [unit for unit in lab.started if "identity" in unit] == started


@pytest.mark.parametrize("vendor, options", [("VMware, Inc.", ""), ("", "proa.datasource=nocluod")])
def test_a_warning_without_a_source_removes_no_keys(lab, monkeypatch, vendor, options):
    monkeypatch.setattr(vmware, "_is_installed", lambda *_: False)
    for name, text in (("sys/class/dmi/id/sys_vendor", vendor), ("proc/cmdline", "")):
        (lab.root / name).parent.mkdir(parents=True)
        (lab.root / name).write_text(text)
    lab.plug("cidata", {"user-data": f"#cloud-config\nssh_authorized_keys: [{KEY}]\n".encode()})
    lab.boot()
    lab.disks.clear()
    for folder in ("dev", "run"):
        shutil.rmtree(lab.root / folder)
    (lab.root / "proc/cmdline").write_text(options)
    assert lab.boot() == 0
    assert KEY in lab.keys
    assert [problem["level"] for problem in lab.status["problems"]] == ["warning"]
