"""Name the release that this machine should fetch: its version, its places and its variant."""

from __future__ import annotations

from dataclasses import dataclass

from proa.machine.system.machine import System
from proa.wire import variant
from proa.wire.version import Version


@dataclass(frozen=True)
class Offer:
    """A version that this machine should run, and the base URLs of repositories that have it."""

    version: Version
    bases: tuple[str, ...]
    blocked: str = ""
    """Why the group must not start it."""


def own_variant(system: System) -> str:
    """Return the variant of the running /usr, or "" if it names none."""
    # ProtectKernelModules= hides /usr/lib/modules, and in a container `uname` shows the host.
    return system.text(variant.FILE)
