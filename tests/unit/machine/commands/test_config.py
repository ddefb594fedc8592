"""Documents are checked, applied, and undone unless confirmed."""

from __future__ import annotations

import io
import json
import os
import stat
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from proa.cli import main as cli
from proa.machine.cloudconfig import boot as cloudinit
from proa.machine.cloudconfig import history, trial
from proa.machine.cloudconfig.changes import Stage
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.status import STATUS
from proa.machine.commands import config, proactl
from proa.machine.system import CommandFailed, files
from proa.machine.system.machine import System

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
HASH = "$6$salt$QUtVdqDLMYGfBGrpDXH0mHRhnJcJcBPnBYYcTtkyJ0jqPZ0m1J7hGrNqNaYBtF6Ew"


class Fake:
    """A fake machine, which is a directory. The units in ``active`` are active."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.commands: list[str] = []
        self.active: set[str] = set()
        self.failed: set[str] = set()
        self.interrupt_at = ""
        self.hostname = "old"
        for folder in ("etc/skel", "run/proa", "var/lib/proa"):
            (root / folder).mkdir(parents=True)
        ids = f"{os.geteuid()}:{os.getegid()}"
        (root / "etc/passwd").write_text(f"core:x:{ids}::/home/core:/bin/bash\n")
        (root / "etc/group").write_text("sudo:x:27:\n")
        (root / "etc/shadow").write_text("core:*:1::::::\n")
        (root / "etc/hostname").write_text("old\n")
        monkeypatch.setattr("proa.machine.cloudconfig.machine.run_program", self._run)
        monkeypatch.setattr("proa.machine.cloudconfig.machine.ask_program", self._ask)
        monkeypatch.setattr("socket.sethostname", self._set_hostname)
        self.machine = Machine(root, self._run, self._set_hostname, ask=self._ask)

    def _set_hostname(self, name: str) -> None:
        self.hostname = name

    def _ask(self, command, stdin=b""):
        return 0, "\n".join(self.failed if "--state=failed" in command else self.active)

    def _run(self, command: Sequence[str], stdin: bytes = b"") -> None:
        line = " ".join(command)
        if self.interrupt_at and self.interrupt_at in line:
            raise KeyboardInterrupt
        self.commands.append(line)
        if "is-active" in line and command[-1] not in self.active:
            raise CommandFailed("inactive")
        if "is-enabled" in line:
            raise CommandFailed("disabled")
        if command[0] == "useradd":
            ids = f"{os.geteuid()}:{os.getegid()}"
            with (self.root / "etc/passwd").open("a") as file:
                file.write(f"{command[-1]}:x:{ids}::/home/{command[-1]}:/bin/sh\n")

    def call(self, *arguments: str) -> int:
        self.commands = []
        return proactl.main(["config", *arguments], System(root=self.root))

    def document(self, body: str) -> str:
        path = self.root / "web.yaml"
        path.write_text(f"#cloud-config\n{body}")
        return str(path)

    def seed(self, body: str) -> None:
        """Write the document that the machine applies at boot."""
        folder = self.root / "var/lib/cloud/seed/nocloud"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "meta-data").write_text("instance-id: i-1\n")
        (folder / "user-data").write_text(f"#cloud-config\n{body}")

    def tree(self) -> dict[str, tuple[bytes, int]]:
        """Return the content and mode of all files."""
        ignored = ("web.yaml", "config-try.lock")
        paths = [p for p in self.root.rglob("*") if p.is_file() and p.name not in ignored]
        return {
            str(p.relative_to(self.root)): (p.read_bytes(), stat.S_IMODE(p.stat().st_mode))
            for p in paths
        }


@pytest.fixture
def fake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fake:
    return Fake(tmp_path, monkeypatch)


# proactl config validate.


def test_a_valid_document(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    path = fake.document("hostname: web-1\n")
    assert fake.call("validate", path) == 0
    assert capsys.readouterr().out == f"{path}: valid\n"


def test_address_variables_cause_no_problem(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    document = "coreos: {etcd: {addr: '$private_ipv4:4001', peer_addr: '$public_ipv4:7001'}}\n"
    assert fake.call("validate", fake.document(document)) == 0
    assert capsys.readouterr().out.endswith(": valid\n")


@pytest.mark.parametrize(
    "value",
    [
        *("v1.local_hostname", "instance_id[2:]", "v1.region", "ds.meta_data.tags['role']"),
        *("ds.meta_data.count + 1", "'web-' + ds.meta_data.name", "ds.meta_data.n | int"),
    ],
)
def test_template_variables_of_clouds_cause_no_problem(
    fake: Fake, value: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = fake.document("")
    keys = "{% for key in public_ssh_keys %}\n- {{ key }}\n{% endfor %}\n"
    Path(path).write_text(
        f"## template: jinja\n#cloud-config\nhostname: {{{{ {value} }}}}\n"
        f"{{% if v1.cloud_name == 'ec2' %}}\ntimezone: UTC\n{{% endif %}}\n"
        f"ssh_authorized_keys:\n{keys}"
    )
    assert fake.call("validate", path) == 0
    assert capsys.readouterr().out == f"{path}: valid\n"


def test_an_unknown_template_variable_is_a_problem(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    path = fake.document("")
    Path(path).write_text("## template: jinja\n#cloud-config\nhostname: {{ v1.hostnam }}\n")
    assert fake.call("validate", "--strict", path) == 3
    assert 'unknown variable "hostnam"' in capsys.readouterr().out


def test_a_problem_without_a_column_only_has_a_line(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    path = fake.document("")
    Path(path).write_text("#cloud-config-archive\n- '#part-handler'\n")
    assert fake.call("validate", path) == 3
    assert capsys.readouterr().out.startswith(f"{path}:2: error: item 1 of the archive")


def test_each_problem_has_a_line_a_column_a_key_and_a_suggestion(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    path = fake.document("disk_setup: []\ncoreos:\n  unit: []\n")
    assert fake.call("validate", path) == 3
    assert capsys.readouterr().out.splitlines() == [
        f"{path}:2:13: error: disk_setup must be a mapping (key: value)",
        f'{path}:4:3: warning: coreos.unit is not a known key; ignored; did you mean "units"?',
        f"{path}: rejected, with 1 error and 1 warning",
    ]
    assert fake.call("validate", "--json", path) == 3
    report = json.loads(capsys.readouterr().out)
    assert (report["refused"], report["problems"][1]) == (
        True,
        {
            "level": "warning",
            "message": 'coreos.unit is not a known key; ignored; did you mean "units"?',
            "line": 4,
            "column": 3,
            "key": "coreos.unit",
            "suggestion": "units",
        },
    )


def test_warnings_are_only_errors_with_strict(fake: Fake) -> None:
    path = fake.document("hostnam: a\n")
    assert fake.call("validate", path) == 0
    assert fake.call("validate", path, "--strict") == 3


def test_a_document_can_be_read_from_standard_input(
    fake: Fake, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    data = io.BytesIO(b"#cloud-config\ndisk_setup: a\n")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(data))
    assert fake.call("validate", "-") == 3
    assert capsys.readouterr().out.startswith("-:2:13: error: ")


def test_included_documents_are_not_checked(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    path = fake.root / "web.yaml"
    path.write_text("#include\nhttp://127.0.0.1:9/web.yaml\n")
    assert fake.call("validate", str(path)) == 0
    assert "not downloaded and not checked" in capsys.readouterr().out


def test_a_missing_file_is_an_error(fake: Fake) -> None:
    assert fake.call("validate", str(fake.root / "nothing")) == 1


def test_proa_and_proactl_print_the_same_problems(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    path = fake.document("disk_setup: []\nusers: [{nam: x}]\n")
    for arguments in (["validate", path], ["validate", "--json", path]):
        assert fake.call(*arguments) == 3
        output = capsys.readouterr().out
        assert cli.main(["config", *arguments]) == 3
        assert capsys.readouterr().out == output


def test_several_documents_can_be_checked_at_once(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    valid, invalid = fake.document("hostname: a\n"), str(fake.root / "bad.yaml")
    Path(invalid).write_text("hostname: a\n")
    assert cli.main(["config", "validate", "--json", valid, invalid]) == 3
    assert [v["refused"] for v in json.loads(capsys.readouterr().out)] == [False, True]
    assert cli.main(["config", "validate", str(fake.root / "nothing")]) == 1


# proactl config diff.


def test_diff_prints_the_differences_and_changes_nothing(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    (fake.root / "srv").mkdir()
    (fake.root / "srv/a").write_text("one\ntwo\n")
    (fake.root / "srv/a").chmod(0o644)
    path = fake.document(
        "hostname: web-1\n"
        'write_files:\n- {path: /srv/a, content: "one\\nthree\\n"}\n'
        "- {path: /srv/b, content: new}\n"
        "coreos: {update: {group: beta}, units: [{name: b.service, mask: true, command: stop}]}\n"
    )
    before = fake.tree()
    assert fake.call("diff", path) == 0
    assert (fake.tree(), fake.commands, fake.hostname) == (before, [], "old")
    output = capsys.readouterr().out
    for text in (
        "would do: hostname web-1",
        "--- /etc/hostname\n+++ /etc/hostname\n@@ -1 +1 @@\n-old\n+web-1\n",
        " one\n-two\n+three\n",
        "--- /dev/null\n+++ /srv/b\n@@ -0,0 +1 @@\n+new\n",
        "+GROUP=beta\n",
        "+++ /etc/systemd/system/b.service\n+(a link to /dev/null)",
    ):
        assert text in output


def test_diff_runs_no_scripts_and_changes_no_disks(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    body = "runcmd: [touch /x]\npower_state: {mode: reboot}\ntimezone: Europe/Paris\n"
    path = fake.document(body + "fs_setup: [{device: /dev/vdz, filesystem: ext4}]\n")
    before = fake.tree()
    assert fake.call("diff", path) == 0
    assert (fake.tree(), fake.commands) == (before, [])
    output = capsys.readouterr().out
    assert "not rehearsed" in output
    assert "touch /x" not in output


def test_diff_does_not_print_secrets(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    path = fake.document(
        f"ssh_authorized_keys: ['{KEY}']\n"
        f"users: [{{name: alice, passwd: '{HASH}', ssh_authorized_keys: ['{KEY}']}}]\n"
        "write_files: [{path: /srv/key, permissions: '0600', content: hunter2}]\n"
    )
    for arguments in (["diff", path], ["diff", "--json", path]):
        assert fake.call(*arguments) == 0
        output = capsys.readouterr().out
        assert "/srv/key" in output and "/home/alice/.ssh/authorized_keys" in output
        assert not any(secret in output for secret in ("hunter2", HASH))
    assert fake.call("diff", "--show-secrets", path) == 0
    assert "+hunter2" in capsys.readouterr().out


def test_diff_shows_who_gets_access(fake, capsys):
    user = f"{{name: alice, sudo: 'ALL=(ALL) ALL', ssh_authorized_keys: ['{KEY}']}}"
    assert fake.call("diff", fake.document(f"users: [{user}]\nssh_pwauth: true\n")) == 0
    output = capsys.readouterr().out
    assert "+alice ALL=(ALL) ALL" in output and f"+{KEY}" in output
    assert "not shown" not in output


def test_diff_without_differences(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    assert fake.call("diff", fake.document("hostname: old\n")) == 0
    assert capsys.readouterr().out == "nothing would change\n"


def test_diff_prints_changes_that_would_fail(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    (fake.root / "srv").symlink_to("/etc")
    (fake.root / "opt/dir").mkdir(parents=True)
    body = "write_files: [{path: /srv/a, content: x}, {path: /opt/dir, content: x}]\n"
    assert fake.call("diff", fake.document(body)) == 0
    assert capsys.readouterr().out.splitlines() == [
        "would fail: file /srv/a: /srv is a symbolic link, which is not followed",
        "would fail: file /opt/dir: /opt/dir is not a regular file",
    ]


@pytest.mark.parametrize("action", [["diff"], ["apply"], ["apply", "--try", "5"]])
def test_a_rejected_document_changes_nothing(fake: Fake, action: list[str]) -> None:
    path = fake.document("disk_setup: []\nwrite_files: [{path: /srv/a, content: x}]\n")
    before = fake.tree()
    assert fake.call(*action, path) == 3
    assert (fake.tree(), fake.commands) == (before, [])


# proactl config apply.


def test_apply_removes_no_keys(fake: Fake) -> None:
    ssh = fake.root / "home/core/.ssh"
    assert fake.call("apply", fake.document(f"ssh_authorized_keys: ['{KEY}']\n")) == 0
    other = KEY.replace("9x me@here", "9y you@there")
    assert fake.call("apply", fake.document(f"ssh_authorized_keys: ['{other}']\n")) == 0
    keys = (ssh / "authorized_keys").read_text()
    assert KEY in keys and other in keys


@pytest.mark.parametrize("action", ["diff", "apply"])
def test_a_missing_address_causes_a_warning(
    fake: Fake, capsys: pytest.CaptureFixture[str], action: str
) -> None:
    path = fake.document("write_files: [{path: /etc/x, content: 'a $private_ipv4'}]\n")
    assert fake.call(action, path) == 0
    assert "$private_ipv4 has no value on this machine" in capsys.readouterr().out


@pytest.mark.parametrize("action", ["diff", "apply"])
def test_an_invalid_included_document_is_rejected(
    fake: Fake,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    action: str,
) -> None:
    pages = {"https://x.example/a": b"#cloud-config\ndisk_setup: []\n"}
    get = "proa.machine.cloudconfig.machine._get"
    monkeypatch.setattr(get, lambda url, *_: pages[url])
    path = fake.document("")
    Path(path).write_text("#include https://x.example/a\n")
    before = fake.tree()
    assert fake.call(action, path) == 3
    assert "disk_setup must be a mapping" in capsys.readouterr().out
    assert fake.tree() == before


def test_manually_imported_keys_are_added_and_survive_a_reboot(
    fake: Fake, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = KEY.replace("9x me@here", "9y you@there")
    published = {"alice": KEY, "bob": other}
    monkeypatch.setattr(
        "proa.machine.cloudconfig.machine._get",
        lambda url, *_: published[url.split("/")[-2]].encode(),
    )
    fake.seed("ssh_import_id: gh:alice\n")
    stages: tuple[Stage, ...] = ("local", "network")
    for stage in stages:
        assert cloudinit.boot(fake.machine, at=stage) == 0
    assert fake.call("apply", fake.document("ssh_import_id: gh:bob\n")) == 0
    keys = fake.root / "home/core/.ssh/authorized_keys"
    assert KEY in keys.read_text() and other in keys.read_text()
    for stage in stages:
        assert cloudinit.boot(fake.machine, at=stage) == 0
    assert KEY in keys.read_text() and other in keys.read_text()


def test_manually_added_keys_stay_until_the_keys_of_the_document_change(fake: Fake) -> None:
    other, third = (KEY.replace("9x", replacement) for replacement in ("9y", "9z"))
    keys = fake.root / "home/core/.ssh/authorized_keys"

    def boot(body: str) -> str:
        fake.seed(body)
        assert cloudinit.boot(fake.machine) == 0
        return keys.read_text()

    boot(f"ssh_authorized_keys: ['{KEY}']\n")
    assert fake.call("apply", fake.document(f"ssh_authorized_keys: ['{other}']\n")) == 0
    assert other in boot(f"ssh_authorized_keys: ['{KEY}']\nhostname: b\n")
    assert other not in boot(f"ssh_authorized_keys: ['{third}']\n")


def test_apply_ignores_power_state(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    document = "power_state: {mode: reboot}\nwrite_files: [{path: /etc/x, content: a}]\n"
    assert fake.call("apply", fake.document(document)) == 0
    assert (fake.root / "etc/x").read_text() == "a"
    assert not any(command.startswith("shutdown") for command in fake.commands)
    assert "power_state is ignored here" in capsys.readouterr().out


def test_a_failed_change_is_reported(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    body = "write_files: [{path: /srv/a, owner: nobody-here, content: x}]\n"
    assert fake.call("apply", fake.document(body)) == 4
    assert "failed: file /srv/a: there is no user nobody-here" in capsys.readouterr().out


def test_apply_keeps_the_instance_id(fake: Fake) -> None:
    state = fake.root / history.STATE[1:]
    state.write_text(json.dumps({"format": 1, "instance_id": "i-1", "wishes": {}}))
    assert fake.call("apply", fake.document("hostname: b\n")) == 0
    saved = json.loads(state.read_text())
    assert (saved["instance_id"], list(saved["wishes"])) == ("i-1", ["hostname"])


# proactl config apply --try.

BODY = f"""
hostname: new
ssh_authorized_keys: ['{KEY}']
users: [{{name: alice, no_create_home: true}}]
write_files:
- {{path: /etc/there, content: new}}
- {{path: /etc/fresh, content: new}}
coreos:
  update: {{group: beta}}
  units:
  - {{name: a.service, content: '[Service]', enable: true, command: start}}
  - {{name: b.service, command: restart}}
  - {{name: c.service, mask: true}}
  - {{name: 10-x.network, content: '[Match]'}}
