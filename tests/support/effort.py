"""Decide how many cases a test tries."""

import os
from collections.abc import Iterable

_DIVISOR = 4 if os.environ.get("PROA_FEWER_CASES") else 1

SEED = os.environ.get("PROA_SEED") or "0"

IS_THOROUGH = bool(os.environ.get("PROA_THOROUGH"))
"""True with `proa test --thorough`, before a release."""


def cases(number: int) -> int:
    """Return ``number``, or a quarter of it in `proa test` without a part."""
    return number // _DIVISOR


def sample(all_cases: Iterable) -> list:
    """Return all cases, or every fourth in `proa test` without a part, up to the last."""
    return list(all_cases)[::-_DIVISOR][::-1]


def in_turn(even, odd) -> list:
    """Return one of two slow cases, or both before a release.

    The seed decides. After a part has passed, its next run gets a seed for the other case.
    """
    return [even, odd] if IS_THOROUGH else [odd if SEED[-1] in "13579" else even]
