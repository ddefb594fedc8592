"""The archive that follows a task."""

from __future__ import annotations

from dataclasses import dataclass
from typing import IO

from proa.machine.system.disk import CHUNK
from proa.machine.system.progress import Report
from proa.wire.errors import UserError


@dataclass(frozen=True)
class Upload:
    """``size`` bytes in a stream."""

    stream: IO[bytes]
    size: int
    report: Report

    def copy_to(self, file: IO[bytes]) -> None:
        """Write all of it to a file, or raise :class:`UserError`."""
        done = 0
        while done < self.size:
            if not (data := self.stream.read(min(CHUNK, self.size - done))):
                raise UserError("the upload is incomplete, so nothing was changed")
            done += file.write(data)
            if self.size > CHUNK:
                self.report(f"sending: {done >> 20} of {self.size >> 20} MB")
        file.flush()
