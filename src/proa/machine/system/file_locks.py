"""Lock files with flock(2). The kernel releases a lock when its process ends.

Shell scripts and the programs of other releases take the same locks, so their paths must stay.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

_POLLS_PER_SECOND = 16


def acquire(
    path: Path,
    *,
    create: int | None = 0o600,
    shared: bool = False,
    timeout: float | None = None,
    sleep: Callable[[float], object] = time.sleep,
) -> AbstractContextManager[object]:
    """Take a lock now, and return a context manager that releases it.

    ``create`` is the mode of a new lock file: each user who can read it can hold the lock. With
    None, ``path`` is a file, directory or device that must exist.
    Raises BlockingIOError if the lock is not free within ``timeout`` seconds, which may be 0.
    """
    if create is None:
        descriptor = os.open(path, os.O_RDONLY)
    else:
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, create)
    operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, descriptor)
        for _ in range(int((timeout or 0) * _POLLS_PER_SECOND)):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
                return stack.pop_all()
            sleep(1 / _POLLS_PER_SECOND)
        fcntl.flock(descriptor, operation if timeout is None else operation | fcntl.LOCK_NB)
        return stack.pop_all()
