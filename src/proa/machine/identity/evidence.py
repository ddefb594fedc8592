"""Record where this disk runs. Every boot imports this module, so it imports little."""

from __future__ import annotations

import json
import os
from pathlib import Path

from proa.machine.system import disk, files
from proa.wire.record import asdict, dataclass

RECORD = "/var/lib/proa/identity.json"

_EVIDENCE_KEY = "signs"  # in the file, which earlier releases also read

_RANDOM = "1"  # NET_ADDR_RANDOM in addr_assign_type: the address changes at every boot


@dataclass(frozen=True)
class Evidence:
    """What differs between a machine and its copy. Empty values are unknown.

    ``board`` is the UUID of the mainboard or virtual machine, and ``cards`` are MAC addresses.
    """

    instance: str = ""
    hostname: str = ""
    board: str = ""
    cards: tuple[str, ...] = ()


@dataclass(frozen=True)
class Record:
    """The evidence of the machine that this disk's identity belongs to."""

    evidence: Evidence
    continued: bool = False
    """The disk has worked as a member of its cluster since the evidence changed."""
    previous: str = ""
    """The machine ID before the last change of identity."""
    becoming: str = ""
    """The next machine ID, until that change is complete."""


def observe(root: Path, instance: str) -> Evidence:
    """Return the current evidence. ``instance`` is the ID from the cloud."""
    cards = {
        _text(card / "address")
        for card in (root / "sys/class/net").glob("e*")
        if _text(card / "addr_assign_type") != _RANDOM
    }
    in_container = (root / "run/systemd/container").exists()  # it sees the board of its host
    board = "" if in_container else _text(root / "sys/class/dmi/id/product_uuid").lower()
    hostname = (disk.read(root / "etc/hostname") or b"").decode(errors="replace").strip()
    return Evidence(instance, hostname, board, tuple(sorted(cards - {""})))


def updated(old: Evidence, new: Evidence) -> Evidence:
    """Return the new evidence of the same machine, with old values in place of unknown ones."""
    # Early in a boot, some cards may not have a driver yet.
    cards = tuple(sorted({*old.cards, *new.cards}))
    return Evidence(
        new.instance or old.instance, new.hostname or old.hostname, new.board or old.board, cards
    )


def load(root: Path, path: str = RECORD) -> Record | None:
    """Return a record, or None if it is missing or damaged."""
    try:
        saved = json.loads((root / path.lstrip("/")).read_bytes())
        seen = saved[_EVIDENCE_KEY]
        evidence = Evidence(seen["instance"], seen["hostname"], seen["board"], tuple(seen["cards"]))
        return Record(evidence, saved["continued"], saved["previous"], saved["becoming"])
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return None


def save(root: Path, record: Record, path: str = RECORD) -> None:
    fields = asdict(record)
    saved = {_EVIDENCE_KEY: fields.pop("evidence"), **fields}
    files.write(root, path, json.dumps(saved).encode(), 0o600, os.geteuid(), os.getegid())


def _text(path: Path) -> str:
    """Return a value in /sys, or "" if the device has none."""
    try:
        return path.read_bytes().decode(errors="replace").strip()
    except OSError:
        return ""
