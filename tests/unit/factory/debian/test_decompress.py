"""A decompressed package has the same files, fields and date for dpkg."""

import subprocess

import pytest

from proa.factory.debian import deb
from proa.wire.errors import UserError

CONTROL = "Package: shop\nVersion: 1\nArchitecture: all\nMaintainer: Proa\nDescription: a test\n"
CONTENT = b"the same line\n" * 1000


def build(directory, compression):
    (directory / "files/DEBIAN").mkdir(parents=True)
    (directory / "files/DEBIAN").chmod(0o755)
    (directory / "files/DEBIAN/control").write_text(CONTROL)
    (directory / "files/page").write_bytes(CONTENT)
    dpkg_deb(f"-Z{compression}", "--build", directory / "files", directory / "shop.deb")
    return directory / "shop.deb"


def dpkg_deb(*arguments):
    return subprocess.check_output(["dpkg-deb", *arguments])


@pytest.mark.parametrize("compression", ["xz", "gzip", "zstd", "none"])
def test_only_the_compression_changes(tmp_path, compression):
    packed = build(tmp_path, compression)
    plain = tmp_path / "plain.deb"
    deb.decompress(packed, plain)
    assert CONTENT in plain.read_bytes()
    assert deb.built_at(plain) == deb.built_at(packed)
    for archive in ("--ctrl-tarfile", "--fsys-tarfile"):
        assert dpkg_deb(archive, plain) == dpkg_deb(archive, packed)


def test_an_incomplete_package_is_rejected(tmp_path):
    packed = build(tmp_path, "xz")
    packed.write_bytes(packed.read_bytes()[:-50])
    with pytest.raises(UserError, match="cannot decompress"):
        deb.decompress(packed, tmp_path / "plain.deb")
