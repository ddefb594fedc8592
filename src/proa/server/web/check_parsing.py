"""Verify and parse the update checks of a batch.

Each step runs for the whole batch, which is faster than taking turns. Signatures are verified on
several processors: they cost the most, and libsodium does not hold Python's global lock.
"""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from proa.server.updates import checks
from proa.server.updates.checks import CheckRequest
from proa.wire import omaha, report
from proa.wire.omaha import OmahaError
from proa.wire.report import ForgedError, Signed

_THREADS = min(os.cpu_count() or 1, 4)
_MIN_PER_THREAD = 8
"""For fewer signatures, waking a thread takes longer than it saves."""
_pool = ThreadPoolExecutor(_THREADS, thread_name_prefix="verify")


class ReceivedCheck(NamedTuple):
    """An update check as it has arrived. ``base`` and ``ip`` are as in :class:`CheckRequest`."""

    body: bytes
    signature: str | None
    """The header with its signature, if it has one."""
    base: str
    ip: str


def parse(batch: Sequence[ReceivedCheck]) -> list[CheckRequest | ForgedError | OmahaError]:
    """Return for each check its request, or why it is refused."""
    return list(map(_parse, batch, _verify_in_parallel(batch)))


def _verify_in_parallel(batch: Sequence[ReceivedCheck]) -> list[Signed | ForgedError | None]:
    signatures = sum(check.signature is not None for check in batch)
    threads = min(signatures // _MIN_PER_THREAD, _THREADS)
    if threads < 2:
        return _verify_all(batch)
    size = math.ceil(len(batch) / threads)
    own, *others = (batch[start : start + size] for start in range(0, len(batch), size))
    from_others = _pool.map(_verify_all, others)
    return [*_verify_all(own), *itertools.chain.from_iterable(from_others)]


def _verify_all(batch: Sequence[ReceivedCheck]) -> list[Signed | ForgedError | None]:
    return [_verify(check) for check in batch]


def _verify(check: ReceivedCheck) -> Signed | ForgedError | None:
    if check.signature is None:
        return None
    try:
        return report.verify(check.signature, check.body)
    except ForgedError as error:
        return ForgedError(*error.args)  # a traceback would keep the whole batch in memory


def _parse(
    check: ReceivedCheck, signed: Signed | ForgedError | None
) -> CheckRequest | ForgedError | OmahaError:
    if isinstance(signed, ForgedError):
        return signed
    try:
        request = omaha.load_request(check.body, checks.MAX_APPS)
    except OmahaError as error:
        return OmahaError(error.message, error.code)  # a traceback would keep the parsed elements
    return CheckRequest(request=request, base=check.base, ip=check.ip, signed=signed)
