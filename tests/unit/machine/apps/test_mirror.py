"""A mirror equals its original after any changes, and can put the original back."""

import os
import random
import shutil
import stat
import threading
import time

import pytest

from proa.machine.apps.data.mirror import Mirror
from support import effort

NAMES = ("a", "b", "c", "ü \n", os.fsdecode(b"\xff"))


def describe(top):
    """Return all that a copy must keep."""
    entries = {}
    names_of = {}
    for path in sorted([top, *top.rglob("*")] if top.is_dir() else [top]):
        if any(parent.is_symlink() for parent in path.parents):
            continue
        status = path.lstat()
        content = path.read_bytes() if stat.S_ISREG(status.st_mode) else None
        link = path.readlink() if path.is_symlink() else None
        attributes = {} if link else {key: os.getxattr(path, key) for key in os.listxattr(path)}
        name = str(path.relative_to(top))
        first_name = names_of.setdefault(status.st_ino, name)
        entries[name] = (status.st_mode, status.st_mtime_ns, content, link, attributes, first_name)
    return entries


def remove(path):
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def change(top, chance):
    """Make one random change below a directory."""
    everything = [path for path in top.rglob("*") if not path.is_symlink()]
    files = sorted(path for path in everything if path.is_file())
    path = chance.choice([top, *sorted(filter(os.path.isdir, everything))]) / chance.choice(NAMES)
    kind = chance.choice(["file", "directory", "link", "pipe", "remove", "edit", "name", "mode"])
    file = chance.choice(files) if files else None
    if kind == "edit" and file:  # only its ctime shows that
        before = file.stat()
        file.write_bytes(chance.randbytes(before.st_size))
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    elif kind == "mode" and file:
        file.chmod(chance.choice([0o600, 0o4755]))
        os.setxattr(file, "user.note", chance.randbytes(3))
    elif kind == "name" and file and not os.path.lexists(path):
        chance.choice([os.link, os.rename])(file, path)
    else:
        remove(path)
        if kind == "file":
            path.write_bytes(chance.randbytes(chance.choice([0, 9, 5000])))
        elif kind == "directory":
            path.mkdir()
        elif kind == "link":
            path.symlink_to("/nowhere")
        elif kind == "pipe":
            os.mkfifo(path)


def update(mirror):
    time.sleep(0.011)  # a file system's clock has steps
    mirror.update(time.time_ns() - 10**7, lambda: None)


@pytest.fixture
def original(tmp_path):
    (tmp_path / "original").mkdir()
    return tmp_path / "original"


@pytest.mark.parametrize("seed", range(effort.cases(12)))
def test_it_follows_any_change_and_takes_it_back(original, tmp_path, seed):
    chance = random.Random(f"{random.random()} {seed}")
    mirror = Mirror(original, tmp_path / "copy")
    for _ in range(4):
        for _ in range(12):
            change(original, chance)
        update(mirror)
        assert describe(tmp_path / "copy") == describe(original)
    wanted = describe(original)
    for _ in range(2):  # as after an interruption
        for _ in range(10):
            change(original, chance)
        mirror.restore()
        assert describe(original) == wanted


def test_an_unchanged_file_is_touched_in_neither_direction(original, tmp_path):
    (original / "a").write_text("a")
    mirror = Mirror(original, tmp_path / "copy")
    update(mirror)
    before = [(top / "a").stat().st_ctime_ns for top in (original, tmp_path / "copy")]
    update(mirror)
    mirror.restore()
    assert [(top / "a").stat().st_ctime_ns for top in (original, tmp_path / "copy")] == before


def test_holes_stay_holes_and_a_single_file_can_be_mirrored(tmp_path):
    with (tmp_path / "sparse").open("wb") as file:
        file.seek(20 << 20)
        file.write(b"middle")
        file.truncate(40 << 20)
    update(Mirror(tmp_path / "sparse", tmp_path / "copy"))
    assert describe(tmp_path / "copy") == describe(tmp_path / "sparse")
    assert (tmp_path / "copy").stat().st_blocks < 1000


def test_excluded_paths_are_neither_copied_nor_replaced(original, tmp_path):
    (original / "cache").write_text("old")
    mirror = Mirror(original, tmp_path / "copy", ["cache", "new/media"])
    update(mirror)
    assert list((tmp_path / "copy").iterdir()) == []
    (original / "new").mkdir()
    for name in ("cache", "new/media", "new/other"):
        (original / name).write_text("new")
    mirror.restore()
    assert sorted(describe(original)) == [".", "cache", "new", "new/media"]
    assert (original / "cache").read_text() == "new"


def test_a_directory_that_becomes_a_link_leads_nowhere(original, tmp_path):
    (tmp_path / "secret").mkdir()
    (tmp_path / "secret/key").touch()
    stop = threading.Event()

    def swap():
        while not stop.is_set():
            (original / "a").mkdir()
            (original / "a").rmdir()
            (original / "a").symlink_to(tmp_path / "secret")
            (original / "a").unlink()

    mirror = Mirror(original, tmp_path / "copy")
    thread = threading.Thread(target=swap)
    thread.start()
    try:
        for _ in range(300):
            mirror.update(time.time_ns() - 10**9, lambda: None)
            assert "a/key" not in mirror.index
    finally:
        stop.set()
        thread.join()
