"""Check that a release will find the disks that it is written to."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from proa.machine.install.disk import Disk
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire import initrd

# Files, which another machine will boot from.
_IMAGE = re.compile(r"(loop|nbd)[0-9]+")


def check(system: System, image: Path, version: str, disks: Iterable[Disk]) -> None:
    """Raise :class:`MachineError` unless the boot image of ``version`` can find these disks."""
    drivers = initrd.read(image)
    for disk in disks:
        if is_image(disk):
            continue
        directory = system.path(f"/sys/class/block/{disk.node.name}")
        output = system.output("sh", "-c", initrd.SCRIPT, "sh", str(directory))
        try:
            initrd.check(drivers, version, str(disk.node), initrd.parse_devices(output))
        except initrd.Unreachable as error:
            raise MachineError(Code.USAGE, error.message, error.hint) from None


def is_image(disk: Disk) -> bool:
    """Return whether a disk is an image for another machine."""
    return _IMAGE.fullmatch(disk.node.name) is not None
