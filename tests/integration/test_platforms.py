"""Images for all platforms contain the release's disk. The release is tiny; the tools are real."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from xml.etree import ElementTree

import pytest
from securesystemslib.signer import CryptoSigner

from proa import paths
from proa.factory.debian import sdk
from proa.factory.platforms import iso, make
from proa.factory.platforms.table import PLATFORMS
from proa.factory.signing import keys, secureboot, ssh
from proa.testbed.machines.emulator import Emulator
from proa.wire.errors import UserError
from support.machine import make_release

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

OVF = "{http://schemas.dmtf.org/ovf/envelope/1}"
GIB = 1 << 30


@pytest.fixture(scope="module", autouse=True)
def small_disks():
    """Hashing empty space is slow. tests/machine/test_platforms.py uses the real size."""
    with pytest.MonkeyPatch.context() as patch:
        # The remainder stays, because Google Cloud rejects a disk that has one.
        patch.setattr(make, "_DISK_BYTES", GIB + make._DISK_BYTES % GIB)
        yield


@pytest.fixture(scope="module")
def tools() -> sdk.Sdk:
    return sdk.latest(paths.cache_dir(), "usr/bin/xorriso", print)


@pytest.fixture(scope="module")
def release(tools: sdk.Sdk, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a release whose disk has only an OEM partition."""
    work = tmp_path_factory.mktemp("disk")
    partition = "echo 'label: gpt\nsize=4M, name=OEM' | sfdisk --quiet /work/d"
    tools.run(["sh", "-ec", f"truncate -s 8M /work/d; {partition}"], work=work)
    small = make_release("1.1.0")
    boot = {"disk.raw": (work / "d").read_bytes(), "initrd": b"070701", "vmlinuz": b"kernel"}
    return replace(small, content={**small.content, **boot}).write(work / "release")


@pytest.fixture(scope="module")
def key(tmp_path_factory: pytest.TempPathFactory) -> CryptoSigner:
    directory = tmp_path_factory.mktemp("keys")
    keys.init(directory, datetime.now(UTC))
    return ssh.signer(directory, None)


@pytest.fixture(scope="module")
def images(
    release: Path, tools: sdk.Sdk, key: CryptoSigner, tmp_path_factory: pytest.TempPathFactory
) -> Path:
    out = tmp_path_factory.mktemp("out") / "images"
    make.make([*PLATFORMS], release, out, paths.cache_dir(), tools, print, key)
    return out


def assert_same_disk(image: Path, release: Path) -> None:
    """Compare an image with the release's disk. What follows must be empty."""
    emulator = Emulator.from_cache(paths.cache_dir(), print)
    subprocess.run(emulator.img("compare", str(image), str(release / "disk.raw")), check=True)


def test_the_index_describes_every_file(images: Path) -> None:
    index = json.loads((images / make.INDEX).read_text())
    signed = {make.INDEX, f"{make.INDEX}.sig", "allowed_signers"}
    assert set(index["files"]) == {path.name for path in images.iterdir()} - signed
    used = {name for platform in index["platforms"].values() for name in platform["files"]}
    assert used == set(index["files"])
    for name, file in index["files"].items():
        if file["size"] < GIB:
            data = (images / name).read_bytes()
            assert (len(data), hashlib.sha256(data).hexdigest()) == (file["size"], file["sha256"])


@pytest.mark.parametrize("name", ["proa-1.1.0.qcow2", "proa-1.1.0.vmdk", "proa-1.1.0.vhd"])
def test_disks_have_the_content_of_the_release(images: Path, release: Path, name: str) -> None:
    assert_same_disk(images / name, release)


def test_google_cloud_needs_a_file_disk_raw_of_whole_gibibytes(
    images: Path, release: Path, tmp_path: Path
) -> None:
    subprocess.run(["tar", "-C", tmp_path, "-xzSf", images / "proa-1.1.0-gce.tar.gz"], check=True)
    (disk,) = tmp_path.iterdir()
    assert (disk.name, disk.stat().st_size % GIB) == ("disk.raw", 0)
    assert_same_disk(disk, release)


@pytest.mark.parametrize("hypervisor", ["virtualbox", "vmware"])
def test_an_ova_begins_with_its_description_and_the_hashes(
    images: Path, release: Path, tmp_path: Path, hypervisor: str
) -> None:
    unpack = ["tar", "-C", tmp_path, "-xvf", images / f"proa-1.1.0-{hypervisor}.ova"]
    names = subprocess.check_output(unpack, text=True).splitlines()
    description, hashes, disk = (tmp_path / name for name in names)
    assert (description.suffix, hashes.suffix, disk.suffix) == (".ovf", ".mf", ".vmdk")
    for path in (description, disk):
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        assert f"SHA256({path.name})= {digest}\n" in hashes.read_text()
    (file,) = ElementTree.parse(description).iter(f"{OVF}File")  # noqa: S314
    assert file.get(f"{OVF}href") == disk.name
    assert_same_disk(disk, release)


