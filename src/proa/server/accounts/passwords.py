"""Hash and check passwords with Argon2id."""

from __future__ import annotations

import threading
import unicodedata

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError

from proa.wire.errors import ErrorKind, UserError

SHORTEST = 12
LONGEST = 256

# Above 32 MiB, glibc always returns the memory to the operating system.
_HASHER = PasswordHasher(time_cost=2, memory_cost=46 * 1024, parallelism=1)
_ONE_AT_A_TIME = threading.Lock()


def check_new(password: str, name: str) -> None:
    """Raise :class:`UserError` unless a user may choose this password."""
    hint = "Use a password manager, or four random words."
    if not SHORTEST <= len(password) <= LONGEST:
        message = f"a password must have {SHORTEST} to {LONGEST} characters"
        raise UserError(message, hint=hint, kind=ErrorKind.USAGE)
    if len(set(password.lower().replace(name, ""))) < 5:
        raise UserError("this password is too easy to guess", hint=hint, kind=ErrorKind.USAGE)


def hashed(password: str) -> str:
    """Return what is stored of a password."""
    with _ONE_AT_A_TIME:
        return _HASHER.hash(_normalized(password))


def matches(stored: str, password: str) -> bool:
    """Return whether a password is right. This takes as long if ``stored`` is empty."""
    if not stored:
        hashed(password)
        return False
    try:
        with _ONE_AT_A_TIME:
            return _HASHER.verify(stored, _normalized(password))
    except (VerificationError, ValueError):  # the second is for a damaged hash
        return False


def _normalized(password: str) -> str:
    """Keyboards encode the same accented letter in different ways."""
    return unicodedata.normalize("NFKC", password)
