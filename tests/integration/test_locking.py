"""`proa lock` chooses, downloads and keeps packages. This runs apt with a small archive."""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
from collections.abc import Iterator
from email.utils import formatdate
from pathlib import Path

import pytest

from proa.cli import main
from proa.factory import recipe
from proa.factory.debian import archive, download, lock, sdk, snapshot, store
from proa.factory.debian.locking import Locker
from support import mirror
from support.mirror import Package

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")

SECURITY = "trixie-security"
START, DAY = 1_700_000_000, 86400
OWN = {*recipe.load(recipe.DEFAULT).packages} - {"linux-image-cloud-amd64"}
# These stand in for Proa's own packages and for the build tools.
STANDARD = [
    Package("system", "1", f"Provides: {', '.join(sorted(OWN))}"),
    Package("tool", "1", "Depends: libssl"),
    Package("caddy", "1", suite=archive.BACKPORTS),
]


def ssl(version: str, suite: str = archive.SUITE, rebuild: str = "") -> list[Package]:
    source = f"Source: ssl ({version})"
    return [
        Package("libssl", version + rebuild, source, suite),
        Package(
            "ssl-cli", version + rebuild, f"{source}\nDepends: libssl (= {version}{rebuild})", suite
        ),
    ]


def kernel(version: str) -> list[Package]:
    image = f"linux-image-{version}"
    return [
        Package("linux-image-cloud-amd64", version, f"Source: linux-signed\nDepends: {image}"),
        Package(image, version, "Source: linux-signed"),
    ]


def web(version: str, needs: str = "1") -> Package:
    return Package("web", version, f"Depends: libssl (>= {needs})")


@dataclasses.dataclass
class Owner:
    """Somebody whose recipe includes ``web``, and has an extension with ``ssl-cli``."""

    work: Path
    debian: mirror.Mirror
    capture: pytest.CaptureFixture[str]
    date: int = START
    out: str = ""
    err: str = ""

    @property
    def store(self) -> Path:
        return self.work / "home/packages"

    def offer(self, *packages: Package, days: int = 1, more: str = "") -> None:
        """Replace all packages on the mirror."""
        self.date += days * DAY
        listed = [*STANDARD, *packages]
        self.debian.offer(listed, formatdate(self.date, usegmt=True) + more)
        for file in (self.debian.root / "pool").iterdir():
            name, version, _ = file.name.split("_")
            if not any(one.name == name and one.version.endswith(version) for one in listed):
                file.unlink()

    def write_recipe(self, packages: str = 'include = ["web"]') -> None:
        extension = '[extensions.cli]\npackages = ["ssl-cli"]'
        text = f'[os]\nextends = "proa"\n{extension}\n[packages]\n{packages}\n'
        (self.work / "recipe.toml").write_text(text)

    def run(self, words: str) -> int:
        status = main.main(words.split())
        self.out, self.err = self.capture.readouterr()
        return status

    def try_lock(self, words: str = "", out: str = "new.lock") -> int:
        return self.run(f"lock --recipe recipe.toml --refresh --out {out} {words}")

    def lock(self, words: str = "", out: str = "new.lock") -> dict[str, str]:
        """Return the version of each package in the new lock."""
        assert self.try_lock(words, out) == 0, self.err
        packages = lock.read(self.work / out).everything
        assert all(store.path(self.store, one).stat().st_size == one.size for one in packages)
        versions = {one.name: one.version for one in packages}
        assert len(versions) == len(packages)
        standard = {package.name for package in STANDARD}
        return {name: versions[name] for name in versions if name not in standard}


@pytest.fixture
def owner(tmp_path, monkeypatch, capsys) -> Iterator[Owner]:
    """An owner whose ``old.lock`` has version 1 of everything."""
    with mirror.create(tmp_path / "mirror") as debian:
        own = {"PROA_HOME": str(tmp_path / "home"), "PROA_CACHE": str(tmp_path / "cache")}
        for name, value in {**debian.environment(), **own}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.delenv("PROA_ACCEPT_EXPIRED", raising=False)
        monkeypatch.setattr(sdk, "PACKAGES", ("tool",))
        options = [*archive.apt_options(), 'Acquire::Retries "0";']
        monkeypatch.setattr(archive, "apt_options", lambda: options)
        monkeypatch.chdir(tmp_path)
        one = Owner(tmp_path, debian, capsys)
        one.write_recipe()
        one.offer(web("1"), *ssl("1"), *kernel("1"))
        one.lock("--extensions cli", "old.lock")
        yield one


