"""The keys with which a task signs and verifies."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from proa.factory.signing.signer import DEFAULT_LIFETIMES, Lifetimes
from proa.release.passphrase import read_passphrase

BACK_LIFETIME = timedelta(days=30)
"""How long a permission to downgrade to an older version is valid by default."""


@dataclass(frozen=True)
class Keys:
    """A key directory, and how to sign with it."""

    directory: Path
    """What ``proa keys init`` or ``proa keys builder`` has created."""
    passphrase_file: Path | None = None
    """The file with the passphrase of the offline keys."""
    lifetimes: Lifetimes = DEFAULT_LIFETIMES
    """How long new signatures are valid."""

    @functools.cached_property
    def passphrase(self) -> bytes | None:
        """The passphrase. Its file is read once, when it is first needed."""
        return read_passphrase(self.passphrase_file)
