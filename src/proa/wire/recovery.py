"""Recovery keys of encrypted disks, in the format of systemd-cryptenroll(1)."""

from __future__ import annotations

import os
import re

_LETTERS = "cbdefghijklnrtuv"  # these are in the same place on most keyboard layouts


def new() -> str:
    """Return a key with 256 random bits."""
    return _grouped(os.urandom(32).hex().translate(str.maketrans("0123456789abcdef", _LETTERS)))


def parse(text: str) -> str | None:
    """Return the key that somebody has typed, or None. Case, dashes and spaces do not matter."""
    letters = re.sub(r"[\s\ufeff-]", "", text).lower()
    return _grouped(letters) if re.fullmatch(f"[{_LETTERS}]{{64}}", letters) else None


def _grouped(letters: str) -> str:
    return "-".join(letters[start : start + 8] for start in range(0, 64, 8))
