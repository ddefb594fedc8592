"""Let a file or a directory fail as on a bad disk."""

import builtins
import contextlib
import errno
import io
import os
from pathlib import Path
from unittest import mock


@contextlib.contextmanager
def unreadable(path, number=errno.EIO):
    """Let every attempt to open or list ``path`` fail. It can still be replaced."""

    def failing(function):
        def call(name=".", *arguments, **options):
            if not isinstance(name, int):
                folder = options.get("dir_fd")
                start = Path() if folder is None else Path(f"/proc/self/fd/{folder}").readlink()
                if start / os.fsdecode(name) == path:
                    raise OSError(number, os.strerror(number))
            return function(name, *arguments, **options)

        return call

    functions = ((builtins, "open"), (io, "open"), (os, "open"), (os, "scandir"), (os, "listdir"))
    with contextlib.ExitStack() as stack:
        for module, name in functions:
            stack.enter_context(mock.patch.object(module, name, failing(getattr(module, name))))
        yield