"""


def _existing_files(fake: Fake) -> None:
    (fake.root / "etc/there").write_text("old")
    (fake.root / "etc/there").chmod(0o640)
    fake.active = {"b.service"}


def test_revert_restores_everything(fake: Fake) -> None:
    _existing_files(fake)
    before = fake.tree()
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 0
    timer = next(c for c in fake.commands if c.startswith("systemd-run"))
    assert "--on-active=600s" in timer and timer.endswith("-- /usr/bin/proactl config revert")
    assert (fake.root / "etc/there").read_text() == "new"
    assert fake.hostname == "new"
    assert "alice" in (fake.root / "etc/passwd").read_text()
    assert fake.call("revert") == 0
    assert fake.tree() == before
    assert fake.hostname == "old"
    assert not (fake.root / "etc/systemd/system/c.service").is_symlink()
    for command in (
        "systemctl disable --no-reload -- a.service",
        "systemctl daemon-reload",
        "systemctl --no-block stop -- a.service",
        "systemctl --no-block restart -- b.service",
        "systemctl --no-block try-reload-or-restart systemd-networkd.service",
        "systemctl stop proa-config-revert.timer",
    ):
        assert command in fake.commands


def test_revert_stops_units_while_systemd_knows_their_stop_commands(fake: Fake) -> None:
    fake.active = {"old.service", "same.service"}
    body = """
