"""Find out how much memory this process and its children may use."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")


def limit() -> int:
    """Return the bytes of ``$PROA_MEMORY_MIB``, of a control group's limit, or of this host."""
    if (override := os.environ.get("PROA_MEMORY_MIB", "")).isdecimal():
        return int(override) << 20
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with contextlib.suppress(OSError):
        group = Path(Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip())
        for directory in (group, *group.parents):
            with contextlib.suppress(OSError, ValueError):  # it has no limit
                limits.append(int((_CGROUPS / directory / "memory.max").read_text()))
    return min(limits)
