"""Boot loader files match what systemd-boot and GRUB read, and sort as they do."""

from __future__ import annotations

import itertools
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.boot import grub
from proa.machine.boot.systemd_boot import file_name, sort_key
from proa.wire import pe
from support.machine import make_pe, make_release, make_uki

# The examples of UAPI.10, "Version Format Specification".
ORDERED = [
    ("~", ""),
    ("", "0"),
    ("0~", "0"),
    ("0", "0."),
    ("0", "0.0"),
    ("1.0.0", "1.0.0-rc.1"),
    ("1.0.0-rc.1", "1.0.0-rc.2"),
    ("1.0.0-rc.9", "1.0.0-rc.10"),
    ("1.9.0", "1.10.0"),
    ("bar-123", "foo-123"),
    ("123", "123a"),
    ("123", "123.a"),
    ("123.a", "123.b"),
    ("123.a", "123a"),
    ("A", "a"),
    ("systemd-123", "systemd-123.1"),
]


@pytest.mark.parametrize(("older", "newer"), ORDERED)
def test_versions_are_ordered(older: str, newer: str) -> None:
    assert sort_key(older) < sort_key(newer)


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_versions_are_ordered_as_by_systemd() -> None:
    versions = ["1.0.0", "1.0.0-rc.1", "1.0.0-rc.1.x", "1.0.0-0", "1.0.1", "1.0.0-a", "10.0.0"]
    for first, second in itertools.product(versions, repeat=2):
        a, b = sort_key(first), sort_key(second)
        operator = "lt" if a < b else "gt" if a > b else "eq"
        command = ["systemd-analyze", "compare-versions", first, operator, second]
        assert subprocess.run(command, check=False).returncode == 0, (first, operator, second)


@pytest.mark.parametrize(
    ("left", "done", "name"),
    [(None, 0, "proa-b.efi"), (3, 0, "proa-b+3.efi"), (2, 1, "proa-b+2-1.efi")],
)
def test_the_file_name_contains_the_tries(left: int | None, done: int, name: str) -> None:
    assert file_name("b", left, done) == name


def test_grubenv_has_the_format_of_grub() -> None:
    data = grub.dump_env({"good": "a", "next": "b", "tries": "3"})
    assert len(data) == 1024
    assert data.startswith(b"# GRUB Environment Block\ngood=a\nnext=b\ntries=3\n####")
    assert grub.load_env(data) == {"good": "a", "next": "b", "tries": "3"}


@given(
    st.dictionaries(st.from_regex(r"[a-z_]{1,8}", fullmatch=True), st.text("ab\\ =#", max_size=9))
)
def test_grubenv_keeps_other_variables(env: dict[str, str]) -> None:
    assert grub.load_env(grub.dump_env(env)) == env


def test_a_grubenv_that_is_too_long_is_rejected() -> None:
    with pytest.raises(ValueError, match="does not fit"):
        grub.dump_env({"good": "x" * 1024})


def test_a_command_line_is_quoted_for_grub() -> None:
    assert grub.command_line('a="b c" d=$e f\\g\n') == (
        'set proa_cmdline="a=\\"b c\\" d=\\$e f\\\\g"\n'
    )


def test_the_sections_of_an_image_are_read(tmp_path: Path) -> None:
    path = tmp_path / "uki"
    release = make_release("1.2.3")
    path.write_bytes(release.content["proa.efi"])
    assert set(pe.sections(path)) == {".osrel", ".cmdline", ".linux", ".initrd"}
    assert pe.read_text(path, ".cmdline").startswith(f"usrhash={release.root_hash}")
    assert pe.read_text(path, ".nothing") == ""


@given(st.integers(0, 2000), st.binary(min_size=1, max_size=40))
def test_a_damaged_image_is_read_or_rejected(
    tmp_path_factory: pytest.TempPathFactory, offset: int, garbage: bytes
) -> None:
    path = tmp_path_factory.getbasetemp() / "damaged"
    data = bytearray(make_uki("1.0.0", "00" * 32, size=64))
    data[offset : offset + len(garbage)] = garbage
    path.write_bytes(data)
    try:
        sections = pe.sections(path)
    except pe.PeError:
        return
    assert all(s.offset + s.size <= len(data) for s in sections.values())


@pytest.mark.parametrize("data", [b"", b"MZ", b"#!/bin/sh\n", make_pe({".a": b"x"})[:100]])
def test_other_files_are_rejected_with_a_reason(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "image.efi"
    path.write_bytes(data)
    with pytest.raises(pe.PeError, match=r"image\.efi"):
        pe.sections(path)
