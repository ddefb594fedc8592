"""Save the recovery key of a server's encrypted disks on the owner's computer."""

from __future__ import annotations

import os
import re
from datetime import datetime
from pathlib import Path

from proa.wire.errors import UserError


def save(key: str, home: Path, hostname: str, now: datetime) -> Path:
    """Write ``key`` to a new file below ``home`` that only this user can read, and return it."""
    name = re.sub(r"[^\w-]", "_", hostname)  # the server has chosen it
    path = home / "recovery-keys" / f"{name}-{now:%Y%m%d-%H%M%S}.txt"
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            print(key, file=file, flush=True)
            os.fsync(file.fileno())
    except OSError as error:
        message = f"cannot save the recovery key in {path}: {error.strerror}"
        raise UserError(message, hint=f"nothing was changed on {hostname}") from None
    return path
