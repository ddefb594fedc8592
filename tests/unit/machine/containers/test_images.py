"""Images of all kinds become directories that systemd-nspawn can boot."""

from __future__ import annotations

import io
import shutil
import tarfile
from collections.abc import Mapping
from pathlib import Path

import pytest

from proa.machine.containers import images
from proa.machine.containers.images import Unusable
from proa.machine.system.files import FileProblem
from proa.machine.system.machine import System

ELF = b"\x7fELF" + bytes(14) + b"\x3e\0"  # for amd64
SYSTEM: Mapping[str, bytes | str] = {
    "etc/os-release": b"ID=debian\n",
    "etc/hosts": b"127.0.1.1 LXC_NAME\n",
    "usr/sbin/init": ELF,
    "sbin": "usr/sbin",
}


def archive(path: Path, files: Mapping[str, bytes | str], prefix: str = "./") -> Path:
    """Write a tar archive. Texts are the targets of links."""
    if not shutil.which("xz"):
        pytest.skip("needs xz, which `proa test` installs unless it has --quick")
    with tarfile.open(path, "w:xz") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(f"{prefix}{name}")
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
                tar.addfile(entry)
            else:
                entry.size, entry.mode = len(content), 0o755
                tar.addfile(entry, io.BytesIO(content))
    return path


def unpack(tmp_path: Path, source: Path) -> Path:
    target = tmp_path / "machines" / "db"
    images.unpack(System(hardware="x86_64"), source, target, "db")
    return target


def test_an_image_of_lxc(tmp_path: Path) -> None:
    root = unpack(tmp_path, archive(tmp_path / "rootfs.tar.xz", SYSTEM))
    assert (root / "usr/sbin/init").read_bytes() == ELF
    assert (root / "etc/hostname").read_text() == "db\n"
    assert (root / "etc/hosts").read_text() == "127.0.1.1 db\n"
    assert (root / "etc/machine-id").read_bytes() == b""
    assert [path.name for path in root.parent.iterdir()] == ["db"]


def test_a_directory_with_the_two_files_of_an_image(tmp_path: Path) -> None:
    (tmp_path / "image").mkdir()
    archive(tmp_path / "image/rootfs.tar.xz", SYSTEM)
    archive(tmp_path / "image/meta.tar.xz", {"templates": b"/etc/hosts\n"})
    assert (unpack(tmp_path, tmp_path / "image") / "sbin/init").exists()


def test_a_unified_image_of_incus(tmp_path: Path) -> None:
    files = {f"rootfs/{name}": content for name, content in SYSTEM.items()}
    source = archive(tmp_path / "image.tar.xz", {"metadata.yaml": b"{}", **files}, prefix="")
    assert (unpack(tmp_path, source) / "sbin/init").exists()


def test_a_directory(tmp_path: Path) -> None:
    first = unpack(tmp_path, archive(tmp_path / "rootfs.tar.xz", SYSTEM))
    copy = tmp_path / "copy"
    images.unpack(System(hardware="x86_64"), first, copy, "copy")
    assert (copy / "etc/hostname").read_text() == "copy\n"
    assert (first / "etc/hostname").read_text() == "db\n"


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"usr/sbin/init": ELF[:18] + b"\xb7\0"}, "is not for this machine's architecture"),
        ({"usr/sbin/init": "missing"}, "has no operating system"),
        ({"etc/os-release": "/missing"}, "has no operating system"),
    ],
)
def test_a_system_that_cannot_boot_is_rejected(
    tmp_path: Path, change: dict[str, bytes | str], complaint: str
) -> None:
    with pytest.raises(Unusable, match=complaint):
        unpack(tmp_path, archive(tmp_path / "rootfs.tar.xz", {**SYSTEM, **change}))
    assert list((tmp_path / "machines").iterdir()) == []


def test_links_in_an_image_do_not_lead_out_of_it(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "os-release").touch()
    files: dict[str, bytes | str] = {"usr/lib/os-release": b"", "etc": str(outside)}
    files |= {"usr/sbin/init": ELF, "sbin": "usr/sbin"}
    with pytest.raises(FileProblem, match="symbolic link"):
        unpack(tmp_path, archive(tmp_path / "a.tar.xz", files))
    assert [path.name for path in outside.iterdir()] == ["os-release"]
