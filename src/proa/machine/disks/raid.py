"""The md array of the two ROOT partitions."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from pathlib import Path
from uuid import UUID

from proa.machine.system.machine import System

DEVICE = "/dev/md/root"

_MIB = 1 << 20
_SPARE = 128 * _MIB  # so that a replacement may be a little smaller
_HEAD = 16 * _MIB


class State(enum.StrEnum):
    ACTIVE = "active"
    REBUILDING = "rebuilding"
    FAILED = "failed"


def create(system: System, mirror: UUID, partitions: Sequence[Path], smallest: int) -> None:
    """Create the array. ``smallest`` is the size of the smaller partition in bytes."""
    size = (smallest - _SPARE - _HEAD) // _MIB
    system.output(
        *("mdadm", "--create", DEVICE, "--run", "--level=1", "--raid-devices=2", "--metadata=1.2"),
        *("--homehost=any", "--name=root", f"--uuid={mirror.hex}", "--bitmap=internal"),
        *(f"--size={size}M", f"--data-offset={_HEAD // _MIB}M"),
        "--assume-clean",  # a new file system reads only what it has written
        *map(str, partitions),
    )
    # udev creates the link. mdadm waits only a few seconds for it, and then succeeds without it.
    system.output("udevadm", "wait", "--timeout=180", DEVICE)


def assemble(system: System, partitions: Sequence[Path]) -> None:
    system.output("modprobe", "raid1")
    system.output("mdadm", "--assemble", DEVICE, "--run", *map(str, partitions))


def states(system: System) -> dict[str, State]:
    """Return the state of each attached disk that is part of the array, by name."""
    by_disk = {}
    for device in sorted(_directory(system).glob("dev-*")):
        try:
            disk = (device / "block").resolve(strict=True).parent.name
            flags = (device / "state").read_text().strip().split(",")
        except OSError:  # it has been unplugged
            continue
        usable = State.ACTIVE if "in_sync" in flags else State.REBUILDING
        by_disk[disk] = State.FAILED if "faulty" in flags else usable
    return by_disk


def working(system: System) -> list[str]:
    """Return the names of the disks that the array writes to."""
    return [name for name, state in states(system).items() if state is not State.FAILED]


def percent_rebuilt(system: System) -> int | None:
    done, slash, total = (_directory(system) / "sync_completed").read_text().partition("/")
    return 100 * int(done) // max(int(total), 1) if slash else None


def forget_unplugged(system: System) -> None:
    for action in ("--fail", "--remove"):
        system.run(["mdadm", DEVICE, action, "detached"], 60)


def _directory(system: System) -> Path:
    return system.path(f"/sys/block/{system.path(DEVICE).resolve().name}/md")
