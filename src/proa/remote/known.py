"""Remember on which machines this computer has deployed each application."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from proa.remote.machines import Address
from proa.wire.errors import UserError


def load(home: Path) -> dict[str, list[Address]]:
    """Return the machines of each application."""
    return {path.stem: _read(path) for path in sorted((home / "apps").glob("*.json"))}


def _read(path: Path) -> list[Address]:
    try:
        entries = json.loads(path.read_text())
        return [Address(e["name"], e["destination"], tuple(e["options"])) for e in entries]
    except (ValueError, KeyError, TypeError):
        hint = "delete it, and name the machines in the next deployment"
        raise UserError(f"{path} is damaged", hint=hint) from None


def save(home: Path, app: str, addresses: Sequence[Address]) -> None:
    """Replace the machines of an application."""
    path = home / "apps" / f"{app}.json"
    if not addresses:
        path.unlink(missing_ok=True)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(f".{os.getpid()}")
    temporary.write_text(json.dumps([asdict(address) for address in addresses], indent=1))
    temporary.replace(path)
