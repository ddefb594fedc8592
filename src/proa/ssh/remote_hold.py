"""Release the requests that a machine holds, and learn how long they have waited."""

from __future__ import annotations

import contextlib
import subprocess
from typing import IO, cast

from proa.progress import ignore
from proa.wire import tasks
from proa.wire.delays import Delays
from proa.wire.errors import UserError


class RemoteHold:
    """The task :class:`tasks.HoldRequests`, while ssh runs it."""

    def __init__(self, ssh: subprocess.Popen[bytes]) -> None:
        self.delays = Delays(is_complete=False)
        self._ssh = ssh

    def release(self) -> None:
        """Send the requests to where the application runs now, without waiting for them."""
        stream = cast(IO[bytes], self._ssh.stdin)
        with contextlib.suppress(OSError, ValueError):  # the hold has ended with the connection
            stream.write(tasks.RELEASE)
            stream.flush()

    def finish(self, machine: str) -> None:
        """Release the requests, and wait for their delays. These stay incomplete after an error."""
        self.release()
        with contextlib.suppress(UserError, TypeError, ValueError):
            result = tasks.follow(cast(IO[bytes], self._ssh.stdout), machine, ignore)
            self.delays = tasks.decode(Delays, result)
