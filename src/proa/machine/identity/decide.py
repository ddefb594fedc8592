"""Decide whether a disk is a copy. These functions are pure."""

from __future__ import annotations

from typing import Literal

from proa.machine.identity.evidence import Evidence, Record

INSTANCE = "instance ID"
HOSTNAME = "hostname"
HARDWARE = "hardware"

Finding = Literal["same", "copy", "unclear"]
Action = Literal["renew", "continue", "hold"]
Address = Literal["same", "other", "unknown"]


def changes(old: Evidence, new: Evidence) -> tuple[str, ...]:
    """Return the names of the values that are known to have changed."""
    other_cards = bool(old.cards and new.cards) and set(old.cards).isdisjoint(new.cards)
    changed = {
        INSTANCE: _differ(old.instance, new.instance),
        HOSTNAME: _differ(old.hostname, new.hostname),
        # Some boards share a UUID, and some hypervisors copy it.
        HARDWARE: _differ(old.board, new.board) or other_cards,
    }
    return tuple(name for name, differs in changed.items() if differs)


def _differ(old: str, new: str) -> bool:
    return bool(old and new) and old != new


def at_boot(old: Evidence, new: Evidence, *, member: bool) -> Finding:
    """Decide on the evidence alone, which never suffices to renew a cluster member's identity."""
    changed = changes(old, new)
    if HARDWARE not in changed:
        # Proxmox derives the instance ID from the settings, so each edit changes it.
        if INSTANCE not in changed or (old.board and new.board):
            return "same"
        # Cards prove less than a board: by default, QEMU gives all machines the same address.
        if HOSTNAME not in changed and old.cards and new.cards:
            return "same"
    return "copy" if len(changed) > 1 and not member else "unclear"


def on_network(
    record: Record, new: Evidence, *, member: bool, original_answers: bool, address: Address
) -> Action:
    """Decide an unclear case. ``address`` compares this machine's address with the recorded one."""
    if not member:
        return "renew" if original_answers else "continue"
    if address == "same" and not original_answers:
        return "continue"
    if record.continued:  # this disk may have newer data than the one that it was made from
        return "hold"
    all_new = address == "other" and {INSTANCE, HOSTNAME} <= {*changes(record.evidence, new)}
    return "renew" if original_answers or all_new else "hold"
