"""An Omaha event. It is apart from ``omaha``, which is too slow to import at every boot.

Machines store events by the names of their fields until the server has received them.
"""

from __future__ import annotations

from proa.wire.record import dataclass


@dataclass(frozen=True)
class Event:
    """Something that happened on a machine. ``errorcode`` may have flags (``omaha.mask_error``).

    ``previous_version`` ran before the update. ``error_version`` is the version that failed,
    ``reason`` says why, and ``log`` is the end of its log. With a verdict, ``compared`` has the
    conditions before and after, in the format of ``wire.comparison``.
    """

    type: int
    result: int
    errorcode: int | None = None
    previous_version: str | None = None
    reason: str | None = None
    error_version: str | None = None
    log: str | None = None
    compared: str | None = None
