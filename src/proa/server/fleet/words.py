"""Numbers and times in sentences."""

from __future__ import annotations


def count(number: int, noun: str = "machine") -> str:
    """Return a number with its noun, like ``1 machine`` or ``1,000 machines``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def duration(seconds: float) -> str:
    """Return a rounded time, like ``40 seconds`` or ``3 hours``."""
    for unit, length in (("day", 86400), ("hour", 3600), ("minute", 60)):
        if seconds >= 2 * length or seconds == length:
            return count(round(seconds / length), unit)
    return count(max(round(seconds), 0), "second")
