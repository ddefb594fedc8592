"""A group's configuration and applied files add to the machine's own document."""

from __future__ import annotations

import json
import shutil
import subprocess
from datetime import UTC, datetime

import pytest

from proa.machine.cloudconfig import boot, history, manual, trial
from proa.machine.cloudconfig.changes import DNS_SERVERS, SSHD, SUDOERS, TIME_SERVERS
from proa.server.cluster import authority
from proa.wire.record import replace
from support import released
from support.cloudconfig_disks import FakeMachine

GROUP = "group.yaml"
BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
PEMS = {name: authority.create(name, datetime.now(UTC)).certificate for name in "abc"}

# How a document sets a value, the file that gets it, and the text there.
SETTINGS = {
    "sudo": lambda n: (f"users: [{{name: core, sudo: 'ALL=/{n}'}}]", SUDOERS, f"core ALL=/{n}\n"),
    "ntp": lambda n: (f"ntp: {{servers: [{n}]}}", TIME_SERVERS, f"NTP={n}\n"),
    "dns": lambda n: (
        f"manage_resolv_conf: true\nresolv_conf: {{domain: {n}}}",
        DNS_SERVERS,
        f"Domains={n}\n",
    ),
    "certificates": lambda n: (f"ca_certs: {{trusted: {json.dumps(PEMS[n])}}}", BUNDLE, PEMS[n]),
    "mounts": lambda n: (f"mounts: [[tmpfs, /srv/{n}, tmpfs]]", "/etc/fstab", f" /srv/{n} "),
    "hosts": lambda n: (f"manage_etc_hosts: true\nfqdn: web.{n}", "/etc/hosts", f" web.{n} "),
    "locksmith": lambda n: (
        f"coreos: {{locksmith: {{endpoint: 'http://{n}'}}}}",
        "/run/systemd/system/locksmithd.service.d/20-cloudinit.conf",
        f"=http://{n}",
    ),
}

# Keys of which a machine has only one, by the file that they write.
PROA_KEYS = {
    "/etc/proa/cluster.conf": "cluster: {join: 'http://a.example/join/4f2c81d0#" + "x" * 43 + "'}",
    "/etc/proa/proxy.conf": "proxy: {http_proxy: 'http://proxy.example:3128'}",
    "/etc/proa/enrol-token": "update: {enrol_token: 4f2c81d0." + "x" * 43 + "}",
}

EARLIER_APPLY = """
import sys
from pathlib import Path
from proa.machine.cloudconfig import history, manual
from proa.machine.cloudconfig.machine import Machine
machine = Machine(
    Path(sys.argv[1]), lambda *_: None, lambda _: None, start=lambda unit, _: print(unit) or 0,
    ask=lambda command, _: (0, "0123abcd"),
)
changes = manual.plan(machine, "group.yaml", sys.stdin.buffer.read()).changes
history.apply_and_remember(machine, changes, history.remembered(machine, ""))
"""


class Host(FakeMachine):
    """A machine that boots, and applies documents as a group and `proactl config apply` do."""

    def __init__(self, root):
        super().__init__(root)
        self.ran, self.own, self.group = [], "", None
        self.write(f"/usr/share/proa{BUNDLE}", "")
        self.write("/etc/group", "sudo:x:27:\ndocker:x:28:\n")
        self.write("/var/lib/cloud/seed/nocloud/meta-data", "instance-id: i-1\n")

    def write(self, path, text):
        (self.root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path[1:]).write_text(text)

    def read(self, path):
        return (self.root / path[1:]).read_text() if (self.root / path[1:]).exists() else ""

    def machine(self):
        def start(unit, _):
            self.ran.append(self.read(f"/run/proa/scripts/{unit[12:-8]}").split()[-1])
            return 0

        def ask(command, stdin):
            if command[0] == "openssl":
                return 0, subprocess.check_output(command, input=stdin).decode()
            return 0, ""

        return replace(super().machine(), start=start, ask=ask)

    def reboot(self, own=None):
        self.own = self.own if own is None else own
        self.write("/var/lib/cloud/seed/nocloud/user-data", f"#cloud-config\n{self.own}\n")
        shutil.rmtree(self.root / "run", ignore_errors=True)
        for stage in ("local", "final"):
            assert boot.boot(self.machine(), at=stage) == 0
        if self.group is not None:
            assert not manual.apply_again(self.machine(), GROUP, self.changes(self.group)).failed

    def changes(self, body, file=GROUP):
        plan = manual.plan(self.machine(), file, f"#cloud-config\n{body}\n".encode())
        assert not plan.refused, plan.problems
        return plan.changes

    def add(self, body, file=GROUP):
        self.group = body if file == GROUP else self.group
        outcome = manual.apply(self.machine(), file, self.changes(body, file))
        assert not outcome.failed, outcome.results

    def add_with_earlier_release(self, body):
        self.group, sources = body, released.sources("4f5d4ec")
        document = f"#cloud-config\n{body}\n"
        self.ran += released.python(sources, "-c", EARLIER_APPLY, self.root, stdin=document).split()

    def has(self, setting):
        """Return the values that are in effect."""
        return "".join(name for name in "abc" if setting(name)[2] in self.read(setting(name)[1]))


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


