"""Make a disk image again from the published files of a release."""

import shutil
import subprocess
import tarfile
import uuid
from dataclasses import replace

import pytest

from proa.factory import digest
from proa.factory.image import assemble
from proa.wire import manifest
from proa.wire.errors import UserError
from support import payload_releases

MIB = 1 << 20


@pytest.mark.skipif(not shutil.which("sfdisk"), reason="needs sfdisk")
def test_the_disk_and_the_kernel_equal_those_of_the_build(tmp_path):
    release = payload_releases.make_release(tmp_path / "release", "1.0.0")
    built = manifest.load((release / manifest.MANIFEST).read_bytes())
    disk, kernel = tmp_path / "disk.raw", tmp_path / "vmlinuz"
    kernel.write_bytes(payload_releases.TREES["1.0.0"]["lib/modules/6.1.0/vmlinuz"])
    with disk.open("wb") as file:
        file.truncate(20 * MIB + 20480)
        for start, name in ((1, manifest.USR), (9, manifest.USR_VERITY)):
            file.seek(start * MIB)
            file.write((release / name).read_bytes())
    usr, verity = uuid.UUID(built.root_hash[:32]), uuid.UUID(built.root_hash[32:])
    table = f"label: gpt\nstart=1MiB,size=8MiB,uuid={usr}\nstart=9MiB,size=8MiB,uuid={verity}\n"
    subprocess.run(["sfdisk", "-q", "--no-tell-kernel", disk], input=table.encode(), check=True)
    with tarfile.open(release / manifest.BOOT, "w") as tar, disk.open("rb") as file:
        piece = tarfile.TarInfo("0")
        piece.size = MIB
        tar.addfile(piece, file)
    paths = (disk, kernel, release / manifest.BOOT)
    files = {one.name: manifest.File(one.stat().st_size, digest.of_file(one)) for one in paths}

    assemble.complete(release, replace(built, files=files))
    for original in (disk, kernel):
        assert (release / original.name).read_bytes() == original.read_bytes()
    assert (release / "disk.raw").stat().st_blocks * 512 < 4 * MIB

    (release / manifest.USR).write_bytes(b"other")
    with pytest.raises(UserError, match="does not match the manifest"):
        assemble.complete(release, replace(built, files=files))
