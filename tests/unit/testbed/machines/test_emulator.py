"""The lab runs QEMU from an SDK in the cache."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from proa.factory.debian import sdk
from proa.testbed.machines.emulator import Emulator


def _tree(
    caches: Path, name: str, *, used: int, program: str = "usr/bin/qemu-system-x86_64"
) -> Path:
    tree = caches / "sdk" / name
    (tree / program).parent.mkdir(parents=True)
    (tree / program).touch()
    os.utime(tree, (used, used))
    return tree


def test_qemu_comes_from_the_most_recently_used_sdk_that_has_it(tmp_path: Path) -> None:
    _tree(tmp_path, "older", used=1000)
    newer = _tree(tmp_path, "newer", used=2000)
    _tree(tmp_path, "without", used=3000, program="usr/bin/mkfs.erofs")
    assert Emulator.from_cache(tmp_path, print) == Emulator(newer)
    assert newer.stat().st_mtime > 2000, "a tree in use must not be pruned"


def test_an_sdk_is_built_only_if_no_cached_one_has_qemu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    built = sdk.Sdk(tmp_path / "made", "made")
    monkeypatch.setattr(sdk, "current", lambda _caches, _report, target: (None, built))
    assert Emulator.from_cache(tmp_path, print) == Emulator(built.path)