def system(web: str, ssl: str, kernel: str) -> dict[str, str]:
    images = dict.fromkeys(("linux-image-cloud-amd64", f"linux-image-{kernel}"), kernel)
    return {"web": web, "libssl": ssl, **images}


@pytest.mark.slow
def test_a_lock_separates_its_parts_and_changes_only_with_its_packages(owner: Owner) -> None:
    old = lock.read(Path("old.lock"))
    assert [one.name for one in old.extensions] == ["ssl-cli"]
    assert [one.name for one in old.tools] == ["libssl", "tool"]
    assert (old.added, old.date) == (("libssl", "web"), owner.date)
    owner.offer(web("1"), *ssl("1", SECURITY), *kernel("1"), Package("other", "1"))
    owner.lock("--extensions cli --from old.lock")
    assert Path("new.lock").read_bytes() == Path("old.lock").read_bytes()


@pytest.mark.slow
def test_only_updates_the_named_sources_and_what_they_force(owner: Owner) -> None:
    owner.offer(web("2", needs="1:2"), *ssl("1:2", SECURITY), *kernel("2"))
    assert owner.lock("--from old.lock --only") == system("1", "1", "1")
    assert owner.lock("--from old.lock --only linux-signed") == system("1", "1", "2")
    assert owner.lock("--from old.lock --only web --json") == system("2", "1:2", "1")
    assert {"source": "ssl", "old": "1", "new": "1:2"} in json.loads(owner.out)["changes"]
    assert lock.read(Path("new.lock")).tools[0].suite == SECURITY
    assert owner.try_lock("--from old.lock --only libssl") == 2
    assert "its source package is ssl" in owner.err


@pytest.mark.slow
def test_only_without_names_follows_the_recipe(owner: Owner) -> None:
    owner.offer(web("2"), *ssl("2"), *kernel("2"), Package("new", "1", "Depends: libssl (>= 2)"))
    owner.write_recipe('include = ["web", "new"]')
    assert owner.lock("--from old.lock --only") == {**system("1", "2", "1"), "new": "1"}


@pytest.mark.slow
def test_an_update_never_goes_to_a_lower_version(owner: Owner) -> None:
    owner.offer(web("1"), *ssl("1"), *ssl("2", SECURITY), *kernel("2"))
    owner.lock("--from old.lock", "old.lock")
    owner.offer(web("2"), *ssl("1"), *kernel("1"))
    assert owner.lock("--from old.lock") == system("2", "2", "2")
    assert owner.lock("--from old.lock --hold ssl=1") == system("2", "1", "2")
    shutil.rmtree(owner.store)
    shutil.rmtree("cache")
    assert owner.try_lock("--from old.lock") == 4
    assert "neither the Debian mirror nor" in owner.err


def test_a_hold_covers_all_packages_of_a_source_after_debian_has_dropped_them(owner) -> None:
    owner.offer(web("2"), *ssl("2"), *kernel("2"))
    shutil.rmtree("cache")
    owner.write_recipe('include = ["web"]\nhold = { ssl = "1" }')
    versions = owner.lock("--extensions cli --hold linux-signed=1")
    assert versions == {**system("2", "1", "1"), "ssl-cli": "1"}
    assert "ssl is held at 1; Debian has 2" in owner.err
    owner.offer(web("2"), *ssl("1", rebuild="+b1"), *kernel("2"))
    assert owner.lock("--from old.lock --only")["libssl"] == "1"
    assert owner.lock("--from old.lock")["libssl"] == "1+b1"


def test_a_hold_of_microcode_does_not_stop_a_lock_without_firmware(owner: Owner) -> None:
    assert owner.lock("--hold intel-microcode=3") == system("1", "1", "1")
    assert "intel-microcode is held at 3, but the release has no package" in owner.err


