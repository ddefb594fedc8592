"""Lock files with flock(2). The kernel releases a lock when its process ends.

Shell scripts and other versions of Proa take the same locks, so their paths must stay.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Iterator
from pathlib import Path


def lock(descriptor: int, *, shared: bool = False, timeout: float | None = None) -> bool:
    """Lock an open file until it is closed. Return False if it is not free within ``timeout``."""
    operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    if timeout is None:
        fcntl.flock(descriptor, operation)
        return True
    deadline = time.monotonic() + timeout
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.05)


@contextlib.contextmanager
def held(
    path: Path, *, mode: int = 0o666, busy: Exception | None = None, timeout: float = 0
) -> Iterator[None]:
    """Hold the lock file ``path``, which is created with ``mode`` if it is missing.

    Waits until the lock is free. With ``busy``, raises that error after ``timeout`` seconds.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, mode), "wb") as file:
        if not lock(file.fileno(), timeout=timeout if busy else None) and busy:
            raise busy
        yield
