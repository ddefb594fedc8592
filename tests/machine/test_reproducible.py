"""Builds with the same packages and recipe are identical, whenever and wherever they run."""

from __future__ import annotations

import dataclasses
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion

from proa import paths
from proa.factory import build, cache, digest, locks, recipe
from proa.factory.debian import dpkg, lock, tree
from proa.factory.debian.locking import Locker
from proa.lab.services.mirror import Mirror
from proa.wire import manifest
from proa.wire.version import parse

pytestmark = pytest.mark.machine


@pytest.fixture
def work() -> Iterator[Path]:
    """Return a directory on the cache's file system, so that finished releases can be moved."""
    with cache.scratch(paths.cache_dir()) as directory:
        yield directory


def built(caches: Path, out: Path, root: Path) -> Path:
    """Build 7.0.0 with the package snapshot in ``caches``."""
    file = root.with_name("recipe.toml")
    file.write_text('[os]\nextends = "proa"\n[packages]\ninclude = ["strace", "python3-six"]\n')
    options = build.BuildOptions(
        version=parse("7.0.0"), root_json=root, out=out, cache=caches, recipe=file
    )
    return build.build(options, print)


def built_on_another_host(caches: Path, out: Path, root: Path) -> Path:
    """Like :func:`built`, on a host with another name and other settings for the network."""
    script = """
        set -e
        hostname another-host
        for name in hostname hosts resolv.conf; do
            [ -e /etc/$name ] || continue
            { cat /etc/$name; echo '# another-host'; } > "$0/$name"
            mount --bind "$0/$name" /etc/$name
        done
        no_proxy=another-host${no_proxy:+,$no_proxy} exec "$@"
    """
    options = ["--version", "7.0.0", "--root", root, "--recipe", root.with_name("recipe.toml")]
    command = [sys.executable, "-m", "proa.cli", "build", *options, "--out", out]
    subprocess.run(
        ["unshare", "--mount", "--uts", "sh", "-c", script, root.parent, *command],
        env={**os.environ, "PROA_CACHE": str(caches)},
        check=True,
    )
    return out


def another_cache(first: Path, second: Path) -> Path:
    """Create a second cache, in which the SDK and the packages must be installed again.

    Both builds use the same packages, because it contains the first cache's snapshot and downloads.
    """
    second.mkdir(parents=True)
    # The copy has a new time stamp, so that it does not expire during this test.
    for pointer in (first / "snapshot", *first.glob("snapshot-*")):
        shutil.copyfile(pointer, second / pointer.name)
    for name in ("snapshots", "downloads"):
        shutil.copytree(first / name, second / name)
    return second


@pytest.mark.usefixtures("release")
def test_a_build_from_the_cache_is_identical_to_one_from_nothing_on_another_host(
    work: Path,
) -> None:
    # The trusted root can be any file.
    root = work / "root.json"
    root.write_text("{}")
    first_release = built(paths.cache_dir(), work / "one", root)
    elsewhere = another_cache(paths.cache_dir(), work / "another" / "cache")
    second_release = built_on_another_host(elsewhere, work / "another" / "two", root)
    first, second = (
        manifest.load((out / manifest.MANIFEST).read_bytes())
        for out in (first_release, second_release)
    )
    assert {*first.files} == {
        *manifest.PAYLOAD_FILES,
        manifest.BOOT,
        "vmlinuz",
        "initrd",
        "disk.raw",
        "sbom.cdx.json",
        "sizes.txt",
        "sizes.json",
        "files.json",
        "packages.lock",
        manifest.CHANGELOGS,
    }
    different = [name for name in first.files if first.files[name] != second.files[name]]
    assert different == []
    assert first == second
    assert {"strace", "python3-six"} <= {package.name for package in first.packages}


@pytest.mark.slow
def test_a_release_is_rebuilt_from_its_lock_without_a_mirror_and_a_cache(work, monkeypatch):
    (work / "root.json").write_text("{}")
    (work / "recipe.toml").write_text('[os]\nextends = "proa"\n[packages]\ninclude = ["strace"]\n')
    options = build.BuildOptions(
        *(parse("7.0.0"), work / "root.json", work / "first", paths.cache_dir()),
        recipe=work / "recipe.toml",
        compression="lz4",
        extensions=("qemu-guest-agent",),
        store=work / "store",
    )
    with Mirror(work / "mirror", paths.cache_dir()) as mirror:
        for name, value in mirror.environment().items():
            monkeypatch.setenv(name, value)
        version = mirror.upload("strace")
        first = build.build(dataclasses.replace(options, refresh=True), print)
        mirror.upload("strace")
    # Nothing listens at this address any more.
    monkeypatch.setenv("PROA_MIRROR", os.environ["PROA_SECURITY_MIRROR"])
    again = dataclasses.replace(
        options, out=work / "second", cache=work / "empty", lock=first / lock.FILE
    )
    assert hashes(build.build(again, print)) == hashes(first)
    content = lock.read(first / lock.FILE)
    locked = {(package.name, package.version) for package in (*content.packages, *content.binaries)}
    installed = manifest.load((first / manifest.MANIFEST).read_bytes()).packages
    assert locked == {(one.name, one.version) for one in installed}
    assert ("strace", version) in locked


def hashes(release: Path) -> dict[Path, str]:
    files = (file for file in release.rglob("*") if file.is_file())
    return {file.relative_to(release): digest.of_file(file) for file in files}


def test_the_scripts_of_packages_see_neither_the_name_nor_the_resolver_of_the_host():
    own = recipe.load(recipe.DEFAULT).packages
    with tarfile.open(build.prepare(own, paths.cache_dir(), print)[2]) as tar:
        assert tar.extractfile("./etc/hostname").read() == b"localhost\n"
        assert tar.extractfile("./etc/ssh/ssh_host_rsa_key.pub").read().endswith(b"@localhost\n")
        assert "./etc/.resolv.conf.systemd-resolved.bak" not in tar.getnames()


def test_the_sbom_of_a_release_is_valid(release):
    from cyclonedx.validation.json import JsonStrictValidator

    text = (release / "sbom.cdx.json").read_text()
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None


def test_a_package_with_an_account_is_installed_together_with_all_others(work):
    own, stages = recipe.load(recipe.DEFAULT).packages, []
    _, tools, _ = build.prepare(own, paths.cache_dir(), print)
    caches = another_cache(paths.cache_dir(), work / "cache")
    shutil.copytree(paths.cache_dir() / "trees", caches / "trees", copy_function=os.link)
    plan = recipe.load(recipe.DEFAULT)
    request = locks.request(dataclasses.replace(plan, include=(*plan.include, "tcpdump")))
    locked, kept = Locker(caches, work / "store", print).make(request).lock, work / "store"
    assert "tcpdump" in locked.added
    tree.unpack(
        tree.ensure(locked.packages, locked.added, tools, caches, kept, stages.append), work
    )
    assert stages[-1] == "installing the packages"
    assert "tcpdump" in {details.package.name for details in dpkg.packages(work)}
