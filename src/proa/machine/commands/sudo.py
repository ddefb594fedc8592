"""Commands of users other than root: they continue with sudo, or ask for it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from proa.machine.system.machine import System

NEEDS_ROOT = "this command needs root"
HINT = "run it with sudo"


def is_needed(root: Path) -> bool:
    """Return whether this user lacks root's rights on the machine at ``root``."""
    return os.geteuid() != 0 and root == Path("/")


def restart(system: System, program: str, arguments: Sequence[str]) -> None:
    """Replace this process with the same command as root. Return only if that is not possible.

    Members of the group sudo need no password on Proa.
    """
    sudo = ("/usr/bin/sudo", "--non-interactive")
    command = (f"/usr/bin/{program}", *arguments)
    if is_needed(system.root) and system.run([*sudo, "--list", *command], 60).code == 0:
        os.execv(sudo[0], [*sudo, *command])  # noqa: S606 (no shell is wanted)