write_files:
- {path: /etc/systemd/system/job@.service, content: x}
- {path: /etc/systemd/system/old.service.d/a.conf, content: ExecStop=true}
coreos:
  units:
  - {name: old.service, command: restart}
  - {name: same.service, command: start}
"""
    assert fake.call("apply", "--try", "10", fake.document(body)) == 0
    assert fake.call("revert") == 0
    stop = fake.commands.index("systemctl stop -- old.service job@*.service")
    assert stop < fake.commands.index("systemctl daemon-reload")
    assert not (fake.root / "etc/systemd/system/old.service.d").exists()


def test_a_trial_waits_for_its_units_and_reports_their_failure(fake, monkeypatch, capsys):
    def ask(command, stdin=b""):
        if "list-jobs" in command:
            jobs = next(listings, "")
            fake.failed = set() if jobs else {"a.service", "other.service"}
            return 0, jobs
        return fake._ask(command)

    listings = iter(["3 old.service start running", "9 a.service start running"])
    monkeypatch.setattr("proa.machine.cloudconfig.machine.ask_program", ask)
    body = "coreos: {units: [{name: a.service, command: start, content: '[Service]'}]}"
    assert fake.call("apply", "--try", "1", fake.document(body)) == config.FAILED
    output = capsys.readouterr().out
    assert "failed: unit a.service" in output and "other.service" not in output


def test_revert_clears_only_the_failures_of_the_trial(fake: Fake) -> None:
    fake.active, fake.failed = {"shop.service"}, {"b.service"}
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == config.FAILED
    fake.failed |= {"a.service", "shop.service", "nightly.service"}
    assert fake.call("revert") == 0
    cleared = {line.split()[-1] for line in fake.commands if "reset-failed" in line}
    assert cleared & fake.failed == {"a.service", "shop.service"}
    assert "systemctl --no-block restart -- shop.service" in fake.commands


def test_a_revert_on_a_full_disk_keeps_the_backups(fake: Fake, monkeypatch) -> None:
    def full(root, path, *_):
        raise files.FileProblem(f"{path}: No space left on device")

    _existing_files(fake)
    before = fake.tree()
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 0
    with monkeypatch.context() as patch:
        patch.setattr(files, "write", full)
        assert fake.call("revert") == 17
    assert fake.call("revert") == 0
    assert fake.tree() == before


def test_the_timer_is_started_before_the_first_change(fake: Fake) -> None:
    fake.interrupt_at = "systemd-run"
    before = fake.tree()
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 130
    changed = set(fake.tree().items() ^ before.items())
    assert all(name.startswith("var/lib/proa/config-try") for name, _ in changed)


def test_confirm_keeps_the_changes(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 0
    assert fake.call("confirm") == 0
    assert "systemctl stop proa-config-revert.timer" in fake.commands
    assert (fake.root / "etc/fresh").read_text() == "new"
    assert not (fake.root / trial.FOLDER[1:]).exists()
    assert fake.call("confirm") == 1
    assert fake.call("revert") == 1
    assert "no configuration is on trial" in capsys.readouterr().err


def test_only_one_configuration_can_be_on_trial(
    fake: Fake, capsys: pytest.CaptureFixture[str]
) -> None:
    assert fake.call("apply", "--try", "10", fake.document("hostname: a\n")) == 0
    assert fake.call("apply", "--try", "10", fake.document("hostname: b\n")) == 1
    assert "another configuration is on trial" in capsys.readouterr().err
    assert fake.hostname == "a"


def test_a_trial_continues_after_a_reboot(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 0
    assert fake.call("resume") == 0
    (timer,) = [c for c in fake.commands if c.startswith("systemd-run")]
    seconds = int(timer.partition("--on-active=")[2].partition("s ")[0])
    assert 500 < seconds <= 600
    assert "rolls back in 10 minutes unless confirmed" in capsys.readouterr().out
    assert (fake.root / "etc/fresh").exists()


@pytest.mark.parametrize("later", [3600, -86400 * 365])
def test_a_boot_reverts_a_trial_that_expired_or_has_no_valid_time(
    fake: Fake, monkeypatch: pytest.MonkeyPatch, later: int
) -> None:
    before = fake.tree()
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 0
    now = time.time() + later
    monkeypatch.setattr(time, "time", lambda: now)
    assert fake.call("resume") == 0
    assert fake.tree() == before
    # No unit needs a restart: they start later and read the restored files.
    assert not any("--no-block" in command for command in fake.commands)


@pytest.mark.parametrize("command", ["useradd", "daemon-reload", "start -- 'a.service'"])
def test_an_interrupted_trial_is_reverted_at_the_next_boot(fake: Fake, command: str) -> None:
    _existing_files(fake)
    before = fake.tree()
    fake.interrupt_at = command
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 130
    fake.interrupt_at = ""
    assert fake.call("resume") == 0
    assert fake.tree() == before


@pytest.mark.parametrize("command", ["disable", "daemon-reload", "stop proa-config-revert.timer"])
def test_an_interrupted_revert_is_completed_at_the_next_boot(fake: Fake, command: str) -> None:
    _existing_files(fake)
    before = fake.tree()
    assert fake.call("apply", "--try", "10", fake.document(BODY)) == 0
    fake.interrupt_at = command
    assert fake.call("revert") == 130
    fake.interrupt_at = ""
    fake.call("resume")
    assert fake.tree() == before


def test_irreversible_changes_are_reported(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    body = "users: [{name: bob}]\nhostname: a\n"
    assert fake.call("apply", "--try", "1", fake.document(body)) == 0
    output = capsys.readouterr().out
    assert "cannot be undone: user bob" in output
    assert "on trial: undone in 1 minutes" in output


@pytest.mark.parametrize("minutes", ["0", "1441", "x", "-1", "9" * 5000])
def test_a_trial_lasts_between_a_minute_and_a_day(fake: Fake, minutes: str) -> None:
    with pytest.raises(SystemExit) as exit:
        fake.call("apply", f"--try={minutes}", fake.document(""))
    assert exit.value.code == 2


@pytest.mark.parametrize("manifest", ["", "[]", '{"format": 1}', "[" * 100000])
def test_a_damaged_manifest_ends_the_trial(fake: Fake, manifest: str) -> None:
    folder = fake.root / trial.FOLDER[1:]
    folder.mkdir()
    (folder / "manifest.json").write_text(manifest)
    assert fake.call("resume") == 0
    assert not folder.exists()


# proactl config status.


def test_the_status_of_the_last_boot(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    report = {
        "state": "applied",
        "source": "config drive /dev/sr0",
        "instance_id": "i-1",
        "seconds": 0.2,
        "problems": [{"level": "warning", "message": "x is not known", "line": 3}],
        "changes": [
            {"what": "hostname a", "status": "done", "note": ""},
            {"what": "file /srv/a", "status": "kept", "note": "it was edited on the machine"},
        ],
        "tried": [{"name": "EC2", "outcome": "no answer", "seconds": 1.0}],
    }
    (fake.root / STATUS[1:]).write_text(json.dumps(report))
    assert fake.call("status") == 0
    assert capsys.readouterr().out.splitlines() == [
        "Source    config drive /dev/sr0",
        "Instance  i-1",
        "State     applied (0.2 s)",
        "Changes   1 done, 1 kept",
        "Tried     EC2: no answer (1.0 s)",
        "Warning   line 3: x is not known",
        "Kept      file /srv/a: it was edited on the machine",
    ]
    assert fake.call("status", "--json") == 0
    assert json.loads(capsys.readouterr().out)["source"] == "config drive /dev/sr0"


def test_the_status_shows_the_last_document_that_was_not_undone(fake, capsys):
    def status():
        capsys.readouterr()
        assert fake.call("status") == 0
        return capsys.readouterr().out

    (fake.root / STATUS[1:]).write_text('{"state": "nothing", "source": null}')
    fake.call("apply", fake.document("hostname: a\n"))
    first = status()
    assert "web.yaml at " in first and "done: hostname a" in first
    fake.call("apply", "--try", "5", fake.document("hostname: b\n"))
    assert "done: hostname b" in status()
    fake.call("revert")
    assert status() == first


def test_the_status_shows_a_trial(fake: Fake, capsys: pytest.CaptureFixture[str]) -> None:
    (fake.root / STATUS[1:]).write_text('{"state": "nothing", "source": null}')
    fake.call("apply", "--try", "5", fake.document("hostname: a\n"))
    capsys.readouterr()
    assert fake.call("status") == 0
    assert "unless: proactl config confirm" in capsys.readouterr().out
    folder = fake.root / trial.FOLDER[1:]
    public = [path.name for path in folder.iterdir() if path.stat().st_mode & stat.S_IROTH]
    assert public == ["manifest.json"] and folder.stat().st_mode & stat.S_IXOTH


@pytest.mark.parametrize("text", ["", "[]", "no json"])
def test_status_without_a_report_refers_to_the_journal(
    fake: Fake, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (fake.root / STATUS[1:]).write_text(text)
    assert fake.call("status") == 1
    assert "journalctl -b -u proa-cloudinit" in capsys.readouterr().err


def test_the_help_has_an_example_for_each_action(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        proactl.main(["config", "--help"])
    output = capsys.readouterr().out
    for action in ("status", "validate", "diff", "apply", "confirm", "revert"):
        assert f"proactl config {action}" in output
    assert config.EPILOG in output


def test_new_directories_do_not_depend_on_the_umask(fake):
    path = fake.document("write_files: [{path: /srv/site/page, content: text}]\n")
    before = os.umask(0o077)
    try:
        assert fake.call("apply", path) == 0
    finally:
        os.umask(before)
    assert stat.S_IMODE((fake.root / "srv/site").stat().st_mode) == 0o755
