"""Decide how many cases a test tries."""

import os
from collections.abc import Iterable

_DIVISOR = 4 if os.environ.get("PROA_FEWER_CASES") else 1


def cases(number: int) -> int:
    """Return ``number``, or a quarter of it in `proa test` without --all or --part."""
    return number // _DIVISOR


def sample(all_cases: Iterable) -> list:
    """Return all cases, or every fourth in `proa test` without --all or --part, up to the last."""
    return list(all_cases)[::-_DIVISOR][::-1]
