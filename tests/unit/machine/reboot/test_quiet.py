"""The steps of a quiet update, with files in a directory and imitated programs."""

import os
import shutil
from dataclasses import replace

import pytest

from proa.machine.reboot import containers, logs, quiet
from proa.machine.system import zone
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed
from support import docker
from support.machine import Machine, make_release, make_uki

NETWORK = "/run/systemd/network/80-dhcp.network.d/zz-proa-quiet.conf"
INFO = {
    "Driver": "overlay2",
    "CgroupDriver": "systemd",
    "DockerRootDir": "/var/lib/docker",
    "Swarm": {"LocalNodeState": "inactive"},
    "LiveRestoreEnabled": True,
}


class Host:
    """A machine with one container. ``answers`` and ``failing`` match the start of a command."""

    def __init__(self, root):
        machine = Machine(root, "uefi", make_release("1.0.0", kernel="same"))
        self.system = replace(machine.system(), run=self.run, request=docker.api(self.describe))
        self.commands, self.failing, self.reloaded_with = [], (), None
        self.other_version = ["lib/proa/quiet", "lib/systemd/system/proa-quiet-volumes.service"]
        self.containers = [{"Id": "1", "Name": "/web", "State": {"Running": True}, "Mounts": []}]
        self.answers = {
            "docker info": INFO,
            "dockerd": "Docker version 26.1.5+dfsg1, build 411e817",
            "chroot /run/nextroot dockerd": "Docker version 26.1.6, build 1",
            "systemctl list-jobs": "7 soft-reboot.target start waiting",
            "systemctl show": "Id=web.service\nMainPID=7",
        }
        self.write("/proc/7/cmdline", "docker\0run\0--name\0web\0nginx\0")
        self.write("/run/systemd/netif/links/2", "NETWORK_FILE=/etc/80-dhcp.network")
        for path in (".etc", "var/lib/docker", "sys/fs/cgroup/system.slice/docker-1.scope"):
            (root / path).mkdir(parents=True)

    def write(self, path, text=""):
        self.system.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.system.path(path).write_text(text)

    def run(self, command, _seconds):
        line = " ".join(command)
        self.commands.append(line)
        if line.startswith(self.failing):
            return Completed(1, "broken")
        if line.startswith("mount -t erofs"):
            for path in self.other_version:
                self.write(f"/run/nextroot/usr/{path}")
        elif line.startswith("umount"):
            shutil.rmtree(self.system.path("/run/nextroot/usr"), ignore_errors=True)
        elif line == "networkctl reload":
            self.reloaded_with = self.system.text(NETWORK)
        return Completed(0, next((v for k, v in self.answers.items() if line.startswith(k)), ""))

    def describe(self, path):
        if f"docker {path}".startswith(self.failing):
            raise OSError("broken")
        return {"info": self.answers["docker info"], **docker.paths_of(self.containers)}[path]

    def leftovers(self):
        patterns = ("zz-proa-quiet.conf", "*.wants/*", "live-restore", "nextroot", "work-*")
        return [path.name for pattern in patterns for path in self.system.root.rglob(pattern)]


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(quiet.verity, "open_slot", lambda *_: "usr-b")
    monkeypatch.setattr(os, "setxattr", lambda *_: None)
    return Host(tmp_path)


@pytest.mark.parametrize(("kernel", "possible"), [("same", True), ("new", False)])
def test_both_versions_need_the_same_kernel(host, kernel, possible):
    image = make_uki("1.1.0", "1" * 64, kernel=kernel)
    host.system.path("/boot/EFI/Linux/proa-b+3.efi").write_bytes(image)
    assert (quiet.blocker(host.system) == "") == possible


def test_an_update_begins_a_new_boot_and_cleans_up(host):
    system, boot = host.system, host.system.boot_id
    quiet.prepare(system)
    assert "docker attach" in system.text("/run/systemd/system/web.service.d/zz-proa-quiet.conf")
    assert "KeepConfiguration=yes" in system.text(NETWORK)
    quiet.switch(system)
    assert (system.boot_id != boot, system.kernel_from) == (True, "1.0.0")
    quiet.end(system)
    assert "KeepConfiguration=static" in host.reloaded_with
    assert host.leftovers() == ["nextroot"]  # systemd has switched to it


