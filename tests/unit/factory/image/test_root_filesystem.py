"""A release gives new disks XFS only if it can create, mount and repair it."""

import shutil

import pytest

from proa.factory import recipe
from proa.factory.image import root_filesystem

FILES = ("usr/sbin/mkfs.xfs", "usr/sbin/xfs_repair", "usr/lib/modules/6.12/kernel/fs/xfs/xfs.ko")


@pytest.mark.parametrize("missing", ["", *FILES])
def test_a_release_that_lacks_a_part_of_xfs_uses_ext4(tmp_path, missing):
    definitions = "usr/lib/repart.d"
    shutil.copytree(recipe.DEFAULT.with_name("rootfs") / definitions, tmp_path / definitions)
    for name in {*FILES} - {missing}:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    root_filesystem.fall_back_to_ext4(tmp_path)
    supported = ("ext4",) if missing else ("ext4", "xfs")
    assert root_filesystem.supported(tmp_path) == supported
    assert f"Format={supported[-1]}\n" in (tmp_path / definitions / "40-root.conf").read_text()
