"""What cannot be read is neither missing nor empty, with any version of Python."""

import errno
import os
import random
import re
from pathlib import Path

import pytest

from proa import paths
from proa.factory import digest, publish
from proa.factory.signing import repository, sweep
from proa.ssh import transfer
from proa.wire.errors import ErrorKind, UserError
from support import fleet
from support.releases import make_release
from support.unreadable import unreadable

# The code that manages the owner's data: keys, repositories, backups, fleets and applications.
DATA_MODULES = (
    "cli/building/lock.py",
    "cli/common/workstation.py",
    "cli/serving/backup.py",
    "deploy/*.py",
    "factory/publish.py",
    "factory/signing/*.py",
    "fleet/**/*.py",
    "install/installation.py",
    "release/**/*.py",
    "server/**/*.py",
    "ssh/transfer.py",
)


def fail_to_examine(patch, path):
    """Let stat(2) fail for a path, and let pathlib hide that, as in Python 3.14."""
    stat = os.stat

    def failing(name, **options):
        if str(name) == str(path):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(name, **options)

    patch.setattr(os, "stat", failing)
    patch.setattr(Path, "exists", os.path.exists)
    patch.setattr(Path, "is_file", os.path.isfile)
    patch.setattr(Path, "is_dir", os.path.isdir)


@pytest.mark.parametrize("question", ["exists", "is_file", "is_dir"])
def test_the_answers_are_those_of_pathlib_unless_the_disk_fails(question, tmp_path, monkeypatch):
    ask = getattr(paths, question)
    (tmp_path / "file").touch()
    for name, target in {"link": "file", "loop": "loop", "dangling": "missing"}.items():
        (tmp_path / name).symlink_to(target)
    for name in (".", "file", "file/below", "link", "loop", "dangling", "missing", "a\0b"):
        assert ask(tmp_path / name) is getattr(tmp_path / name, question)(), name
    fail_to_examine(monkeypatch, tmp_path / "file")
    with pytest.raises(OSError, match="Input/output error"):
        ask(tmp_path / "file")


def test_a_read_error_does_not_let_a_release_replace_all_others(tmp_path, monkeypatch):
    published = fleet.make_repository(tmp_path)
    before = repository.list_versions(published)
    release = make_release(tmp_path / "new", "2.0.0")
    with monkeypatch.context() as patch:
        fail_to_examine(patch, published / "metadata/timestamp.json")
        with pytest.raises(UserError, match="Input/output error"):
            repository.publish(release, published, tmp_path / "keys", fleet.START)
    assert repository.list_versions(published) == before


@pytest.mark.parametrize("pattern", DATA_MODULES)
def test_code_that_manages_data_does_not_ask_pathlib(pattern):
    allowed = ("paths", "sa", "reader", "self")  # also SQL queries and the catalogue
    files = list(paths.PACKAGE.glob(pattern))
    assert files
    for file in files:
        code = file.read_text().replace(".where(own.exists())", "")  # a subquery
        for call in re.finditer(r"(\w*)\.(exists|is_file|is_dir)\b", code):
            assert call[1] in allowed, f"{file}: use paths.{call[2]} instead of {call[0]}"


@pytest.mark.parametrize("seed", range(10))
def test_listings_are_those_of_pathlib(tmp_path, seed):
    chance = random.Random(seed)
    directories = [tmp_path]
    for _ in range(60):
        path = chance.choice(directories) / chance.choice(["a", "a-b", "a.json", ".a", "B", "[a]"])
        if path.exists():
            continue
        if chance.random() < 0.6:
            path.mkdir()
            directories.append(path)
        else:
            path.touch()
    (tmp_path / "link").symlink_to(".")
    (tmp_path / "dangling").symlink_to("missing")
    for pattern in ("*", "a", "a/*", "*/a", "*/*/*.json", "[!.]*/a.json", "?/?", "missing/*"):
        assert paths.glob(tmp_path, pattern) == sorted(tmp_path.glob(pattern)), pattern
    assert paths.below(tmp_path) == sorted(tmp_path.rglob("*"))
    assert paths.below(tmp_path / "missing") == []


@pytest.mark.parametrize(
    ("read", "directory", "error"),
    [
        (transfer.files_in, "files/etc", PermissionError),
        (digest.of_tree, "files/etc", PermissionError),
        (publish.extensions, "extensions", PermissionError),
        (sweep.revisions, "extensions", UserError),
        (sweep.revisions, "metadata", UserError),
    ],
)
def test_an_unreadable_directory_is_not_left_out(tmp_path, read, directory, error):
    for name in ("files/etc", "extensions", "metadata"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "metadata/timestamp.json").touch()
    with unreadable(tmp_path / directory), pytest.raises(error, match=directory):
        read(tmp_path)


def test_a_renewal_that_cannot_reach_the_extensions_fails(tmp_path):
    published = fleet.make_repository(tmp_path)
    (published / "extensions").mkdir(exist_ok=True)
    timestamp = published / "metadata/timestamp.json"
    before = timestamp.read_bytes()
    with unreadable(published / "extensions"), pytest.raises(UserError) as raised:
        repository.refresh(published, tmp_path / "keys", fleet.START, force=True)
    assert raised.value.kind == ErrorKind.REPOSITORY
    assert timestamp.read_bytes() != before  # machines still get updates of the system
