"""Builds from the same snapshot install the same packages, even after the mirror has changed.

This runs the real apt and mmdebstrap with a small package archive.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa.factory.debian import archive, snapshot
from proa.factory.debian.snapshot import Snapshot
from proa.wire.errors import UserError
from support import mirror
from support.mirror import Mirror

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("apt-get", "dpkg-deb", "mmdebstrap"))),
    reason="needs root, apt, dpkg and mmdebstrap",
)

MONDAY = "Mon, 23 Nov 2026 08:00:00 UTC"
TUESDAY = "Tue, 24 Nov 2026 08:00:00 UTC"


@pytest.fixture
def debian(tmp_path: Path) -> Iterator[Mirror]:
    with mirror.create(tmp_path / "mirror") as new_mirror:
        new_mirror.publish("1.0", MONDAY)
        yield new_mirror


def current(debian: Mirror, cache: Path, *, refresh: bool = False) -> Snapshot:
    return snapshot.current(debian.mirrors, cache, refresh=refresh, keyring=debian.keyring)


def install(state: Snapshot, work: Path, *, pinned: bool = True) -> str:
    """Install ``tiny`` like builds install packages; return its version."""
    tree = work / "tree"
    shutil.rmtree(tree, ignore_errors=True)
    (work / "packages").mkdir(exist_ok=True)
    sources = (state.directory / "sources.list").read_text()
    (work / "trusted.list").write_text(sources.replace("deb ", "deb [trusted=yes] "))
    source = state.directory / "sources.list" if pinned else work / "trusted.list"
    command = ["unshare", "--mount", "--propagation=private", "mmdebstrap", "--mode=root"]
    command += ["--variant=extract", "--format=directory", "--include=tiny"]
    command += [*(snapshot.pinned(state.directory) if pinned else ())]
    command += [o for o in snapshot.kept_downloads(work / "packages") if "customize" not in o]
    command += ['--extract-hook=umount "$1"/var/cache/apt/archives']
    result = subprocess.run(
        [*command, "", str(tree), str(source)], capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        raise snapshot.failure("tiny could not be installed", result.stderr)
    return (tree / "usr/share/tiny/version").read_text()


def test_a_snapshot_installs_the_same_version_after_the_mirror_has_changed(
    debian: Mirror, tmp_path: Path
) -> None:
    cache = tmp_path / "cache"
    before = current(debian, cache)
    debian.publish("2.0", TUESDAY)
    assert current(debian, cache) == before
    assert install(before, tmp_path) == "1.0"
    assert install(before, tmp_path, pinned=False) == "2.0", "apt alone installs the new version"


def test_a_refreshed_snapshot_has_new_packages(debian: Mirror, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    before = current(debian, cache)
    debian.publish("2.0", TUESDAY)
    after = current(debian, cache, refresh=True)
    assert after.key != before.key
    assert after.date == before.date + 24 * 3600
    assert install(after, tmp_path) == "2.0"
    # Another build may still use the old snapshot.
    assert install(before, tmp_path) == "1.0"


def test_an_error_explains_that_the_mirror_has_deleted_a_package(
    debian: Mirror, tmp_path: Path
) -> None:
    before = current(debian, tmp_path / "cache")
    debian.publish("2.0", TUESDAY)
    debian.drop("1.0")
    with pytest.raises(snapshot.OutdatedSnapshot, match="does not have packages"):
        install(before, tmp_path)


def test_downloads_report_their_progress_and_leave_the_snapshot_unchanged(
    debian: Mirror, tmp_path: Path
) -> None:
    state = current(debian, tmp_path / "cache")
    before = sorted(state.directory.rglob("*"))
    shown: list[str] = []
    snapshot.download(state, ["tiny"], tmp_path / "packages", shown.append, "downloading", ())
    assert (shown[0], shown[-1]) == ("downloading", "downloading: 1 of 1")
    assert [path.name for path in (tmp_path / "packages").glob("*.deb")] == ["tiny_1.0_all.deb"]
    assert sorted(state.directory.rglob("*")) == before


@pytest.mark.parametrize("fault", ["other key", "changed text", "no signature", "changed index"])
def test_lists_that_cannot_be_verified_stop_the_build(debian, tmp_path, fault):
    cache, suite = tmp_path / "cache", debian.root / "dists/trixie"
    current(debian, cache)
    os.utime(cache / "snapshot", (0, 0))
    if fault == "other key":
        with mirror.create(tmp_path / "stranger") as stranger:
            dataclasses.replace(debian, home=stranger.home).publish("2.0", TUESDAY)
    elif fault == "no signature":
        (suite / "InRelease").unlink()
    else:
        file = suite / ("InRelease" if fault == "changed text" else "main/binary-amd64/Packages")
        file.write_text(file.read_text().replace("Debian", "Evil").replace("1.0", "6.6"))
    with pytest.raises(UserError, match="cannot verify the package lists"):
        current(debian, cache)
    assert len(list(cache.glob("snapshots/*"))) == 1


def test_old_lists_are_used_with_a_warning_while_the_mirror_is_unreachable(debian, tmp_path):
    cache = tmp_path / "cache"
    with mirror.served(debian.root) as url:
        debian = dataclasses.replace(debian, url=url)
        before = current(debian, cache)
    os.utime(cache / "snapshot", (0, 0))
    after = current(debian, cache)
    assert (after, before.warning) == (before, "")
    assert after.warning.endswith("unreachable; using the package lists of 2026-11-23")
    with pytest.raises(UserError, match="cannot read the Debian mirror"):
        current(debian, cache, refresh=True)


def test_expired_lists_get_a_warning_even_if_apt_accepts_them(debian, tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "apt_options", lambda: ['Acquire::Check-Valid-Until "false";'])
    debian.publish("1.0", f"{MONDAY}\nValid-Until: {TUESDAY}")
    for _ in ("fetched", "cached"):
        assert "expired on 2026-11-24" in current(debian, tmp_path / "cache").warning


def test_a_misspelt_package_is_named_before_anything_is_installed(debian, tmp_path):
    with pytest.raises(UserError, match="has no package tinny"):
        snapshot.download(current(debian, tmp_path), ["tinny"], tmp_path / "p", print, "", ())


def test_a_modified_snapshot_is_downloaded_again(debian: Mirror, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    before = current(debian, cache)
    (index,) = (before.directory / "lists").glob("*_trixie_main_binary-amd64_Packages")
    index.write_text(index.read_text().replace("1.0", "6.6"))
    assert current(debian, cache) == before
    assert install(before, tmp_path) == "1.0"


def test_each_mirror_has_its_own_snapshot(debian: Mirror, tmp_path: Path) -> None:
    cache = tmp_path / "cache"
    before = current(debian, cache)
    with mirror.served(debian.root) as url:
        after = current(dataclasses.replace(debian, url=url), cache)
        assert after.directory != before.directory
        # With the same content, the same SDK and package tree can be used.
        assert after.key == before.key
        assert install(after, tmp_path) == "1.0"