@pytest.mark.slow
def test_a_hold_that_cannot_be_satisfied_is_an_error(owner: Owner) -> None:
    owner.offer(web("2", needs="2"), *ssl("2"), *kernel("2"))
    for holds, message in (
        ("--hold ssl=3", "source versions, or remove the hold: 1, 2"),
        ("--hold libssl=1", "its source package is ssl"),
        ("--hold ssl=1 --hold ssl=2", "at both 1 and 2"),
        ("--hold linux-signed=1 --hold ssl=1", "cannot hold ssl at 1: the other packages"),
    ):
        assert owner.try_lock(holds) == 4
        assert message in owner.err
    owner.offer(web("2", needs="2"), *ssl("2"), *kernel("2"), kernel("1.5")[1])
    assert owner.try_lock("--hold linux-signed=1.5") == 4
    assert "have linux-image-cloud-amd64 in this version" in owner.err
    assert not Path("new.lock").exists()
    # With an old lock, everything else is updated.
    assert owner.lock("--from old.lock --hold ssl=1 --json") == system("1", "1", "2")
    assert json.loads(owner.out)["kept_back"] == ["web"]


@pytest.mark.parametrize("fault", ["down", "index", "files", "content", "key", "expired", "back"])
@pytest.mark.slow
def test_a_faulty_mirror_has_its_own_exit_status_and_changes_no_cache(owner, monkeypatch, fault):
    mirrors = dataclasses.replace(owner.debian.mirrors, backports=True)
    before = snapshot.cached(mirrors, Path("cache").absolute())
    assert before is not None
    until = f"\nValid-Until: {formatdate(START + 9 * DAY, usegmt=True)}" * (fault == "expired")
    owner.offer(web("2"), *ssl("1"), *kernel("1"), days=-1 if fault == "back" else 1, more=until)
    root = owner.debian.root
    package = root / "pool/web_2_all.deb"
    with monkeypatch.context() as patch:
        if fault == "down":
            with mirror.served(root) as url:
                patch.setenv("PROA_MIRROR", url)
        elif fault == "key":
            patch.delenv("PROA_MIRROR_KEYRING")
        elif fault in ("index", "content"):
            file = package if fault == "content" else root / "dists/trixie" / mirror.INDEX
            file.write_bytes(file.read_bytes().swapcase())
        elif fault == "files":
            package.unlink()
        assert owner.try_lock() == 16, owner.err
    assert not Path("new.lock").exists()
    assert snapshot.cached(mirrors, Path("cache").absolute()) == before
    package.unlink(missing_ok=True)
    owner.offer(web("2"), *ssl("1"), *kernel("1"), days=2)
    assert owner.lock() == system("2", "1", "1")


@pytest.mark.slow
def test_a_lock_needs_the_mirror_only_for_packages_that_the_store_lacks(owner, monkeypatch):
    old = lock.read(Path("old.lock"))
    locker = Locker(Path("cache").absolute(), owner.store, print)
    shutil.rmtree("cache")
    with monkeypatch.context() as patch:
        patch.setattr(archive, "find_mirrors", None)
        locker.provide(old)
    [file] = (store.path(owner.store, one) for one in old.packages if one.name == "web")
    content = file.read_bytes()
    file.write_bytes(content.swapcase())
    locker.provide(old)
    assert file.read_bytes() == content
    owner.offer(web("2"), *ssl("1"), *kernel("1"))
    file.unlink()
    shutil.rmtree("cache")
    with pytest.raises(download.Gone, match="has web 1"):
        locker.provide(old)


@pytest.mark.slow
def test_packages_stay_while_their_lock_file_exists(owner: Owner, monkeypatch) -> None:
    monkeypatch.setattr(store, "KEEP_LOCKS", 1)
    old = lock.read(Path("old.lock")).everything
    owner.offer(web("2"), *ssl("2"), *kernel("1"))
    for file in (owner.store / "locks").iterdir():
        os.utime(file, (0, 0))
    owner.lock()
    assert all(store.path(owner.store, one).exists() for one in old)
    Path("old.lock").unlink()
    owner.lock()
    gone = {one.name for one in old if not store.path(owner.store, one).exists()}
    assert gone == {"web", "libssl", "ssl-cli"}