@pytest.fixture(params=SETTINGS)
def setting(request):
    return SETTINGS[request.param]


def test_documents_add_to_each_other(host, setting):
    host.reboot(setting("a")[0])
    host.add(setting("b")[0], "extra.yaml")
    host.add(setting("c")[0])
    assert host.has(setting) == "abc"
    host.reboot()
    assert host.has(setting) == ("ac" if setting("a")[1].startswith("/run") else "abc")
    assert "edited" not in host.read("/run/proa/cloudinit.json")


def test_a_new_version_replaces_only_the_settings_of_the_group(host, setting):
    host.reboot(setting("a")[0])
    for name in "abc":
        host.add(setting(name)[0])
    assert host.has(setting) == "ac"


def test_a_change_of_the_own_document_ends_applied_files_but_not_the_group(host, setting):
    host.reboot(setting("a")[0])
    host.add(setting("a")[0], "copy.yaml")
    host.add(setting("c")[0])
    host.reboot(setting("b")[0])
    assert host.has(setting) == "bc"


def test_undoing_a_version_restores_the_settings(host, setting):
    host.reboot(setting("a")[0])
    trial.begin(host.machine(), host.changes(setting("b")[0]), 5, (history.STATE,))
    host.add(setting("b")[0])
    assert trial.revert(host.machine()) == ()
    assert host.has(setting) == "a"


def test_settings_that_an_earlier_release_has_replaced_return(host, setting):
    host.reboot(setting("a")[0])
    host.add_with_earlier_release(setting("b")[0])
    assert host.has(setting) == "b"
    host.reboot()
    assert host.has(setting) == "ab"


@pytest.mark.parametrize("kind", ["sudo", "ntp", "dns", "certificates", "mounts"])
def test_a_group_can_replace_what_it_has_set_with_an_earlier_release(host, kind):
    setting = SETTINGS[kind]
    host.reboot("hostname: web")
    host.add_with_earlier_release(setting("b")[0])
    host.reboot()
    assert host.has(setting) == "b"
    host.add(setting("c")[0])
    assert host.has(setting) == "c"


def test_an_update_keeps_edits_of_the_settings_of_a_group(host):
    host.reboot("hostname: web")
    host.add_with_earlier_release("ntp: {servers: [b]}")
    host.write(TIME_SERVERS, "[Time]\nNTP=c\n")
    host.reboot()
    assert host.has(SETTINGS["ntp"]) == "c"


def test_sudo_rules_go_with_the_version_that_drops_them_and_on_a_copy(host):
    sudo = SETTINGS["sudo"]
    host.reboot("hostname: web")
    host.add(sudo("a")[0], "extra.yaml")
    host.add(sudo("b")[0])
    host.add("hostname: web")
    host.reboot()
    assert host.has(sudo) == "a"
    host.write("/var/lib/cloud/seed/nocloud/meta-data", "instance-id: i-2\n")
    host.reboot()
    assert host.has(sudo) == ""


def test_the_own_sudo_rules_come_last_because_the_last_one_counts(host):
    host.reboot(SETTINGS["sudo"]("a")[0])
    host.add(SETTINGS["sudo"]("b")[0])
    assert host.read(SUDOERS).endswith("core ALL=/a\n")


def test_applied_settings_of_sshd_come_first_until_the_next_boot(host):
    def values():
        return [line.split()[1] for line in host.read(SSHD).splitlines() if line[0] != "#"]

    host.reboot("ssh_pwauth: false")
    host.add("ssh_pwauth: true", "extra.yaml")
    assert values() == ["yes", "no"]
    host.reboot()
    assert values() == ["no"]


