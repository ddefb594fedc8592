"""The images of a release start with the devices, firmware and metadata of their platforms.

QEMU opens each image itself, or the disk in its archive. Each machine accepts SSH with the key that
its platform provides.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from proa import paths
from proa.factory.debian import sdk
from proa.factory.platforms import make
from proa.factory.signing import ssh
from proa.testbed import up
from proa.testbed.machines import configdrive, qemu, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Accelerator
from proa.testbed.site import Site
from support.clouds import DMI, NAMESPACE, WIRE_SERVER, metadata_service
from support.priority import prefer

pytestmark = [
    pytest.mark.machine,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

VERSION = "1.0.0"
SERVER = "http://169.254.169.254"
_VIRTIO = ("-device", "virtio-blk-pci,drive=disk", "-device", "virtio-net-pci,netdev=net,romfile=")
_VIRTIO_NET = ("-device", "virtio-net-pci,netdev=net,romfile=")
_OVF_ENVIRONMENT = """<?xml version="1.0" encoding="UTF-8"?>
<Environment xmlns="http://schemas.dmtf.org/ovf/environment/1"
 xmlns:oe="http://schemas.dmtf.org/ovf/environment/1"><PropertySection>
<Property oe:key="hostname" oe:value="web-1"/><Property oe:key="public-keys" oe:value="KEY"/>
</PropertySection></Environment>
"""


@dataclass(frozen=True)
class Case:
    """An image and the hardware of its platform.

    ``format`` is that of the image, or of the disk in its archive. A platform without a metadata
    ``service`` has a CD with the label and the files of ``drive``.
    """

    image: str
    format: str
    devices: Sequence[str]
    uefi: bool = False
    service: str = ""
    drive: tuple[str, Mapping[str, str]] = ("", {})


_SCSI = ("-device", "virtio-scsi-pci", "-device", "scsi-hd,drive=disk")
_META_DATA = {"meta-data": "local-hostname: web-1\npublic-keys:\n- KEY\n", "user-data": ""}
_CIDATA = ("cidata", _META_DATA)
_OPENSTACK = '{"uuid": "1", "hostname": "web-1", "public_keys": {"lab": "KEY"}}'
_CONFIG_DRIVE = ("config-2", {"openstack/latest/meta_data.json": _OPENSTACK})

CASES = {
    "ec2": Case(
        f"proa-{VERSION}.vmdk",
        "vmdk",
        ("-device", "nvme,drive=disk,serial=1", *_VIRTIO_NET),
        uefi=True,
        service="ec2",
    ),
    "gce": Case(
        f"proa-{VERSION}-gce.tar.gz", "raw", (*_SCSI, *_VIRTIO_NET), uefi=True, service="gce"
    ),
    "openstack": Case(f"proa-{VERSION}.qcow2", "qcow2", _VIRTIO, service="openstack"),
    "azure": Case(
        f"proa-{VERSION}-fixed.vhd",
        "vpc",
        ("-device", "ide-hd,drive=disk", *_VIRTIO_NET),
        service="azure",
    ),
    "proxmox": Case(f"proa-{VERSION}.qcow2", "qcow2", (*_SCSI, *_VIRTIO_NET), drive=_CIDATA),
    "rackspace": Case(
        f"proa-{VERSION}.vhd",
        "vpc",
        ("-device", "ide-hd,drive=disk", *_VIRTIO_NET),
        drive=_CONFIG_DRIVE,
    ),
    "virtualbox": Case(
        f"proa-{VERSION}-virtualbox.ova",
        "vmdk",
        ("-device", "ide-hd,drive=disk", *_VIRTIO_NET),
        drive=_CIDATA,
    ),
    "vmware": Case(
        f"proa-{VERSION}-vmware.ova",
        "vmdk",
        (
            "-device",
            "pvscsi",
            "-device",
            "scsi-hd,drive=disk",
            "-device",
            "vmxnet3,netdev=net,romfile=",
        ),
        drive=("OVF ENV", {"ovf-env.xml": _OVF_ENVIRONMENT}),
    ),
    "vagrant": Case(f"proa-{VERSION}-vagrant-libvirt.box", "qcow2", _VIRTIO, drive=_CIDATA),
}


@pytest.fixture(scope="module")
def images(site: Site, release: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("out") / "images"
    tools = sdk.latest(paths.cache_dir(), "usr/bin/xorriso", print)
    key = ssh.signer(site.keys, None)
    make.make([*CASES, "iso", "pxe"], release, out, paths.cache_dir(), tools, print, key)
    return out


def disk_of(image: Path, work: Path) -> Path:
    """Return the image, or the disk in its archive."""
    if image.suffix not in (".gz", ".ova", ".box"):
        return image
    (work / "archive").mkdir()
    subprocess.run(["tar", "-C", work / "archive", "-xf", image], check=True)
    return max((work / "archive").iterdir(), key=lambda path: path.stat().st_blocks)


@contextlib.contextmanager
def machine(
    work: Path, options: Sequence[str], *, uefi: bool = False, bootfile: str = ""
) -> Iterator[shell.Shell]:
    """Start QEMU where it reaches the metadata services; yield a shell when SSH accepts the key."""
    emulator = Emulator.from_cache(paths.cache_dir(), print)
    firmware = ["-vga", "std"]
    if uefi:
        variables = work / "variables"
        variables.write_bytes(emulator.uefi_variables.read_bytes())
        pflash = "if=pflash,format=raw"
        firmware = [
            *("-drive", f"{pflash},unit=0,readonly=on,file={emulator.uefi_code}"),
            *("-drive", f"{pflash},unit=1,file={variables}"),
        ]
    command = emulator.system(
        *("-machine", "q35,hpet=off", *qemu.accelerator_options(Accelerator.TCG)),
        *("-smp", "1", "-nodefaults", "-display", "none", "-serial", "file:serial.log"),
        *("-netdev", f"user,id=net,hostfwd=tcp:127.0.0.1:2222-:22,bootfile={bootfile}"),
        *("-device", "virtio-rng-pci"),
        *firmware,
        *options,
    )
    inside = ("ip", "netns", "exec", NAMESPACE)
    with subprocess.Popen([*inside, *command], cwd=work, start_new_session=True) as process:
        prefer(process.pid)
        (work / "known_hosts").unlink(missing_ok=True)  # the host keys of an earlier system
        remote = shell.Shell(work, work / "key", 2222, lambda: True, inside)
        end = time.monotonic() + up.BOOT_TIMEOUT
        try:
            while not _answers(remote):
                assert process.poll() is None and time.monotonic() < end, _end_of(work)
                time.sleep(1)
            yield remote
        finally:
            remote.close()
            process.kill()


def _answers(remote: shell.Shell) -> bool:
    try:
        remote.run("true", timeout=60)
    except shell.ShellError as error:
        assert error.is_connection, error
        return False
    return True


def _end_of(work: Path) -> str:
    return (work / "serial.log").read_text(errors="replace")[-3000:]


def configuration(path: Path, key: str, label: str, files: Mapping[str, str]) -> list[str]:
    """Write a CD with a configuration that has the SSH key, and return QEMU's options for it."""
    configdrive.write_iso(path, label, {n: text.replace("KEY", key) for n, text in files.items()})
    drive = f"if=none,id=cd,file={path},format=raw,readonly=on"
    return ["-drive", drive, "-device", "ide-cd,drive=cd,bus=ide.1"]


