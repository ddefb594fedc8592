"""Let mkfs.erofs skip the attempts of earlier builds. ``zstd_cache.c`` explains how."""

from __future__ import annotations

import hashlib
import mmap
import shutil
from collections.abc import Sequence
from pathlib import Path

from proa.factory import cache, digest
from proa.factory.debian.sdk import Sdk
from proa.wire.architecture import HOST

_SOURCE = Path(__file__).with_suffix(".c")
_MARK = "<skipped by zstd_cache.c>"

# The SDK has only musl's headers. They agree with glibc's about the few functions in use.
_COMPILE = (
    *(f"{HOST.triplet}-gcc", "-std=gnu17", "-O2", "-Wall", "-Wextra", "-Werror", "-nostdlib"),
    *("-shared", "-fPIC", "-isystem", f"/usr/include/{HOST.machine}-linux-musl"),
    f'-DMARK="{_MARK}"',
    *("-o", "/work/zstd_cache.so", "/work/zstd_cache.c", "-l:libxxhash.so.0", "-l:libc.so.6"),
)

PRELOAD = ("env", "LD_PRELOAD=/work/zstd_cache.so")
"""Starts a command in the SDK with the cache."""


def prepare(work: Path, tools: Sdk, caches: Path, options: Sequence[str]) -> Path:
    """Compile the library. Return the ``/zstd-cache`` for mkfs.erofs with ``options``."""
    shutil.copyfile(_SOURCE, work / _SOURCE.name)
    tools.run(_COMPILE, work=work)
    programs = (_SOURCE, tools.library("libzstd.so.1"), tools.path / "usr/bin/mkfs.erofs")
    inputs = "\n".join([*map(digest.of_file, programs), *options])
    directory = caches / "compression" / hashlib.sha256(inputs.encode()).hexdigest()[:16]
    directory.mkdir(parents=True, exist_ok=True)
    return cache.used(directory)


def is_complete(image: Path) -> bool:
    """Return False if mkfs.erofs has needed the output of an attempt that was skipped."""
    with image.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        return data.find(_MARK.encode()) < 0
