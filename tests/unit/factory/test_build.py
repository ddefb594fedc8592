"""Test mirrors, the initrd, package lists and other parts of a build."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from proa.factory import build
from proa.factory.debian import archive, dpkg
from proa.factory.image import images, initrd, inventory, rootfs
from proa.wire.errors import UserError
from proa.wire.manifest import Package
from proa.wire.version import parse


def test_the_environment_can_select_a_mirror() -> None:
    chosen = archive.find_mirrors({"PROA_MIRROR": "http://near.example/debian/"})
    assert chosen.archive == "http://near.example/debian"
    assert chosen.security == "http://near.example/debian-security"


def _modules() -> initrd.Modules:
    paths, needs = initrd.read_dependencies(
        "kernel/md/dm-verity.ko: kernel/md/dm-bufio.ko kernel/md/dm-mod.ko\n"
        "kernel/md/dm-bufio.ko: kernel/md/dm-mod.ko\n"
        "kernel/md/dm-mod.ko:\n"
        "kernel/block/virtio_blk.ko:\n"
        "kernel/scsi/virtio_scsi.ko: kernel/scsi/scsi_mod.ko\n"
        "kernel/scsi/scsi_mod.ko:\n"
    )
    aliases = [
        ("virtio:d00000002v*", "virtio_blk"),
        ("virtio:d00000008v*", "virtio_scsi"),
        ("block-major-8-*", "virtio_scsi"),
        ("acpi*:VMBUS:*", "dm_mod"),
    ]
    return initrd.Modules(paths, needs, aliases, frozenset({"ext4"}))


def test_the_initrd_loads_modules_after_their_dependencies() -> None:
    lines = initrd.load_list(_modules(), ["dm-verity", "dm_mod", "ext4"], [])
    assert lines == [("required", ["dm_mod", "dm_bufio", "dm_verity"])]


def test_the_initrd_has_drivers_only_for_buses_with_disks() -> None:
    lines = initrd.load_list(_modules(), [], ["virtio-*"])
    assert lines[1:] == [
        ("virtio:d00000002v*", ["virtio_blk"]),
        ("virtio:d00000008v*", ["scsi_mod", "virtio_scsi"]),
    ]
    assert ("acpi*:VMBUS:*", ["dm_mod"]) in initrd.load_list(_modules(), [], ["dm_*"])


def test_a_missing_kernel_module_fails_the_build() -> None:
    with pytest.raises(UserError, match="dm_crypt"):
        initrd.load_list(_modules(), ["dm_crypt"], [])


def test_packages_and_their_sources_are_read_from_dpkg(tmp_path: Path) -> None:
    (tmp_path / "var/lib/dpkg/info").mkdir(parents=True)
    (tmp_path / "var/lib/dpkg/status").write_text(
        "Package: libc6\nStatus: install ok installed\nArchitecture: amd64\n"
        "Source: glibc (2.41-12)\nVersion: 2.41-12+b1\nDescription: C library\n long text: here\n\n"
        "Package: gone\nStatus: deinstall ok config-files\nArchitecture: all\nVersion: 1\n\n"
        "Package: bash\nStatus: install ok installed\nArchitecture: amd64\nVersion: 5.2\n"
    )
    (tmp_path / "var/lib/dpkg/info/libc6:amd64.list").write_text(
        "/.\n/lib/ld.so\n/usr/lib/libc.so\n"
    )
    assert [d.package for d in dpkg.packages(tmp_path)] == [
        Package("bash", "5.2", "amd64", "bash", "5.2"),
        Package("libc6", "2.41-12+b1", "amd64", "glibc", "2.41-12"),
    ]
    owners = dpkg.owners(tmp_path)
    assert owners["usr/lib/ld.so"] == "libc6"
    assert owners["usr/lib/libc.so"] == "libc6"


def test_the_sbom_is_valid_and_reproducible() -> None:
    details = dpkg.Details(
        Package("bash", "5.2-1", "amd64", "bash", "5.2-1"),
        "A <a@example.org>",
        "https://b",
        "shell",
    )
    serial = images.stable_uuid("x")
    from cyclonedx.schema import SchemaVersion
    from cyclonedx.validation.json import JsonStrictValidator

    first = inventory.sbom([details], "Proa", parse("1.0.0"), 1_700_000_000, serial)
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(first) is None
    assert first == inventory.sbom([details], "Proa", parse("1.0.0"), 1_700_000_000, serial)
    assert "pkg:deb/debian/bash@5.2-1?arch=amd64" in first


def test_every_byte_of_usr_is_in_the_size_report(tmp_path: Path) -> None:
    for name, size in (("usr/bin/bash", 100), ("usr/x.pyc", 7), ("usr/share/proa/etc/a", 5)):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(size))
    out = tmp_path / "out"
    out.mkdir()
    inventory.write(out, tmp_path, {"usr/bin/bash": "bash", "etc/a": "base-files"}, "")
    assert json.loads((out / "sizes.json").read_bytes())["packages"] == [
        {"package": "bash", "bytes": 100, "files": 1},
        {"package": "(byte code)", "bytes": 7, "files": 1},
        {"package": "base-files", "bytes": 5, "files": 1},
    ]
    assert "          100       1 files  bash\n" in (out / "sizes.txt").read_text()


def test_the_grub_environment_has_the_right_format() -> None:
    block = images.grub_environment({"good": "a", "tries": "0"})
    assert len(block) == 1024
    assert block.startswith(b"# GRUB Environment Block\ngood=a\ntries=0\n#")


def test_the_command_line_starts_with_the_root_hash() -> None:
    assert images.command_line(["root=PARTLABEL=ROOT", "rw"], "ab" * 32) == (
        f"usrhash={'ab' * 32} root=PARTLABEL=ROOT rw"
    )


def test_remove_deletes_dangling_links_too(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/resolv.conf").symlink_to("nowhere")
    (tmp_path / "etc/rc3.d").mkdir()
    rootfs.remove(tmp_path, ["etc/resolv.conf", "etc/rc?.d", "usr/never/was"])
    assert list((tmp_path / "etc").iterdir()) == []


def test_a_release_never_replaces_another(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    (tmp_path / "out/manifest.json").write_text("{}")
    options = build.BuildOptions(parse("1.0.0"), tmp_path / "r", tmp_path / "out", tmp_path / "c")
    if os.geteuid() != 0:
        pytest.skip("building needs root")
    with pytest.raises(UserError, match="not empty"):
        build.build(options, print)


def test_images_do_not_depend_on_the_umask(tmp_path: Path) -> None:
    source, target = tmp_path / "os", tmp_path / "tree"
    (source / "etc/new").mkdir(parents=True)
    for name, mode in (("etc/plain", 0o600), ("etc/new/program", 0o775), ("etc/old", 0o664)):
        (source / name).write_text(name)
        (source / name).chmod(mode)
    (source / "etc/link").symlink_to("plain")
    (target / "etc").mkdir(parents=True)
    (target / "etc/old").symlink_to("/dev/null")
    rootfs.overlay(source, target)
    modes = {p.name: p.stat().st_mode & 0o777 for p in (target / "etc").rglob("*") if p.is_file()}
    assert modes == {"plain": 0o644, "link": 0o644, "program": 0o755, "old": 0o644}
    assert (target / "etc/link").is_symlink()
    assert not (target / "etc/old").is_symlink()
