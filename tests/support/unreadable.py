"""Let a directory be unreadable, also for root."""

import contextlib
import errno
import os
from unittest import mock


@contextlib.contextmanager
def unreadable(directory):
    """Refuse to list a directory, as if it belonged to another user."""
    scandir = os.scandir

    def refusing(path):
        if str(path) == str(directory):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return scandir(path)

    with mock.patch.object(os, "scandir", refusing):
        yield
