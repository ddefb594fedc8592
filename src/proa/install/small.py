"""Make the /usr with which a server with little memory runs the installer."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

from proa.wire.payload import erofs
from proa.wire.payload.codec import BLOCK

# The installer starts none of these, and they are more than a third of the image.
_UNUSED = re.compile(r"(.*/)?(caddy|restic|docker|dockerd|docker-compose|containerd|etcd[a-z]*)")
_LARGE = 1 << 20


def write_usr(original: Path, target: Path) -> None:
    """Copy an image with zeros instead of large programs. The initrd keeps no zeros in memory.

    The copy is one block longer, so that the installer does not mistake it for the release's own.
    """
    shutil.copyfile(original, target)
    size = original.stat().st_size
    with original.open("rb") as source, target.open("r+b") as copy:
        image = erofs.Image(lambda offset, count: os.pread(source.fileno(), count, offset), size)
        for entry in image.walk():
            if entry.is_file and entry.inode.size > _LARGE and _UNUSED.fullmatch(entry.path):
                for extent in image.extents(entry.inode):
                    os.pwrite(copy.fileno(), bytes(extent.stored), extent.physical)
        copy.truncate(size + BLOCK)
