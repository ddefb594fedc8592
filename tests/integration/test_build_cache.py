"""The cache of compression attempts never changes an image, whatever it contains."""

import os
import random
import shutil

import pytest

from proa import paths
from proa.factory.debian import sdk
from proa.factory.image import images, zstd_cache
from proa.wire.version import parse

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture
def tools():
    return sdk.latest(paths.cache_dir(), "usr/bin/mkfs.erofs", print)


@pytest.fixture
def image(tools, tmp_path):
    (tmp_path / "tree/usr").mkdir(parents=True)

    def make(caches):
        usr = images.make_usr(tmp_path, tmp_path, tools, parse("1.0.0"), 1, "zstd", caches=caches)
        return usr.root_hash

    return make


def test_images_are_the_same_with_an_empty_a_full_and_a_damaged_cache(image, tools, tmp_path):
    program = tmp_path / "tree/usr/bash"
    shutil.copyfile(tools.path / "usr/bin/bash", program)
    assert image(None) == image(tmp_path) == image(tmp_path)
    (table,) = tmp_path.glob("compression/*/sizes")
    assert table.stat().st_size, "mkfs.erofs uses the cache"
    with program.open("r+b") as file:
        file.seek(random.randrange(program.stat().st_size))
        file.write(b"changed")
    expected = image(None)
    assert image(tmp_path) == expected
    table.write_bytes(random.randbytes(1 << 20) * 64)
    assert image(tmp_path) == expected


def test_an_image_that_needs_a_skipped_attempt_is_made_again(image, tmp_path, monkeypatch):
    # mkfs.erofs first tries 256 KiB, and discards the result if the file is longer.
    text = b"".join(b"%0100d" % number for number in range(4000))
    (tmp_path / "tree/usr/file").write_bytes(text)
    image(tmp_path)
    (tmp_path / "tree/usr/file").write_bytes(text[: 256 << 10])
    results, check = [], zstd_cache.is_complete
    monkeypatch.setattr(zstd_cache, "is_complete", lambda p: results.append(check(p)) or results[0])
    assert image(tmp_path) == image(None)
    assert results == [False]
