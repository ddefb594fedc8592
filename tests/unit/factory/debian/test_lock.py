"""The format of lock files, holds in recipes, and the rule for keeping packages."""

from __future__ import annotations

import hashlib
import json
import os

import pytest

from proa.factory import locks, recipe
from proa.factory.debian import lock, resolve, store
from proa.factory.debian.lock import Lock, Locked
from proa.wire.errors import UserError
from support.unreadable import unreadable

DAY = 86400


def package(name: str, version: str = "1", source: str = "") -> Locked:
    sha256 = hashlib.sha256(f"{name} {version}".encode()).hexdigest()
    return Locked(name, version, "all", source or name, version, sha256, 1, "trixie", "pool/a.deb")


EXAMPLE = Lock(
    (package("jq"), package("libssl", "1:3~a+b", "openssl")),
    (package("lxc"),),
    (package("tar"),),
    date=5,
    holds={"openssl": "1:3~a+b"},
    requested=("jq",),
    requested_extensions={"lxc": ("lxc",)},
)


def test_a_lock_is_read_as_it_was_written_with_one_line_per_package() -> None:
    data = lock.dump(EXAMPLE)
    assert lock.load(data) == EXAMPLE
    assert sum(b"sha256" in line for line in data.splitlines()) == 4


@pytest.mark.parametrize(
    "value", [None, True, -1, "../../x", "-o", "a b", "\x1b[2J", [[]], {"": 1}]
)
def test_an_invalid_value_anywhere_in_a_lock_is_an_error(value: object) -> None:
    good = json.loads(lock.dump(EXAMPLE))
    entry = good["packages"][0]
    documents = [value, *({**good, key: value} for key in good)]
    documents += [{**good, "tools": [{**entry, key: value}]} for key in entry]
    for document in documents:
        with pytest.raises(UserError, match=r"^invalid lock file: [ -~]+$"):
            lock.load(json.dumps(document).encode())


@pytest.mark.parametrize("data", [b"", b"\xff\0", b"[" * 100_000, b"<<<<<<< HEAD\n{"], ids=range(4))
def test_other_files_are_no_locks(data: bytes) -> None:
    with pytest.raises(UserError, match="invalid lock file"):
        lock.load(data)


def test_the_holds_of_a_recipe_are_added_to_those_of_its_base(tmp_path) -> None:
    base, own = tmp_path / "base.toml", tmp_path / "own.toml"
    base.write_text('[os]\nextends = "proa"\n[packages]\nhold = { jq = "1", "docker.io" = "2" }')
    own.write_text('[os]\nextends = "base.toml"\n[packages.hold]\njq = "1:3-1"')
    assert recipe.load(own).hold == {"jq": "1:3-1", "docker.io": "2"}


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ('["jq"]', "must be a table"),
        ("{ jq = 1.7 }", "exact version in quotes"),
        ('{ jq = ">= 1" }', "exact version in quotes"),
        ('{ JQ = "1" }', "not the name of a Debian source package"),
        ('{ docker.io = "1" }', "quote names that have a dot"),
    ],
)
def test_a_mistake_in_a_hold_is_reported_with_its_line(tmp_path, value, message) -> None:
    (tmp_path / "r.toml").write_text(f'[os]\nextends = "proa"\n[packages]\nhold = {value}')
    with pytest.raises(UserError, match=f"line 4: packages.hold: .*{message}"):
        recipe.load(tmp_path / "r.toml")


def test_holds_are_shown_with_newer_versions_and_when_they_have_no_effect() -> None:
    newer = {"openssl": package("openssl", "2")}
    assert locks.describe_holds(EXAMPLE, {"openssl": "1", "tar": "1"}, newer) == [
        "warning: openssl is held at 1; Debian has 2",
        "warning: tar is held at 1, but the release has no package from this source",
    ]


def test_a_set_approaches_its_goal_as_far_as_it_works() -> None:
    def works(names: frozenset[str]) -> bool:
        return "c" not in names and ("a" not in names or "d" in names)

    assert resolve.approach(frozenset(), frozenset("abcde"), works) == set("abde")


def test_old_locks_stay_only_while_they_are_in_use_or_have_held_packages() -> None:
    def entry(name: str, age: int, *packages: Locked, **holds: str) -> store.KeptLock:
        return store.KeptLock(name, -age * DAY, Lock(packages, holds=holds))

    library, program = package("libssl", "1", "ssl"), package("ssl-cli", "1", "ssl")
    latest = [entry(f"latest {age}", age) for age in range(store.KEEP_LOCKS)]
    others = [
        entry("recent", store.KEEP_DAYS - 1),
        entry("expired", store.KEEP_DAYS + 1, library),
        entry("in use", 100, library, ssl="1"),
        entry("held", 200, library, program),
        entry("held twice", 300, library, program),
    ]
    staying = store.needed([*others, *latest], {"in use"}, 0)
    assert [one.sha256 for one in staying if one not in latest] == ["recent", "in use", "held"]
    assert store.needed(latest, (), 1000 * DAY) == latest


def test_the_packages_of_published_releases_are_kept(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(store, "KEEP_LOCKS", 0)
    directory, targets = tmp_path / "packages", tmp_path / "repository/targets"
    releases = {"published": EXAMPLE, "removed": Lock((package("jq"), package("old")))}
    with store.opened(directory):
        for name, content in releases.items():
            sha256 = hashlib.sha256(lock.dump(content)).hexdigest()
            (targets / name).mkdir(parents=True)
            (targets / name / f"{sha256}.{lock.FILE}").touch()
            store.keep(directory, content)
            for one in content.everything:
                store.path(directory, one).touch()
        for file in directory.glob("locks/*"):
            os.utime(file, (0, 0))
        (targets / f"published/{'0' * 64}.usr.erofs").touch()
        with unreadable(targets):
            store.prune(directory)
        store.prune(directory)
    assert {*directory.glob("*.deb")} == {store.path(directory, one) for one in EXAMPLE.everything}
