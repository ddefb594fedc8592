"""Defaults of the first release, which the machines that update from it keep.

/usr/lib/proa/keep-defaults creates a file for each of them. The owner deletes a file to get the
current default (docs/guides/defaults.md).
"""

from __future__ import annotations

from typing import Literal

from proa.machine.system.machine import System

KEPT = "/etc/proa/kept-defaults"


def is_kept(system: System, name: Literal["containers", "images", "reboots"]) -> bool:
    """Return whether this machine keeps a default of the first release."""
    return system.path(f"{KEPT}/{name}").exists()