@pytest.mark.parametrize("platform", CASES)
def test_an_image_starts_on_its_platform(
    images: Path, tmp_path: Path, namespace: str, platform: str
) -> None:
    case = CASES[platform]
    key = shell.make_key(tmp_path / "key")
    emulator = Emulator.from_cache(paths.cache_dir(), print)
    disk = disk_of(images / case.image, tmp_path)
    backing = ("-b", str(disk), "-F", case.format, "-f", "qcow2")
    subprocess.run(emulator.img("create", "-q", *backing, str(tmp_path / "disk")), check=True)
    drive = f"if=none,id=disk,file={tmp_path / 'disk'},format=qcow2,cache=unsafe"
    options = ["-m", "512", "-drive", drive, *case.devices, *DMI.get(platform, [])]
    label, files = case.drive
    with contextlib.ExitStack() as stack:
        if case.service:
            stack.enter_context(metadata_service(case.service, tmp_path, key=key))
            stack.enter_context(metadata_service("azure", tmp_path, key=key, at=WIRE_SERVER))
        else:
            options += configuration(tmp_path / "drive", key, label, files)
        remote = stack.enter_context(machine(tmp_path, options, uefi=case.uefi))
        assert remote.run("hostname").startswith("web-1")
        assert remote.run("sudo proactl health") == "healthy"
        keys = remote.run("cat .ssh/authorized_keys")
        assert ("vagrant insecure public key" in keys) == (platform == "vagrant")


