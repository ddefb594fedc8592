"""Patches on a host with little memory, or without the library."""

import random
import shutil
import sys
import zlib

import pytest

from proa.factory.payload import bsdiff, patch

OLD = random.Random(1).randbytes(100_000)
NEW = OLD[:30_000] + b"inserted" * 100 + OLD[30_000:70_000] + OLD[71_000:]


@pytest.mark.parametrize("new", [NEW, OLD[-5000:]], ids=["edited", "a part"])
def test_a_file_that_does_not_fit_into_memory_is_compared_in_pieces(new, monkeypatch):
    monkeypatch.setenv("PROA_MEMORY_MIB", "1")
    monkeypatch.setattr(bsdiff, "_WINDOW", 16_000)
    monkeypatch.setattr(bsdiff, "_PIECE", 10_000)
    made = patch.make(OLD, new)
    assert patch.apply(made, OLD, len(new)) == new
    assert sum(map(len, made)) < 1000


def test_pieces_that_end_inside_padding_keep_their_matches(monkeypatch):
    monkeypatch.setenv("PROA_MEMORY_MIB", "1")
    monkeypatch.setattr(bsdiff, "_WINDOW", 160_000)
    monkeypatch.setattr(bsdiff, "_PIECE", 100_000)
    old = OLD + bytes(150_000) + OLD[::-1]
    new = NEW + bytes(149_000) + OLD[::-1]
    made = patch.make(old, new)
    assert patch.apply(made, old, len(new)) == new
    assert len(zlib.compress(b"".join(made))) < 200


@pytest.mark.skipif(not shutil.which("bsdiff"), reason="needs Debian's bsdiff")
def test_debians_program_finds_the_same_as_the_library(monkeypatch):
    expected = patch.make(OLD, NEW)
    monkeypatch.setitem(sys.modules, "bsdiff4.core", None)
    assert patch.make(OLD, NEW) == expected
