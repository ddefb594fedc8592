"""The real apt and dpkg accept the lab's mirror and its uploads."""

from __future__ import annotations

import gzip
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from proa.factory.debian import archive, download, snapshot, store
from proa.factory.debian.index import Index
from proa.lab.services.mirror import Mirror
from proa.server.vulnerabilities import tracker
from proa.wire.errors import UserError
from support import mirror

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")

DATE = "Mon, 23 Nov 2020 08:00:00 UTC"


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mirror]:
    """A lab mirror in front of an archive with the package ``tiny``."""
    with mirror.create(tmp_path / "debian") as debian:
        debian.publish("1.0", DATE)
        monkeypatch.setenv("PROA_MIRROR", debian.url)
        monkeypatch.setenv("PROA_SECURITY_MIRROR", debian.url)
        monkeypatch.setenv("PROA_MIRROR_KEYRING", debian.keyring)
        with Mirror(tmp_path / "lab", tmp_path / "cache") as running:
            keys = (debian.keyring, running.environment()["PROA_MIRROR_KEYRING"])
            (tmp_path / "both.gpg").write_bytes(b"".join(Path(key).read_bytes() for key in keys))
            for name, value in running.environment().items():
                monkeypatch.setenv(name, value)
            monkeypatch.setenv("PROA_MIRROR_KEYRING", str(tmp_path / "both.gpg"))
            yield running


def current(work: Path) -> snapshot.Snapshot:
    return snapshot.current(archive.find_mirrors(), work / "cache", refresh=True)


def unpack(state: snapshot.Snapshot, work: Path) -> Path:
    """Download ``tiny`` with apt, and return a directory with its files."""
    shutil.rmtree(work / "got", ignore_errors=True)
    index = Index(state)
    newest = index.named("tiny")[0]
    download.fill([newest], work / "got", work / "got/cache", lambda: index, lambda _: None)
    package = store.path(work / "got", newest)
    subprocess.run(["dpkg-deb", "--raw-extract", package, work / "got/tree"], check=True)
    return work / "got/tree"


def test_an_upload_has_its_files_and_the_next_one_repairs_it(lab: Mirror, tmp_path: Path) -> None:
    files = {"usr/share/tiny/version": b"broken", "/usr/bin/tiny": b"#!/bin/sh\necho hello\n"}
    first = lab.upload("tiny", fixes=["CVE-2027-0001"], files={"tiny": files})
    before = current(tmp_path)
    tree = unpack(before, tmp_path)
    assert f"Version: {first}\n" in (tree / "DEBIAN/control").read_text()
    assert (tree / "usr/share/tiny/version").read_text() == "broken"
    assert subprocess.check_output([tree / "usr/bin/tiny"]) == b"hello\n"

    second = lab.upload("tiny", fixes=["CVE-2027-0002"])
    after = current(tmp_path)
    tree = unpack(after, tmp_path)
    assert after.date > before.date
    assert (tree / "usr/share/tiny/version").read_text() == "1.0"
    changelog = gzip.decompress((tree / "usr/share/doc/tiny/changelog.Debian.gz").read_bytes())
    assert changelog.startswith(f"tiny ({second}) trixie-security;".encode())
    assert changelog.index(b"CVE-2027-0002") < changelog.index(b"CVE-2027-0001")
    tracked = json.loads(lab.tracker.read_text())["tiny"]
    fixed = {name: issue["releases"]["trixie"]["fixed_version"] for name, issue in tracked.items()}
    assert fixed == {"CVE-2027-0001": first, "CVE-2027-0002": second}
    with pytest.raises(snapshot.OutdatedSnapshot):
        unpack(before, tmp_path)


def test_the_mirror_is_inconsistent_only_for_a_while(lab: Mirror, tmp_path: Path) -> None:
    lab.upload("tiny")
    with lab.inconsistent(), pytest.raises(UserError, match="differ from the signed"):
        current(tmp_path)
    with lab.inconsistent("files"), pytest.raises(snapshot.OutdatedSnapshot):
        unpack(state := current(tmp_path), tmp_path)
    assert unpack(state, tmp_path).is_dir()


def test_an_upload_names_a_package_that_does_not_exist(lab: Mirror, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no source package huge"):
        lab.upload("huge")
    with pytest.raises(UserError, match="tiny has no package libtiny"):
        lab.upload("tiny", files={"libtiny": {}})
    assert not tracker.load(str(lab.tracker), tmp_path).record("tiny").entries


def test_packages_are_passed_on_from_a_list_of_mirrors(tmp_path, monkeypatch) -> None:
    """Debian's cloud images have such a list, and apt follows no redirect to it."""
    with mirror.create(tmp_path / "debian") as debian:
        debian.offer([mirror.Package("tiny", "1.0", suite="trixie-security")], DATE)
        (tmp_path / "mirrors").write_text(debian.url)
        urls = dict.fromkeys(
            ("PROA_MIRROR", "PROA_SECURITY_MIRROR"), f"mirror+file:{tmp_path}/mirrors"
        )
        for name, value in (debian.environment() | urls).items():
            monkeypatch.setenv(name, value)
        with Mirror(tmp_path / "lab", tmp_path / "cache") as running:
            content = running.answer("/pool/tiny_1.0_all.deb")
        assert content == (debian.root / "pool/tiny_1.0_all.deb").read_bytes()
