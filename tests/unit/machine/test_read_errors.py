"""Only a missing file counts as empty. One that cannot be read is an error, and stays as it is."""

import errno
import os
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from proa.machine.boot import Loaders
from proa.machine.cluster import group
from proa.machine.containers import deploy
from proa.machine.disks import esp
from proa.machine.identity import evidence, identity_files, neighbours
from proa.machine.system import FetchError, etcd_settings, files, http
from proa.machine.system.disk import Files
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import Completed, System
from proa.machine.update import REPORT_KEY, downgrade, etcd, settings, signing
from support.machine import Machine, make_release
from support.read_errors import unreadable

SCRIPTS = Path(__file__).parents[3] / "os/rootfs/usr/lib/proa"

READERS = {
    "/etc/proa/update.conf": settings.read,
    "/etc/systemd/system/locksmithd.service.d": settings.read,
    "/etc/systemd/system/etcd.service.d": etcd_settings.own_etcd,
    "/etc/docker/daemon.json": identity_files.paths,
    "/var/lib/etcd": identity_files.memberships,
    "/etc/hostname": lambda system: evidence.observe(system.root, ""),
    neighbours.ADDRESSES: neighbours.recorded,
    "/var/lib/proa/update/back": downgrade.last_step,
    deploy.DECLARED: deploy.declared,
    deploy.STATE: deploy.known,
    f"{deploy.DECLARED}/boot.json": deploy.declared,
    f"{deploy.STATE}/web/state.json": lambda system: deploy.state(system, "web"),
    group.APPLIED: lambda system: group.last_applied(system, "web"),
}


def write(root, name, text=""):
    path = root / name.lstrip("/")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


@pytest.mark.parametrize("name", READERS)
def test_a_missing_file_is_no_error_but_an_unreadable_one_is(tmp_path, name):
    system = System(tmp_path)
    READERS[name](system)
    path = write(tmp_path, name)
    with unreadable(path), pytest.raises((OSError, MachineError), match="Input/output error"):
        READERS[name](system)


def test_an_etcd_that_does_not_run_is_not_taken_for_an_old_one(tmp_path):
    system = System(tmp_path, run=lambda *_: Completed(127, "etcd: Input/output error"))
    with pytest.raises(MachineError, match="Input/output error"):
        etcd.installed(system)


@pytest.mark.parametrize("name", ["/sys/class/net/eth0/speed", "/proc/7/cmdline"])
def test_an_error_of_a_kernel_file_means_no_value_unless_memory_is_short(tmp_path, name):
    system, path = System(tmp_path), write(tmp_path, name)
    for number in (errno.EINVAL, errno.ENODEV, errno.ESRCH, errno.EACCES):
        with unreadable(path, number):
            assert system.text(name, "none") == "none"
    with unreadable(path, errno.ENOMEM), pytest.raises(OSError, match=name):
        system.text(name)


@pytest.mark.parametrize("ask", [files.exists, files.is_link, files.target_of, files.mode_of])
def test_a_file_in_an_unreadable_directory_is_not_missing(tmp_path, ask):
    path = write(tmp_path, "/etc/ssh/ssh_host_ed25519_key")
    with unreadable(path.parent), pytest.raises(files.FileProblem, match="Input/output error"):
        ask(tmp_path, "/etc/ssh/ssh_host_ed25519_key")


@pytest.mark.parametrize("name", [REPORT_KEY, "/etc/machine-id"])
def test_a_read_error_does_not_replace_the_key_of_the_machine(tmp_path, name):
    system = System(tmp_path)
    write(tmp_path, "/etc/machine-id", "one\n")
    signing.header(system, b"body", enrol=False)
    key = system.path(REPORT_KEY).read_bytes()
    with unreadable(system.path(name)), pytest.raises(OSError, match=name):
        signing.header(system, b"body", enrol=False)
    assert system.path(REPORT_KEY).read_bytes() == key


def test_a_request_does_not_bypass_a_proxy_whose_settings_are_unreadable(tmp_path, monkeypatch):
    monkeypatch.setenv("PROA_ROOT", str(tmp_path))
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        unreadable(tmp_path / "etc/proa/proxy.conf"),
        pytest.raises(FetchError, match="cannot read the proxy settings"),
    ):
        http.request("GET", f"http://127.0.0.1:{server.getsockname()[1]}/")


def test_an_unreadable_grubenv_is_not_overwritten(tmp_path):
    machine = Machine(tmp_path, "bios", make_release("1.0.0"))
    loaders = Loaders(machine.system())
    loaders.try_arguments("a", ["nosmt"])
    before = machine.esp()
    with unreadable(tmp_path / "boot/grub/grubenv"):
        for use in (loaders.entries, loaders.argument_tries, lambda: loaders.commit("a")):
            with pytest.raises(OSError, match="grubenv"):
                use()
    assert machine.esp() == before


def test_an_unreadable_directory_of_one_disk_is_not_deleted_on_its_mirror(tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    image = write(source, "EFI/Linux/proa-a.efi", "kernel")
    shutil.copytree(source, target)
    with unreadable(image.parent, errno.EACCES), pytest.raises(PermissionError):
        esp.copy(Files(), source, target)
    assert (target / "EFI/Linux/proa-a.efi").read_text() == "kernel"


# --- Shell scripts ------------------------------------------------------------------------------


@pytest.fixture
def script(tmp_path):
    """Return a function that runs a script on the files below ``tmp_path``, without systemd."""
    for name in ("docker-boot", "docker-root", "docker-settings", "sshd-settings"):
        text = (SCRIPTS / name).read_text()
        for top in ("/etc/", "/run/", "/var/lib/", "/usr/lib/proa/"):
            text = text.replace(top, f"{tmp_path}{top}")
        write(tmp_path, f"/usr/lib/proa/{name}", text).chmod(0o755)
    write(tmp_path, "/bin/systemctl", '#!/bin/sh\n[ "$1" != start ] || echo started').chmod(0o755)
    (tmp_path / "run").mkdir()
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    return lambda name: subprocess.run(
        [tmp_path / "usr/lib/proa" / name],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


def spoil(path):
    """Let every read of a file fail, although it exists and has a size."""
    path.unlink()
    write(path, "entry")


def test_docker_does_not_start_without_its_owners_settings(tmp_path, script):
    spoil(write(tmp_path, "/etc/docker/daemon.json"))
    assert script("docker-settings").returncode == 255
    assert script("docker-root").stdout == ""
    assert not (tmp_path / "run/proa-docker.json").exists()


def test_docker_starts_at_boot_if_a_restart_policy_cannot_be_read(tmp_path, script):
    assert script("docker-boot").stdout == ""
    name = "/var/lib/docker/containers/1/hostconfig.json"
    for policy, output in (("no", ""), ("always", "started\n")):
        path = write(tmp_path, name, f'{{"RestartPolicy":{{"Name":"{policy}"}}}}')
        assert script("docker-boot").stdout == output
    spoil(path)
    assert script("docker-boot").stdout == "started\n"


def test_the_owners_ssh_settings_survive_a_read_error(tmp_path, script):
    path = write(tmp_path, "/etc/ssh/sshd_config", "Port 22\nPasswordAuthentication yes\n")
    assert script("sshd-settings").returncode == 0
    spoil(path)
    assert script("sshd-settings").returncode != 0
    assert (tmp_path / "run/proa-sshd.conf").read_text() == "PasswordAuthentication yes\n"