@pytest.mark.parametrize("options", ["ro", "rw"])
def test_a_mount_point_has_one_line(host, options):
    host.reboot("mounts: [[tmpfs, /srv, tmpfs, ro]]")
    host.add(f"mounts: [[tmpfs, /srv, tmpfs, {options}]]")
    host.reboot()
    (line,) = (line for line in host.read("/etc/fstab").splitlines() if "/srv" in line)
    assert line.split()[3].startswith(options)


def test_a_group_that_names_a_user_does_not_reset_the_password_at_each_boot(host):
    host.reboot("users: [{name: core, passwd: $6$a$b}]")
    host.add("users: [{name: core, groups: [docker]}]")
    host.commands.clear()
    host.reboot()
    assert [one for one in host.commands if one.startswith(("chpasswd", "usermod"))] == []


def test_the_settings_of_docker_stay_if_a_group_names_the_cluster(host):
    host.reboot("write_files: [{path: /etc/docker/daemon.json, content: '{}'}]")
    host.add(f"proa: {{{PROA_KEYS['/etc/proa/cluster.conf']}}}")
    assert host.read("/etc/docker/daemon.json") == "{}"


@pytest.mark.parametrize("path", PROA_KEYS)
@pytest.mark.parametrize("once_own", [False, True])
def test_boots_keep_a_setting_until_the_added_document_drops_it(host, path, once_own):
    document = f"proa: {{{PROA_KEYS[path]}}}"
    host.reboot(document if once_own else "hostname: a")
    host.reboot("hostname: a")
    host.add(document, "extra.yaml")
    for own in ("hostname: a", "hostname: b"):  # with a saved plan, and with a new one
        host.reboot(own)
        assert host.read(path)
    host.add("hostname: b", "extra.yaml")
    host.reboot()
    assert not host.read(path)


def test_a_group_neither_downgrades_nor_removes_kubernetes(host):
    extension = "/etc/proa/extensions/kubernetes"
    host.reboot("hostname: a")
    host.add("proa: {kubernetes: {version: '1.34'}}")
    host.write(extension, "kubernetes-1-35")
    host.reboot("hostname: b")
    assert host.read(extension) == "kubernetes-1-35"
    host.add("hostname: c")
    host.reboot()
    assert host.read(extension) == "kubernetes-1-35"
    assert host.read("/etc/proa/kubernetes.conf")


def test_a_started_unit_restarts_when_its_file_changes(host):
    unit = "coreos: {{units: [{{name: a.service, command: start, content: '[Service] # {}'}}]}}"
    for version in (1, 1, 2):
        host.add(unit.format(version))
    verbs = [one.split()[2] for one in host.commands if one.endswith("-- a.service")]
    assert verbs == ["start", "start", "restart"]


# Scripts.


@pytest.mark.parametrize("file", [GROUP, "extra.yaml"])
def test_a_script_runs_whenever_it_has_changed(host, file):
    host.reboot("runcmd: [own]")
    for name in ("own", "a", "a", "b", "a"):
        host.add(f"runcmd: [{name}]", file)
        host.reboot()
    assert host.ran == ["own", "a", "b", "a"]
    assert "done already" not in host.read("/run/proa/cloudinit.json")


def test_the_previous_script_runs_again_after_a_version_was_undone(host):
    host.add("runcmd: [a]")
    trial.begin(host.machine(), host.changes("runcmd: [b]"), 5, (history.STATE,))
    host.add("runcmd: [b]")
    trial.revert(host.machine())
    host.group = "runcmd: [a]"
    host.reboot()
    assert host.ran == ["a", "b"]
    host.add("runcmd: [a]")
    assert host.ran == ["a", "b", "a"]


def test_neither_an_update_nor_a_rollback_repeats_a_script(host):
    host.reboot("hostname: web")
    host.add_with_earlier_release("runcmd: [a]")
    host.reboot()
    host.add("runcmd: [a]\nhostname: db")
    host.add("runcmd: [b]")
    host.add_with_earlier_release("runcmd: [b]")
    host.reboot()
    host.add("runcmd: [b]")
    assert host.ran == ["proa-script@runcmd.service", "b"]


def test_a_rollback_does_not_repeat_the_first_script_of_a_group(host):
    host.add("runcmd: [a]")
    host.add_with_earlier_release("runcmd: [a]")
    assert host.ran == ["a"]


def test_a_script_that_an_earlier_release_has_skipped_waits_for_the_next_version(host):
    host.reboot("runcmd: [own]")
    host.add_with_earlier_release("runcmd: [a]")
    host.reboot()
    assert host.ran == ["own"]
    host.add("runcmd: [a]")
    assert host.ran == ["own", "a"]
