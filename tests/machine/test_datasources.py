"""Machines find their configuration on every supported platform.

Each guest runs a release's kernel and /usr in QEMU (support/guest.py). It has the SMBIOS strings,
disks and fw_cfg values of its platform, and the lab's metadata services on 169.254.169.254.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from proa import paths
from proa.factory import build, recipe
from proa.testbed.machines import configdrive
from support import guest
from support.clouds import DMI, KEY, USER_DATA, WIRE_SERVER, metadata_service, smbios

pytestmark = pytest.mark.machine


@dataclass(frozen=True)
class Result:
    """The results of cloud-config in a guest."""

    status: Mapping[str, Any]
    file: str
    hostname: str
    keys: str

    @property
    def source(self) -> str:
        return str(self.status["source"])


def boot(
    release: Path,
    work: Path,
    options: Sequence[str] = (),
    *,
    before: str = "true",
    cmdline: str = "",
    namespace: str = "",
) -> Result:
    """Boot a guest with these QEMU options, and apply the configuration that it finds.

    The shell command ``before`` prepares the guest.
    """
    commands = {
        "before": before,
        "local": "/usr/lib/proa/cloudinit",
        # On a machine, the first stage starts the network stage through systemd.
        "network": "! grep -q cloudinit-network /run/systemctl.log ||"
        " /usr/lib/proa/cloudinit --stage network",
        "status": "cat /run/proa/cloudinit.json",
        "file": "cat /etc/found",
        "hostname": "cat /etc/hostname",
        "keys": "cat /home/core/.ssh/authorized_keys",
    }
    answers = guest.run(
        release,
        work,
        commands,
        options=options,
        cmdline=cmdline,
        namespace=namespace,
    )
    assert answers["status"].status == 0, (work / "serial.log").read_text()[-3000:]
    return Result(
        json.loads(answers["status"].text),
        answers["file"].text.strip(),
        answers["hostname"].text.strip(),
        answers["keys"].text,
    )


def disk(image: Path) -> list[str]:
    drive = f"if=none,id=seed,file={image},format=raw,readonly=on"
    return ["-drive", drive, "-device", "virtio-blk-pci,drive=seed"]


def iso(work: Path, label: str, files: Mapping[str, str]) -> list[str]:
    """Create an ISO 9660 disk with these files; return the QEMU options for it."""
    configdrive.write_iso(work / "seed.iso", label, files)
    return disk(work / "seed.iso")


def vfat(work: Path, label: str, files: Mapping[str, str]) -> list[str]:
    """Create a FAT disk with these files; return the QEMU options for it."""
    for name, text in files.items():
        path = work / "tree" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    make = 'truncate -s 4M seed.img; mkfs.vfat -n "$1" seed.img; mcopy -s -i seed.img tree/* ::/'
    _, tools, _ = build.prepare(recipe.load(recipe.DEFAULT).packages, paths.cache_dir(), print)
    tools.run(["sh", "-ec", make, "sh", label], work=work)
    return disk(work / "seed.img")


# --- Local data sources -------------------------------------------------------------------------

META_DATA = f"instance-id: i-1\nlocal-hostname: web-1\npublic-keys:\n- {KEY}\n"
DRIVE = {
    "openstack/latest/meta_data.json": json.dumps(
        {"uuid": "i-1", "hostname": "web-1", "public_keys": {"lab": KEY}}
    ),
    "openstack/latest/user_data": USER_DATA,
}


@pytest.mark.parametrize("make", [iso, vfat])
def test_a_config_drive_is_found(
    release: Path, tmp_path: Path, make: Callable[[Path, str, Mapping[str, str]], list[str]]
) -> None:
    result = boot(release, tmp_path, make(tmp_path, "config-2", DRIVE))
    assert result.source.startswith("config drive")
    assert (result.hostname, result.file) == ("web-1", "by")
    assert KEY in result.keys


def test_a_nocloud_disk_may_configure_the_network(release: Path, tmp_path: Path) -> None:
    network = "version: 2\nethernets:\n  a:\n    match: {name: 'eth*'}\n    dhcp4: true\n"
    seed = {"meta-data": META_DATA, "user-data": USER_DATA, "network-config": network}
    result = boot(release, tmp_path, iso(tmp_path, "cidata", seed))
    assert result.source.startswith("NoCloud")
    assert (result.hostname, result.file) == ("web-1", "by")
    assert any("/run/systemd/network/" in c["what"] for c in result.status["changes"])


def test_nocloud_settings_in_the_serial_number_are_used(release: Path, tmp_path: Path) -> None:
    result = boot(release, tmp_path, smbios(1, serial="ds=nocloud;h=web-1;i=i-1"))
    assert (result.hostname, result.status["instance_id"]) == ("web-1", "i-1")


def test_user_data_in_fw_cfg_is_found(release: Path, tmp_path: Path) -> None:
    user_data = tmp_path / "user-data"
    user_data.write_text(USER_DATA)
    options = ["-fw_cfg", f"name=opt/org.proa/user-data,file={user_data}"]
    result = boot(release, tmp_path, options)
    assert "fw_cfg" in result.source
    assert result.file == "by"


FILES = {
    # systemd copies it from SMBIOS, fw_cfg or the boot partition.
    "credential": "/run/credentials/@system/cloud-config",
    "vagrant": "/var/lib/coreos-vagrant/vagrantfile-user-data",
    "installed": "/var/lib/coreos-install/user_data",
}


@pytest.mark.parametrize("kind", FILES)
def test_user_data_in_a_local_file_is_found(release: Path, tmp_path: Path, kind: str) -> None:
    path = FILES[kind]
    script = f"mkdir -p {path.rpartition('/')[0]}; cat > {path} <<'END'\n{USER_DATA}END"
    result = boot(release, tmp_path, before=script)
    assert result.status["state"] == "applied"
    assert result.file == "by"


def test_the_oem_partition_is_found(release: Path, tmp_path: Path) -> None:
    result = boot(release, tmp_path, vfat(tmp_path, "OEM", {"cloud-config.yml": USER_DATA}))
    assert result.status["state"] == "applied"
    assert result.file == "by"


BRACKETS = "#cloud-config\n" + "[" * (10 << 20)
# Each list is twice as long as the one before it.
LISTS = ["a: &l0 [x, x]", *(f"a{n}: &l{n} [*l{n - 1}, *l{n - 1}]" for n in range(1, 24))]
ALIASES = "#cloud-config\n" + "\n".join(LISTS)


@pytest.mark.parametrize("hostile", [BRACKETS, ALIASES], ids=["brackets", "aliases"])
def test_a_hostile_document_does_not_prevent_ssh_access(
    release: Path, tmp_path: Path, hostile: str
) -> None:
    drive = {**DRIVE, "openstack/latest/user_data": hostile}
    result = boot(release, tmp_path, iso(tmp_path, "config-2", drive))
    assert result.status["state"] == "refused"
    assert any(problem["level"] == "error" for problem in result.status["problems"])
    assert (result.hostname, KEY in result.keys) == ("web-1", True)
    assert result.status["seconds"] < 60


def test_an_ovf_environment_is_found(release: Path, tmp_path: Path) -> None:
    ovf = (
        '<?xml version="1.0"?>\n<Environment xmlns="http://schemas.dmtf.org/ovf/environment/1" '
        'xmlns:oe="http://schemas.dmtf.org/ovf/environment/1"><PropertySection>'
        '<Property oe:key="guestinfo.hostname" oe:value="web-1"/>'
        '<Property oe:key="guestinfo.coreos.config.data" '
        'oe:value="#cloud-config&#10;write_files:&#10;- path: /etc/found&#10;  content: by"/>'
        "</PropertySection></Environment>\n"
    )
    options = iso(tmp_path, "OVF ENV", {"ovf-env.xml": ovf})
    result = boot(release, tmp_path, options)
    assert "OVF" in result.source
    assert (result.hostname, result.file) == ("web-1", "by")


# Replaces open-vm-tools' program for querying the hypervisor, which Proa's images do not contain.
RPCTOOL = f"""#!/bin/sh
case "$*" in
"info-get guestinfo.hostname") echo web-1 ;;
"info-get guestinfo.coreos.config.data") echo {base64.b64encode(USER_DATA.encode()).decode()} ;;
"info-get guestinfo.coreos.config.data.encoding") echo base64 ;;
"info-get guestinfo.interface.0.ip.0.address") echo 10.1.2.3/24 ;;
*) echo "No value found" >&2; exit 1 ;;
esac
"""


def test_vmware_guestinfo_is_found(release: Path, tmp_path: Path) -> None:
    script = (
        f"mkdir /run/tools; cat > /run/tools/vmware-rpctool <<'END'\n{RPCTOOL}END\n"
        "chmod 755 /run/tools/vmware-rpctool; modprobe overlay\n"
        "cp /run/fake-systemctl /run/tools/systemctl\n"
        "mount -t overlay -o lowerdir=/run/tools:/usr/bin overlay /usr/bin"
    )
    vmware = smbios(1, manufacturer="VMware, Inc.", product="VMware7,1")
    result = boot(release, tmp_path, vmware, before=script)
    assert result.source == "VMware guestinfo"
    assert result.hostname == "web-1"
    assert result.file.startswith("by")


def test_a_vmware_machine_without_open_vm_tools_reports_it(release: Path, tmp_path: Path) -> None:
    vmware = smbios(1, manufacturer="VMware, Inc.", product="VMware7,1")
    result = boot(release, tmp_path, vmware)
    assert any("open-vm-tools" in problem["message"] for problem in result.status["problems"])


# Imitates a Xen host on a pseudo-terminal. The protocol is in Linux's xs_wire.h.
XENSTORE = f"""
import os, struct, tty
values = {{b"vm-data/user-data": {USER_DATA.encode()!r}, b"vm-data/hostname": b"web-1"}}
host, device = os.openpty()
tty.setraw(device)
os.makedirs("/dev/xen", exist_ok=True)
os.symlink(os.ttyname(device), "/dev/xen/xenbus")
if os.fork() == 0:
    while True:
        kind, request, transaction, length = struct.unpack("=IIII", os.read(host, 16))
        value = values.get(os.read(host, length).rstrip(b"\\0"))
        kind, value = (16, b"ENOENT\\0") if value is None else (kind, value)
        os.write(host, struct.pack("=IIII", kind, request, transaction, len(value)) + value)
