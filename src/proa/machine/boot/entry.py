"""What both boot loaders know about a slot."""

from __future__ import annotations

from proa.wire.record import dataclass

TRIES = 3


@dataclass(frozen=True)
class BootEntry:
    """The boot loader entry of a slot. ``done`` counts the boots of its trial."""

    left: int | None
    done: int
    version: str = ""

    @property
    def used_up(self) -> bool:
        """Return whether the trial failed. Otherwise, a slot without tries was demoted."""
        return self.left == 0 and self.done >= TRIES
