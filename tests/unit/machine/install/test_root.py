"""The installer makes a root file system that the release can mount."""

from dataclasses import replace

import pytest

from proa.machine.install import root
from proa.machine.install.disk import Disk
from proa.machine.system.machine import Completed, System
from support.machine import make_release

SUPERBLOCKS = {"xfs": b"XFSB", "ext4": bytes(1080) + b"\x53\xef", "": b"LUKS\xba\xbe"}


def disk_with(directory, content):
    (directory / "vda8").write_bytes(content.ljust(4096, b"\0"))
    return Disk(directory / "vda", 0, "", {"ROOT": directory / "vda8"})


@pytest.mark.parametrize("kind", SUPERBLOCKS)
def test_the_file_system_is_recognised(tmp_path, kind):
    assert root.filesystem(disk_with(tmp_path, SUPERBLOCKS[kind])) == kind


@pytest.mark.parametrize(
    ("created", "supported", "key", "expected"),
    [
        ("xfs", ("ext4", "xfs"), "", []),
        ("xfs", ("ext4", "xfs"), "key", ["mkfs.xfs"]),
        ("xfs", ("ext4",), "", ["mkfs.ext4"]),
        ("xfs", ("ext4",), "key", ["mkfs.ext4"]),
        # The installer's own release lacks xfsprogs.
        ("ext4", ("ext4", "xfs"), "", []),
        ("ext4", ("ext4", "xfs"), "key", ["mkfs.ext4"]),
    ],
)
def test_xfs_needs_the_installer_and_the_release(
    tmp_path, monkeypatch, created, supported, key, expected
):
    programs = []

    def run(command, _timeout):
        programs.append(command[0])
        return Completed(0, "")

    monkeypatch.setattr(root.crypt, "create", lambda *_: None)
    (tmp_path / "usr/lib/repart.d").mkdir(parents=True)
    (tmp_path / "usr/lib/repart.d/40-root.conf").write_text(f"[Partition]\nFormat={created}\n")
    release = replace(make_release("1.1.0").manifest, root_filesystems=supported)
    disk = disk_with(tmp_path, SUPERBLOCKS[created])
    with root.made(System(tmp_path, run=run), disk, root.Layout(key=key), release, print):
        assert [name for name in programs if name.startswith("mkfs")] == expected