HOSTS = "/var/lib/docker/containers/1/hosts"


@pytest.mark.parametrize("later", ["", "10.0.0.9 added-by-the-container\n"])
def test_containers_know_the_names_of_shared_ports_without_docker(host, later):
    system, own = host.system, "127.0.0.1 localhost\n10.0.0.7 cache.service.internal"
    shared = {"db": "198.19.128.5", "cache": "198.19.128.6"}
    host.write(zone.FILE, zone.with_shared(zone.header(1), shared))
    host.write(HOSTS, own)
    quiet.prepare(system)
    pinned = system.path(HOSTS).read_text()
    entries = [line.split() for line in pinned.splitlines() if not line.startswith("#")]
    assert entries[1:] == [
        ["10.0.0.7", "cache.service.internal"],
        ["198.19.128.5", "db.service.internal"],
    ]
    host.write(HOSTS, pinned + later)
    quiet.end(system)
    assert system.path(HOSTS).read_text() == (pinned + later if later else own)


NAMES = "systemctl restart proa-quiet-names.service"


@pytest.fixture
def in_cluster(host):
    host.other_version.append("lib/systemd/system/proa-quiet-names.service")
    host.answers["busctl"] = '{"data": []}\n{"data": []}\n{"data": "no"}\n{"data": "no"}'
    servers = ("10.0.0.2", "fe80::1%2", "2001:db8::53")
    host.write("/run/systemd/resolve/resolv.conf", "".join(f"nameserver {a}\n" for a in servers))
    return host


def test_another_name_server_answers_until_the_update_has_ended(in_cluster):
    system = in_cluster.system
    quiet.prepare(system)
    assert NAMES in in_cluster.commands
    assert "address: [10.0.0.2, 2001:db8::53]" in system.text("/run/proa-quiet-names.conf")
    quiet.end(system)
    assert "systemctl stop proa-quiet-names.service" in in_cluster.commands
    assert in_cluster.leftovers() == []


def test_no_request_is_passed_on_if_the_owners_rules_for_dns_are_unknown(in_cluster):
    in_cluster.failing = ("busctl",)
    quiet.prepare(in_cluster.system)
    assert NAMES in in_cluster.commands
    assert in_cluster.system.text("/run/proa-quiet-names.conf") == ""


def test_no_name_server_starts_that_the_next_version_would_not_stop(in_cluster):
    in_cluster.other_version.pop()
    quiet.prepare(in_cluster.system)
    assert NAMES not in in_cluster.commands


def test_an_update_stays_quiet_if_that_name_server_fails(in_cluster, capsys):
    in_cluster.failing = (NAMES,)
    quiet.prepare(in_cluster.system)
    assert "names will not work" in capsys.readouterr().out


def test_only_dockers_ports_get_rules_for_the_update(host):
    host.answers["iptables-save"] = (
        "-A DOCKER -p tcp --dport 80 -j DNAT --to-destination 172.17.0.2:80\n"
        "-A KUBE-SEP-1 -p tcp -j DNAT --to-destination 10.244.0.2:80\n"
        "-A PREROUTING -p tcp --dport 25 -j DNAT --to-destination 192.0.2.1\n"
    )
    quiet.prepare(host.system)
    quiet.switch(host.system)
    rules = host.system.text("/run/proa-quiet/rules").splitlines()
    assert [rule for rule in rules if "-j DNAT" in rule] == [
        "-A PROA-QUIET -p tcp --dport 80 -j DNAT --to-destination 172.17.0.2:80"
    ]


def test_the_owner_decides_which_addresses_are_kept(host):
    host.answers["networkctl cat"] = "[Network]\nKeepConfiguration=dynamic\n"
    quiet.prepare(host.system)
    quiet.end(host.system)
    assert host.reloaded_with == ""


