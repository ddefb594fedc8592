"""Test snapshots of the Debian archive, and the cache."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from proa.factory import cache
from proa.factory.debian import snapshot
from proa.factory.debian.snapshot import Snapshot

RELEASE = """\
-----BEGIN PGP SIGNED MESSAGE-----
Origin: Debian
Date: Sat, 14 Nov 2026 09:44:11 UTC
MD5Sum:
 0123456789abcdef0123456789abcdef 5 main/binary-amd64/Packages.xz
SHA256:
 {a}   1484264 contrib/Contents-all
 {b}   9561360 main/binary-amd64/Packages.xz
"""


def test_a_release_file_gives_the_index_hash_and_the_date() -> None:
    text = RELEASE.format(a="a" * 64, b="b" * 64)
    digest, date = snapshot.parse_release(text, "main/binary-amd64/Packages.xz")
    assert digest == "b" * 64
    assert date == 1794649451


def test_a_login_page_is_not_a_release_file() -> None:
    with pytest.raises(ValueError, match="Release file"):
        snapshot.parse_release("<html>log in</html>", "main/binary-amd64/Packages.xz")


def test_the_key_of_a_snapshot_depends_on_its_content() -> None:
    first = Snapshot({"trixie": "1", "trixie-security": "2"}, 5, Path("a"))
    assert first.key == Snapshot({"trixie-security": "2", "trixie": "1"}, 5, Path("b")).key
    assert first.key != Snapshot({"trixie": "1", "trixie-security": "3"}, 5, Path("a")).key
    # The date is in every time stamp of a build.
    assert first.key != Snapshot({"trixie": "1", "trixie-security": "2"}, 6, Path("a")).key


def test_the_cache_keeps_recent_entries(tmp_path: Path) -> None:
    day = 24 * 3600
    now = 100 * day
    for name, age in (("new", 0), ("a", 2 * day), ("b", 3 * day), ("c", 4 * day)):
        (tmp_path / name).mkdir()
        os.utime(tmp_path / name, (now - age, now - age))
    assert cache.surplus(tmp_path, 2, now) == [tmp_path / "b", tmp_path / "c"]
    # All four were used within a day, so running builds may need them.
    assert cache.surplus(tmp_path, 2, now - 4 * day + 1) == []
    assert cache.surplus(tmp_path / "never", 2, now) == []


def test_pruning_removes_only_old_cache_entries(tmp_path: Path) -> None:
    kept = ["venv-1/bin/python", "probe", "downloads/apt/x_1_all.deb", "trees/new.tar"]
    old = ["work-abc/tree/usr/bin/x", *(f"kernels/{number:02}" for number in range(25))]
    for name in [*kept, *old]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    for entry in [tmp_path / "work-abc", *(tmp_path / "kernels").iterdir()]:
        os.utime(entry, (0, 0))
    cache.prune(tmp_path)
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert {*kept} < left
    assert len(left) == len(kept) + cache.KEEP["kernels"]


def test_old_patches_are_removed_and_other_files_are_kept(tmp_path: Path) -> None:
    day = 24 * 3600
    now = 100 * day
    patches = {}
    for age in (0, 2, 3, 4):
        name = f"a{age}".ljust(64, "0")
        patches[age] = tmp_path / name[:2] / name
    left_over = patches[4].with_name(f".{'a4'.ljust(64, '1')}.123")
    others = [tmp_path / "a4/my.txt", tmp_path / "b0" / patches[4].name, tmp_path / "notes"]
    ages = {patch: age for age, patch in patches.items()}
    for file in [*ages, left_over, *others]:
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(bytes(100))
        used = now - ages.get(file, 50) * day
        os.utime(file, (used, used))
    cache.prune_patches(tmp_path, now, 250)
    left = {file for file in tmp_path.rglob("*") if file.is_file()}
    assert left == {patches[0], patches[2], *others}
    cache.prune_patches(tmp_path, now - 2 * day, 0)
    assert {file for file in tmp_path.rglob("*") if file.is_file()} == left
    cache.prune_patches(tmp_path / "never", now)


def test_downloads_are_kept_while_a_snapshot_has_the_package(tmp_path: Path) -> None:
    index = tmp_path / "snapshots/1/lists/mirror_Packages"
    index.parent.mkdir(parents=True)
    index.write_text(
        "Package: less\nFilename: pool/main/l/less/less_668-1_amd64.deb\n\n"
        "Package: bind9-host\nVersion: 1:9.20.15-1~deb13u1\n"
        "Filename: pool/main/b/bind9/bind9-host_9.20.15-1~deb13u1_amd64.deb\n"
    )
    downloads = tmp_path / "downloads/apt"
    downloads.mkdir(parents=True)
    kept = {"less_668-1_amd64.deb", "bind9-host_1%3a9.20.15-1~deb13u1_amd64.deb", "lock"}
    for name in (*kept, "less_667-1_amd64.deb", "bind9-host_1%3a9.20.11-4_amd64.deb"):
        (downloads / name).touch()
    snapshot.prune_downloads(tmp_path)
    assert {path.name for path in downloads.iterdir()} == kept
