"""Decide how many random cases a test tries."""

import os

_DIVISOR = 4 if os.environ.get("PROA_FEWER_CASES") else 1


def cases(number: int) -> int:
    """Return ``number``, or a quarter of it in `proa test` without --all or --part."""
    return number // _DIVISOR
