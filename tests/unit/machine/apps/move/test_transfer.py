"""After a pass during which nothing changes, the destination's copy equals the original."""

from __future__ import annotations

import contextlib
import mmap
import os
import random
import shutil
import socket
import stat
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from proa.machine.apps.errors import AppError
from proa.machine.apps.move import blocks, channel, extents, sender
from proa.machine.apps.move.channel import Channel
from proa.machine.apps.move.extents import Extent
from proa.machine.apps.move.receiver import Receiver
from proa.machine.apps.move.sender import Sender


class Link:
    """A sender and a receiver with a real connection."""

    def __init__(self, original: Path, copy: Path, pool: ThreadPoolExecutor) -> None:
        self.ends = [Channel(end, "other", lambda: None) for end in socket.socketpair()]
        self.sender = Sender(original, 0, self.ends[0], pool, self._count)
        self._receiver = Receiver([copy], self.ends[1])
        self._pool = pool
        self._bytes = 0

    def _count(self, size: int) -> None:
        self._bytes += size

    def update(self, settled: int | None = None) -> int:
        """Make a pass, and return how many bytes of files it has sent."""
        self._bytes = 0
        received = self._pool.submit(self._receiver.receive_pass)
        received.add_done_callback(lambda done: done.exception() and self.ends[1].close())
        try:
            self.sender.update(time.time_ns() - 10**9 if settled is None else settled)
            self.ends[0].send("end")
        finally:
            received.result(10)
        return self._bytes


@contextlib.contextmanager
def linked(original: Path, copy: Path) -> Iterator[Link]:
    with ThreadPoolExecutor(3) as pool:
        link = Link(original, copy, pool)
        try:
            yield link
        finally:
            link.sender.close()
            for end in link.ends:
                end.close()


def describe(top: Path) -> dict[str, object]:
    result: dict[str, object] = {}
    first_names: dict[int, str] = {}
    for path in sorted((top, *top.rglob("*"))):
        status = path.lstat()
        name = str(path.relative_to(top))
        facts: list[object] = [status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns]
        if path.is_symlink():
            facts.append(path.readlink())
        else:
            facts.append({key: os.getxattr(path, key) for key in os.listxattr(path)})
        if stat.S_ISREG(status.st_mode):
            facts += [hash(path.read_bytes()), first_names.setdefault(status.st_ino, name)]
        result[name] = facts
    return result


def change(top: Path, dice: random.Random) -> None:
    """Do something that an application might. Few names make them collide."""

    def any_path() -> Path:
        return top.joinpath(*dice.choices(["a", "b", "c\udcff"], k=dice.choice((1, 1, 2, 3))))

    path = any_path()
    size = dice.choice((0, 5, blocks.BLOCK, blocks.BLOCK + 7, 3 * blocks.BLOCK, blocks.GROUP + 9))
    action = dice.randrange(12)
    with contextlib.suppress(OSError):
        if action < 4 and not path.is_fifo():
            with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT), "r+b") as file:
                if action == 0:
                    file.truncate(size)
                else:
                    file.seek(size)
                    file.write(dice.choice((b"x", b"y", b"\0")) * dice.choice((1, 70_000)))
        elif action == 4:
            path.mkdir()
        elif action == 5:
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
        elif action in (6, 7):
            path.rename(any_path())
        elif action == 8:
            os.link(path, any_path(), follow_symlinks=False)
        elif action == 9:
            path.symlink_to("missing/target") if size else os.mkfifo(path)
        elif action == 10:
            os.setxattr(path, "user.note", bytes([dice.randrange(256)]))
        else:
            os.chown(path, dice.randrange(3), 7)
            path.chmod(dice.choice((0o4755, 0o700)))


@pytest.fixture(scope="module")
def xfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    top = tmp_path_factory.mktemp("xfs")
    script = "truncate -s 400M disk && mkfs.xfs -q disk && mkdir top && mount -o loop disk top"
    if subprocess.run(["sh", "-c", script], cwd=top, check=False).returncode:
        pytest.skip("this needs root, and XFS")
    yield top / "top"
    subprocess.run(["umount", top / "top"], check=True)
    (top / "disk").unlink()


