"""Decide whether the machines of a release can have XFS as their root file system."""

from __future__ import annotations

from pathlib import Path

from proa.wire.manifest import EXT4, XFS

_DEFINITION = "usr/lib/repart.d/40-root.conf"
# A recipe can leave out each of them.
_XFS_FILES = ("usr/sbin/mkfs.xfs", "usr/sbin/xfs_repair", "usr/lib/modules/*/kernel/fs/xfs/xfs.ko")


def supported(tree: Path) -> tuple[str, ...]:
    """Return the root file systems that a release can create, mount and repair."""
    return (EXT4, XFS) if all(any(tree.glob(pattern)) for pattern in _XFS_FILES) else (EXT4,)


def fall_back_to_ext4(tree: Path) -> None:
    """Let new disks get ext4 if the release does not support XFS."""
    if XFS not in supported(tree):
        file = tree / _DEFINITION
        file.write_text(file.read_text().replace(f"Format={XFS}", f"Format={EXT4}"))