def test_vagrant_boxes_accept_vagrants_key(images: Path, tools: sdk.Sdk, tmp_path: Path) -> None:
    catalogue = json.loads((images / "proa-1.1.0-vagrant.json").read_text())
    boxes = {box["name"]: box for box in catalogue["versions"][0]["providers"]}
    box = images / boxes["libvirt"]["url"]
    assert hashlib.sha256(box.read_bytes()).hexdigest() == boxes["libvirt"]["checksum"]
    subprocess.run(["tar", "-C", tmp_path, "-xzf", box], check=True)
    assert json.loads((tmp_path / "metadata.json").read_text())["provider"] == "libvirt"
    script = (
        "qemu-img dd -O raw if=/work/box.img of=/work/d bs=1M count=5 && mtype -i /work/d@@1M ::"
    )
    tools.run(["sh", "-ec", f"{script}cloud-config.yml > /work/found"], work=tmp_path)
    assert "vagrant insecure public key" in (tmp_path / "found").read_text()


def test_a_machine_can_start_from_memory(
    images: Path, release: Path, tools: sdk.Sdk, tmp_path: Path
) -> None:
    script = (images / "proa-1.1.0-pxe.ipxe").read_text()
    assert "kernel proa-1.1.0-pxe-vmlinuz initrd=proa-1.1.0-pxe-initrd rootfstype=ramfs" in script
    assert "usrhash=" not in script
    initrd = (images / "proa-1.1.0-pxe-initrd").read_bytes()
    (tmp_path / "archive").write_bytes(initrd.removeprefix(b"070701\0\0"))
    tools.run(["sh", "-ec", "cd /work; cpio --quiet -i < archive"], work=tmp_path)
    unpacked = tmp_path / "memory/usr.erofs"
    assert unpacked.read_bytes() == (release / "usr.erofs").read_bytes()


def test_images_for_network_boot_can_have_a_configuration_and_a_signature(
    release: Path, tools: sdk.Sdk, key: CryptoSigner, tmp_path: Path
) -> None:
    config = b"#cloud-config\nhostname: web-1\n"
    (tmp_path / "keys").mkdir()
    secure_boot = secureboot.create(tmp_path / "keys", datetime.now(UTC))
    out, caches = tmp_path / "out", paths.cache_dir()
    make.make(["pxe"], release, out, caches, tools, print, key, config, secure_boot)
    assert config in (out / "proa-1.1.0-pxe-initrd").read_bytes()
    assert config in (out / "proa-1.1.0-pxe.efi").read_bytes()
    verify = ["osslsigncode", "verify", "-CAfile", "/keys/secure-boot.crt"]
    image = ["-in", "/work/proa-1.1.0-pxe.efi"]
    shown = tools.run([*verify, *image], work=out, binds={"/keys": tmp_path / "keys"})
    assert "Signature verification: ok" in shown


def test_a_cd_image_can_get_another_configuration(
    images: Path, release: Path, tools: sdk.Sdk, key: CryptoSigner, tmp_path: Path
) -> None:
    """The result is the same as if the image had been made with it."""
    first, second = b"#cloud-config\nhostname: web-1\n", b"#cloud-config\nhostname: web-2\n"
    out, caches = tmp_path / "out", paths.cache_dir()
    make.make(["iso"], release, out, caches, tools, print, key, second)
    iso.customize(images / "proa-1.1.0.iso", first, tmp_path / "first.iso")
    iso.customize(tmp_path / "first.iso", second, tmp_path / "second.iso")
    assert first in (tmp_path / "first.iso").read_bytes()
    assert (tmp_path / "second.iso").read_bytes() == (out / "proa-1.1.0.iso").read_bytes()
    with pytest.raises(UserError, match="no place for a cloud-config"):
        iso.customize(release / "disk.raw", first, tmp_path / "third.iso")


def test_images_are_reproducible(
    images: Path, release: Path, tools: sdk.Sdk, key: CryptoSigner, tmp_path: Path
) -> None:
    make.make([*PLATFORMS], release, tmp_path / "out", paths.cache_dir(), tools, print, key)
    first, second = (json.loads((d / make.INDEX).read_text()) for d in (images, tmp_path / "out"))
    assert first == second


def test_a_damaged_release_is_rejected(
    release: Path, tools: sdk.Sdk, key: CryptoSigner, tmp_path: Path
) -> None:
    subprocess.run(["cp", "-r", release, tmp_path / "release"], check=True)
    (tmp_path / "release/initrd").write_bytes(b"other")
    with pytest.raises(UserError, match="initrd is missing or damaged"):
        damaged = tmp_path / "release"
        make.make(["qemu"], damaged, tmp_path / "out", paths.cache_dir(), tools, print, key)
    assert not (tmp_path / "out").exists()