def follow_changes(top: Path, seed: int) -> None:
    dice = random.Random(seed)
    original, copy = top / f"original-{seed}", top / f"copy-{seed}"
    original.mkdir()
    with linked(original, copy) as link:
        for _ in range(8):
            for _ in range(dice.randrange(25)):
                change(original, dice)
            link.update()
            assert describe(copy) == describe(original), f"seed {seed}"
    shutil.rmtree(original)
    shutil.rmtree(copy)


def test_the_copy_follows_any_changes_within_the_same_second(tmp_path: Path) -> None:
    for seed in range(int(os.environ.get("PROA_SEEDS", "25"))):
        follow_changes(tmp_path, seed)


def test_it_also_does_with_clones(xfs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "CLONED_BYTES", 1)
    for seed in range(int(os.environ.get("PROA_SEEDS", "10"))):
        follow_changes(xfs, seed)


def test_changes_during_a_pass_are_repaired_by_the_next(tmp_path: Path) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    original.mkdir()
    stop = threading.Event()

    def keep_changing() -> None:
        dice = random.Random(1)
        while not stop.is_set():
            change(original, dice)

    thread = threading.Thread(target=keep_changing)
    with linked(original, copy) as link:
        thread.start()
        try:
            for _ in range(4 * int(os.environ.get("PROA_SEEDS", "10"))):
                link.update()
        finally:
            stop.set()
            thread.join()
        link.update()
    assert describe(copy) == describe(original)


def test_only_changed_blocks_are_sent_and_holes_stay(tmp_path: Path) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    with original.open("wb", 0) as file, linked(original, copy) as link:
        file.write(os.urandom(4 << 20))
        file.truncate(1 << 30)
        assert link.update() == 4 << 20
        os.pwrite(file.fileno(), b"page", 1 << 20)
        assert link.update() == blocks.BLOCK
    assert copy.stat().st_size == 1 << 30
    assert copy.stat().st_blocks * 512 < 5 << 20


def test_with_clones_a_pass_reads_only_what_was_written(
    xfs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original, copy = xfs / "table", xfs / "table-copy"
    original.write_bytes(os.urandom(1 << 20) * 40)
    sizes = []
    preadv = os.preadv
    with original.open("r+b", 0) as file, linked(original, copy) as link:
        with mmap.mmap(file.fileno(), 0) as mapped:
            mapped[5:9] = b"once"
            link.update()
            mapped[5:9] = b"more"
        os.pwrite(file.fileno(), b"page", 30 << 20)
        monkeypatch.setattr(os, "preadv", lambda *args: sizes.append(preadv(*args)) or sizes[-1])
        link.update()
    assert sum(sizes) <= 8 << 20
    assert copy.read_bytes() == original.read_bytes()


def test_a_settled_file_is_not_read_again_unless_it_changes(tmp_path: Path) -> None:
    original, copy = tmp_path / "original", tmp_path / "copy"
    original.write_text("one")
    before = original.stat()
    with linked(original, copy) as link:
        time.sleep(0.02)
        link.update(time.time_ns())
        copy.write_text("not looked at")
        link.update(time.time_ns())
        assert copy.read_text() == "not looked at"
        original.write_text("two")
        os.utime(original, ns=(before.st_atime_ns, before.st_mtime_ns))
        link.update()
    assert copy.read_text() == "two"


def test_extents_differ_where_their_blocks_do() -> None:
    old = [Extent(0, 100, 7), Extent(120, 200, 9)]
    new = [Extent(0, 40, 7), Extent(40, 50, 3), Extent(50, 100, 7), Extent(120, 260, 9)]
    assert extents.differences(old, new, 250) == [(40, 50), (100, 120), (200, 250)]


def test_only_the_source_with_the_token_gets_in_and_only_once() -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = probe.getsockname()
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(channel.accept, address, "127.0.0.1", "a", "secret", lambda: None)
        wrong = channel.connect(address, "b", "wrong!", lambda: None)
        with pytest.raises(AppError, match="connection to b was lost"):
            wrong.receive()
        with socket.create_connection(address, 5, ("127.0.0.2", 0)) as other:
            other.sendall(b"secret")
        right = channel.connect(address, "b", "secret", lambda: None)
        destination = accepted.result(5)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)
    destination.report(AppError("the disk is full", hint="enlarge it"))
    with pytest.raises(AppError, match="b: the disk is full"):
        right.receive()
    for end in (wrong, right, destination):
        end.close()