@pytest.mark.parametrize("uefi", [False, True])
@pytest.mark.parametrize("device", ["ide-cd", "virtio-blk-pci"])
def test_a_machine_starts_from_a_cd_or_a_usb_stick(
    images: Path, tmp_path: Path, namespace: str, device: str, uefi: bool
) -> None:
    key = shell.make_key(tmp_path / "key")
    iso = f"if=none,id=iso,file={images / f'proa-{VERSION}.iso'},format=raw,readonly=on"
    options = ["-m", "1024", "-drive", iso, "-device", f"{device},drive=iso", *_VIRTIO_NET]
    options += configuration(tmp_path / "drive", key, *_CIDATA)
    with machine(tmp_path, options, uefi=uefi) as remote:
        assert "1.0.0 in memory" in remote.run("sudo proactl status")
        assert remote.run("hostname") == "web-1"


@contextlib.contextmanager
def started_from_the_network(
    images: Path, work: Path, options: Sequence[str], kernel: str = ""
) -> Iterator[shell.Shell]:
    """Start a machine with 1 GiB of memory from the network; yield a shell."""
    key = shell.make_key(work / "key")
    (images / "boot.ipxe").write_text(
        f"#!ipxe\nset options ds=nocloud;s={SERVER}:8080/ {kernel}\nchain proa-{VERSION}-pxe.ipxe\n"
    )
    web = ("python3", "-m", "http.server", "--directory", str(images), "--bind", "169.254.169.254")
    options = ("-m", "1024", "-boot", "n", "-device", "virtio-net-pci,netdev=net", *options)
    with (
        metadata_service("nocloud", work, key=key, port=8080),
        subprocess.Popen(["ip", "netns", "exec", NAMESPACE, *web]) as server,
    ):
        try:
            with machine(work, options, bootfile=f"{SERVER}:8000/boot.ipxe") as remote:
                yield remote
        finally:
            server.terminate()


def test_a_machine_needs_no_disk(images: Path, tmp_path: Path, namespace: str) -> None:
    """It can use one to keep its files."""
    disk = empty_disk(tmp_path, "virtio-blk-pci,drive=disk")
    with started_from_the_network(images, tmp_path, disk) as remote:
        assert f"{VERSION} in memory" in remote.run("sudo proactl status")
        assert remote.run("sudo proactl health") == "healthy"
        assert remote.run("findmnt -no FSTYPE /") == "tmpfs"
        remote.run("sudo mkfs.ext4 -qL proa-state /dev/vda && sync")
    with started_from_the_network(images, tmp_path, disk, "proa.state") as remote:
        assert remote.run("findmnt -no SOURCE /") == "/dev/vda"


def empty_disk(work: Path, device: str) -> list[str]:
    """Create an empty disk, and return QEMU's options for it."""
    with (work / "disk").open("wb") as file:
        file.truncate(8 << 30)
    drive = f"if=none,id=disk,file={work / 'disk'},format=raw,cache=unsafe"
    return ["-drive", drive, "-device", device]


def test_a_machine_is_installed_from_the_network(
    site: Site, images: Path, tmp_path: Path, namespace: str
) -> None:
    up.publish(site, VERSION, None, deltas=0)
    (images / "repository").symlink_to(site.repository)
    disk = empty_disk(tmp_path, "nvme,drive=disk,serial=1")
    with started_from_the_network(images, tmp_path, disk) as remote:
        key = (tmp_path / "key.pub").read_text().strip()
        config = f"#cloud-config\nhostname: metal-1\nssh_authorized_keys: ['{key}']\n"
        remote.run("cat > user-data", stdin=config.encode())
        install = f"sudo proa-install /dev/nvme0n1 --version {VERSION} --server {SERVER}:8000"
        assert "would install" in remote.run(f"{install} --dry-run")
        assert "add --yes" in remote.run(install, check=False)
        output = remote.run(f"{install} --config user-data --yes", timeout=600)
        assert f"installed {VERSION} on /dev/nvme0n1" in output
    with machine(tmp_path, ("-m", "512", *disk, *_VIRTIO_NET), uefi=True) as remote:
        assert remote.run("hostname") == "metal-1"
        assert f"{VERSION} in slot a, committed" in remote.run("sudo proactl status")