def test_a_build_rejects_a_lock_that_does_not_fit_the_recipe(owner: Owner) -> None:
    build = "build --version 1.0.0 --recipe recipe.toml --lock old.lock --out release"
    for packages, more, status, message in (
        ('include = ["web", "new"]', "", 1, "it was made without new"),
        ("", "", 1, "the recipe does not include web"),
        ('include = ["web"]', "--extensions lxc", 1, "made without the extension lxc"),
        ('include = ["web"]\nhold = { ssl = "2" }', "", 4, "held at 2, but the lock has 1"),
    ):
        owner.write_recipe(packages)
        assert owner.run(f"{build} {more}") == status
        assert message in owner.err


@pytest.mark.slow
def test_a_lock_replaces_no_other_file(owner: Owner) -> None:
    assert owner.try_lock(out="recipe.toml") == 1
    assert "is not a lock file" in owner.err


def backport(name: str, version: str, fields: str = "") -> Package:
    return Package(name, version, fields, archive.BACKPORTS)


def versions_of(packages: tuple[lock.Locked, ...]) -> dict[str, str]:
    return {package.name: package.version for package in packages}


@pytest.mark.slow
def test_only_named_packages_and_what_they_need_come_from_the_backports(owner: Owner) -> None:
    stable = (web("1"), *ssl("1"), *kernel("1"))
    newer = (*ssl("2", archive.BACKPORTS), backport("rare", "1"))
    owner.write_recipe('include = ["web"]\nbackports = ["web"]')
    owner.offer(*stable, *newer, backport("web", "2", "Depends: libssl (>= 1)"))
    assert owner.lock("--from old.lock --only") == system("2", "1", "1")

    owner.offer(*stable, *newer, backport("web", "3", "Depends: libssl (>= 2)"))
    assert owner.try_lock("--from new.lock") == 0, owner.err
    locked = lock.read(Path("new.lock"))
    assert versions_of(locked.packages).items() >= {("web", "3"), ("libssl", "2")}
    assert versions_of(locked.tools)["libssl"] == "1"

    owner.write_recipe()
    assert owner.lock("--from new.lock") == system("1", "1", "1")
    owner.write_recipe('include = ["rare"]')
    assert owner.try_lock() == 1
    assert "has no package rare" in owner.err
    owner.write_recipe('include = ["libssl", "system"]\nbackports = ["system"]')
    assert owner.try_lock() == 1
    assert "trixie-backports has no package system" in owner.err


@pytest.mark.slow
def test_a_backport_is_kept_updated_and_overtaken_by_the_security_archive(owner: Owner) -> None:
    def caddy(words: str) -> list[tuple[str, str]]:
        assert owner.try_lock(f"--from old.lock {words}") == 0, owner.err
        locked = lock.read(Path("new.lock"))
        assert "nss" not in versions_of(locked.everything)
        return [(package.version, package.suite) for package in locked.binaries]

    others = (web("1"), *ssl("1"), *kernel("1"), Package("nss", "1"))
    owner.offer(*others, backport("caddy", "2", "Depends: nss"))
    assert caddy("--only") == [("1", archive.BACKPORTS)]
    assert caddy("") == [("2", archive.BACKPORTS)]
    owner.offer(
        *others, backport("caddy", "2", "Depends: nss"), Package("caddy", "3", "", SECURITY)
    )
    assert caddy("") == [("3", SECURITY)]


@pytest.mark.slow
def test_only_a_recipe_with_backports_needs_them_on_the_mirror(owner: Owner) -> None:
    shutil.rmtree(owner.debian.root / "dists" / archive.BACKPORTS)
    assert owner.try_lock() == 16
    assert "lacks the suite trixie-backports" in owner.err
    assert 'exclude = ["caddy"]' in owner.err
    assert not snapshot.usual_mirrors(owner.work / "empty-cache").backports
    owner.write_recipe('include = ["web"]\nexclude = ["caddy"]')
    assert owner.lock("--from old.lock") == system("1", "1", "1")
    assert lock.read(Path("new.lock")).binaries == ()