@pytest.mark.parametrize(
    ("command", "answer", "reason"),
    [
        ("chroot /run/nextroot dockerd", "Docker version 27.5.1, build 1", "from 26.1 to 27.5"),
        ("chroot /run/nextroot dockerd", "chroot: failed to run command", "from 26.1 to none"),
        ("containerd", "containerd github.com/containerd/containerd/v2 v2.1.4", "from 2.1"),
        ("docker info", INFO | {"Driver": "btrfs"}, "btrfs"),
        ("docker info", INFO | {"Swarm": {"LocalNodeState": "active"}}, "swarm"),
    ],
)
def test_nothing_changes_if_containers_cannot_keep_running(host, command, answer, reason):
    host.answers[command] = answer
    with pytest.raises(MachineError, match=reason):
        quiet.prepare(host.system)
    assert host.leftovers() == []


def test_a_version_that_would_leave_containers_an_old_etc_needs_a_reboot(host):
    mount = {"Type": "bind", "Source": "/etc/app", "Destination": "/app", "RW": True}
    host.containers[0]["Mounts"] = [mount]
    quiet.prepare(host.system)
    host.other_version.pop()
    with pytest.raises(MachineError, match="web uses /etc/app"):
        quiet.prepare(host.system)


def test_an_encrypted_disk_with_dockers_directory_stays_open_and_mounted(host):
    unit, overlay = "systemd-cryptsetup@a\\x2db.service", "/var/lib/docker/overlay2/1/merged"
    listing = "systemctl list-units --plain --no-legend --full --state=active systemd-cryptsetup@"
    host.answers[listing] = f"{unit} loaded active exited Cryptography Setup"
    before = host.system.text("/proc/self/mountinfo")
    added = [f"9 1 0:9 / {path} rw - xfs none rw" for path in (overlay, "/var/lib/docker", "/srv")]
    host.write("/proc/self/mountinfo", "\n".join([*before.splitlines(), *added]))
    quiet.prepare(host.system)
    assert "ExecStop=" in host.system.text(f"/run/systemd/system/{unit}.d/zz-proa-quiet.conf")
    bound = [line.split()[-2] for line in host.commands if "--bind --make-private" in line]
    assert bound == ["/var/lib/docker", overlay]
    host.answers["findmnt"] = "xfs rw,_netdev"
    with pytest.raises(MachineError, match="local disk"):
        quiet.prepare(host.system)
    assert host.leftovers() == []


def test_a_cancelled_update_is_undone(host):
    quiet.prepare(host.system)
    host.answers["systemctl list-jobs"] = ""
    quiet.switch(host.system)
    assert (host.leftovers(), host.system.updated_quietly) == ([], False)


def test_after_a_failed_switch_the_next_attempt_is_a_reboot(host):
    quiet.prepare(host.system)
    host.failing = ("mount -t overlay",)
    quiet.switch(host.system)
    assert "has failed" in quiet.blocker(host.system)
    assert sorted(host.leftovers()) == ["docker.service", "proa-quiet-end.service"]


def test_the_end_never_fails(host):
    quiet.prepare(host.system)
    host.failing = ("",)
    quiet.end(host.system)
    assert host.leftovers() == []


@pytest.mark.parametrize("command", ["docker containers/json", "systemctl show"])
def test_units_that_cannot_be_listed_are_not_left_without_a_drop_in(host, command):
    host.failing = (command,)
    with pytest.raises(MachineError, match="broken"):
        list(containers.units(host.system))


def test_a_container_of_a_unit_is_restarted_by_its_unit(host, monkeypatch):
    monkeypatch.setattr(containers.volumes, "renew", lambda *_: False)
    inspected = {"State": {"Running": True, "Pid": 8}, "Mounts": []}
    host.containers = [inspected | {"Id": name, "Name": f"/{name}"} for name in ("web", "db")]
    containers.renew_volumes(host.system)
    assert host.commands[-2:] == ["systemctl restart web.service", "docker restart db"]


def test_many_containers_share_the_memory_for_their_output():
    assert [logs.size_for(pipes) >> 10 for pipes in (2, 20, 2000)] == [8192, 1024, 64]


def test_an_iscsi_session_needs_a_reboot(host):
    host.system.path("/sys/class/iscsi_session/session1").mkdir(parents=True)
    assert "iSCSI" in quiet.blocker(host.system)
