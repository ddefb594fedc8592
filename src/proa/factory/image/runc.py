"""Let runc start containers from the read-only ``/usr``, without a copy of itself in memory.

runc 1.1 protects its program from containers (CVE-2019-5736): each ``runc init`` copies it to a
memfd, and seals that. Sealing fails with EBUSY if the kernel holds one of the pages for 150 ms, as
it can while it compacts memory on a busy machine. The container then does not start.

runc needs no copy if its program is on a read-only file system, but it checks that only if a
variable is set, which nothing can pass to ``runc init`` (libcontainer/nsenter/cloned_binary.c).
docs/decisions/0041-runc.md has the alternatives.
"""

from __future__ import annotations

from pathlib import Path

_PROGRAM = "usr/sbin/runc"
_NEVER_SET = b"_LIBCONTAINER_CLONED_BINARY\0"
_ALWAYS_SET = b"_LIBCONTAINER_INITPIPE\0"


def skip_copy(tree: Path) -> None:
    """Make runc look for a variable that is always set. Other versions stay unchanged."""
    program = tree / _PROGRAM
    data = program.read_bytes() if program.is_file() else b""
    if data.count(_NEVER_SET) == 1:
        # The rest of the old name stays: the linker may use it as the end of another string.
        program.write_bytes(data.replace(_NEVER_SET, _ALWAYS_SET + _NEVER_SET[len(_ALWAYS_SET) :]))
