"""New decoders must understand the patches of old ones.

A patch of an ELF file contains only the differences from the decoder's predictions. Machines keep
the decoder of their release, so predictions must never change. These patches were made with the
first decoder (OpenSSH's sftp-server 10.0p1-7+deb13u2 to u4, and a kernel module of 6.12.107 to
6.12.117).

If this test fails, do not make new patches. Give the new predictions a new kind number, and keep
the old code for the old kind.
"""

from __future__ import annotations

import hashlib
import io
import tarfile
from pathlib import Path

import pytest

from proa.factory.payload import patch
from proa.wire.payload import patch as wire

DATA = Path(__file__).parents[2] / "data/elf-patches.tar.xz"


def _parts(name: str) -> dict[str, bytes]:
    with tarfile.open(DATA) as archive:
        parts = {}
        for member in archive:
            folder, _, part = member.name.partition("/")
            file = archive.extractfile(member)
            if folder == name and file is not None:
                parts[part] = file.read()
        return parts


def _apply(parts: dict[str, bytes]) -> str:
    """Return the sha256 of the patch's output, in hex."""
    size = int(parts["new-size"])
    assert wire.read_control(parts["control"], size).kind == wire.ELF
    diff, extra = io.BytesIO(parts["diff"]).read, io.BytesIO(parts["extra"]).read
    pieces = wire.apply(parts["control"], diff, extra, patch.reader(parts["old"]), size)
    return hashlib.sha256(b"".join(pieces)).hexdigest()


@pytest.mark.parametrize("name", ["program", "module"])
def test_patches_for_the_first_decoder_still_work(name: str) -> None:
    parts = _parts(name)
    assert _apply(parts) == parts["new-sha256"].decode()


@pytest.mark.parametrize("name", ["program", "module"])
def test_the_patches_need_the_predictions(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, the test above would succeed with any predictions."""
    parts = _parts(name)
    monkeypatch.setattr(
        wire.decode, "predict", lambda _layout, _addresses, _start, piece, _shift: piece
    )
    assert _apply(parts) != parts["new-sha256"].decode()
