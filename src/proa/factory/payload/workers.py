"""Run the work for a payload in other processes, only as much at once as fits into memory.

Large arguments travel as files. Otherwise, both processes would have two copies of each.
"""

from __future__ import annotations

import contextlib
import itertools
import mmap
import multiprocessing
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path
from typing import Any, cast

from proa.factory.payload import bsdiff, patch

_MAPPED_BYTES = 16 << 20
_WORKER_BYTES = 256 << 20
"""What compressing a group takes."""


class Workers:
    """A pool of ``count`` processes."""

    def __init__(self, pool: ProcessPoolExecutor, count: int, scratch: Path) -> None:
        self.pool = pool
        self.count = count
        self._files = (scratch / f"input-{number}" for number in itertools.count())
        self._budget = bsdiff.budget()
        self._memory: dict[Future[Any], int] = {}

    def save(self, pieces: Iterable[bytes]) -> Path:
        """Write an argument to a file, which the worker deletes."""
        path = next(self._files)
        with path.open("wb") as file:
            file.writelines(pieces)
        return path

    def compare[Result](
        self, function: Callable[..., Result], old: Path, new: Path, *arguments: object
    ) -> Future[Result]:
        """Wait for enough memory, and start ``function`` with the content of two saved files."""
        needed = bsdiff.BYTES_PER_BYTE * max(old.stat().st_size, new.stat().st_size)
        while self._memory and not self._has_room(needed):
            for future in wait(self._memory, return_when=FIRST_COMPLETED).done:
                del self._memory[future]
        future = self.pool.submit(_compare, function, old, new, *arguments)
        self._memory[future] = needed
        return future

    def learn(self, modules: list[tuple[Path, Path]]) -> patch.Steps:
        """Return what has changed in all these saved pairs of kernel modules."""
        return self.pool.submit(_learn, modules).result()

    def _has_room(self, needed: int) -> bool:
        fits = sum(self._memory.values()) + needed <= self._budget
        return fits and len(self._memory) < 4 * self.count


@contextlib.contextmanager
def started(most: int, scratch: Path) -> Iterator[Workers]:
    """Start worker processes, and kill them if the body is interrupted."""
    count = max(1, min(most, bsdiff.budget() // _WORKER_BYTES - 1))
    # The default of Python 3.14 and later would run the caller's script again.
    context = multiprocessing.get_context("fork" if sys.platform == "linux" else None)
    pool = ProcessPoolExecutor(count, context, initializer=_reset_signals)
    try:
        pool.submit(int).result()  # fork now, while this process is small
        yield Workers(pool, count, scratch)
    except BaseException:
        # There is no public method to stop without waiting for running tasks.
        for process in list((pool._processes or {}).values()):
            process.kill()
        pool.shutdown(cancel_futures=True)
        raise
    finally:
        pool.shutdown()


def _reset_signals() -> None:
    # A terminal sends Ctrl-C to all processes, and each would print a traceback.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _compare[Result](
    function: Callable[..., Result], old: Path, new: Path, *arguments: object
) -> Result:
    return function(_take(old), _take(new), *arguments)


def _learn(modules: list[tuple[Path, Path]]) -> patch.Steps:
    return patch.learn((_take(old), _take(new)) for old, new in modules)


def _take(path: Path) -> bytes:
    """Return the content of a file, and delete it. A large one is only mapped into memory."""
    with path.open("rb") as file:
        is_large = path.stat().st_size > _MAPPED_BYTES
        path.unlink()
        if is_large:
            return cast(bytes, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        return file.read()
