"""A file that cannot be examined is not missing, with any version of Python."""

import errno
import os
import re
from pathlib import Path

import pytest

from proa import paths
from proa.factory.signing import repository
from proa.wire.errors import UserError
from support import fleet
from support.releases import make_release

# The code that manages the owner's data: keys, repositories, backups, fleets and applications.
DATA_MODULES = (
    "cli/backup.py",
    "cli/lock.py",
    "cli/options.py",
    "factory/publish.py",
    "factory/remote/*.py",
    "factory/signing/*.py",
    "fleet/**/*.py",
    "release/**/*.py",
    "remote/**/*.py",
    "server/**/*.py",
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