"""


def test_user_data_in_xenstore_is_found(release: Path, tmp_path: Path) -> None:
    script = (
        "mkdir -p /dev/pts; mount -t devpts devpts /dev/pts\n"
        f"cat > /run/host.py <<'END'\n{XENSTORE}END\npython3 /run/host.py"
    )
    result = boot(release, tmp_path, before=script)
    assert "xenstore" in result.source
    assert result.hostname == "web-1"
    assert result.file.startswith("by")


def test_a_machine_without_a_data_source_does_not_wait(release: Path, tmp_path: Path) -> None:
    result = boot(release, tmp_path)
    assert result.status["state"] == "nothing"
    assert result.status["waiting_for"] == []
    assert set(result.status["stages"]) == {"local"}


# --- Metadata services --------------------------------------------------------------------------


@pytest.mark.parametrize("cloud", DMI)
def test_metadata_services_are_found(
    release: Path, tmp_path: Path, namespace: str, cloud: str
) -> None:
    with metadata_service(cloud, tmp_path), metadata_service("azure", tmp_path, at=WIRE_SERVER):
        result = boot(release, tmp_path, DMI[cloud], namespace=namespace)
    assert result.status["state"] == "applied"
    assert result.hostname.startswith("web-1")
    assert result.file.startswith("by")
    assert KEY in result.keys
    assert set(result.status["stages"]) == {"local", "network"}
    assert "Azure" not in str(result.status["problems"])


def test_a_cloud_config_url_on_the_kernel_command_line_is_used(
    release: Path, tmp_path: Path, namespace: str
) -> None:
    with metadata_service("nocloud", tmp_path, port=8080):
        url = "http://169.254.169.254:8080/user-data"
        result = boot(release, tmp_path, cmdline=f"cloud-config-url={url}", namespace=namespace)
    assert url in result.source
    assert result.file == "by"


def test_a_nocloud_address_on_the_kernel_command_line_is_used(
    release: Path, tmp_path: Path, namespace: str
) -> None:
    with metadata_service("nocloud", tmp_path, port=8080):
        seed = "ds=nocloud;s=http://169.254.169.254:8080/"
        result = boot(release, tmp_path, cmdline=f'"{seed}"', namespace=namespace)
    assert (result.hostname, result.file) == ("web-1", "by")
    assert KEY in result.keys


def test_temporary_failures_of_a_service_are_retried(
    release: Path, tmp_path: Path, namespace: str
) -> None:
    with metadata_service("ec2", tmp_path, "fail=3", "status=503", "slow=0.2"):
        result = boot(release, tmp_path, DMI["ec2"], namespace=namespace)
    assert result.file == "by 10.0.0.5"
    assert KEY in result.keys
