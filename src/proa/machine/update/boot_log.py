"""Read the log of a failed boot, and the cause of its kernel panic."""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass

from proa.machine.system.machine import System
from proa.wire import omaha

_PANICS = "/var/lib/systemd/pstore"  # systemd moves them there from the firmware
_PART = re.compile(r"dmesg-efi\w*-(?P<seconds>\d+)(?P<part>\d\d)\d{3}")
_CAUSE = re.compile(r"proa-init: cannot start this system, .*?: (.+)|Kernel panic[^:]*: (.+)")
# The header of each part, and the priority of each line.
_NOISE = re.compile(r"^Panic#.*\n|^<\d+>", re.MULTILINE)

# The kernel, systemd and the health check. What applications print may be secret.
_JOURNAL = ("journalctl", "--no-pager", "--quiet", "--lines=300")
_SOURCES = ("_TRANSPORT=kernel", "+", "_PID=1", "+", "SYSLOG_IDENTIFIER=proactl")
_CONTEXT = 60
"""How many lines of the boot's log follow the output of the failed units and containers."""


@dataclass(frozen=True)
class BootLog:
    """What a failed boot has left behind."""

    log: str
    """The end of its log."""
    cause: str
    """The cause of a kernel panic, or ""."""


def read(system: System, since: float, last_lines: str = "") -> BootLog:
    """Return the end of the previous boot's log, and the last kernel panic after ``since``.

    The log begins with the ``last_lines`` of what has failed.
    """
    # Times cannot select a boot: the clock may have changed, and a container has its host's uptime.
    previous = ["--boot=-1"]
    if system.updated_quietly:  # for the journal, it is still the same boot
        previous = ["--boot=0", f"--until=@{system.now() - system.uptime:.0f}"]
    result = system.run([*_JOURNAL, *_SOURCES, *previous], 60)
    journal = result.output.strip() if result.code == 0 else ""
    panic = _last_panic(system, since)
    cause = _CAUSE.search(panic)
    log = omaha.end_of_log(f"{journal}\n{panic}")
    if last_lines:
        head = f"{last_lines}\n\nEnd of the boot's log:\n"
        lines = log.splitlines()[-_CONTEXT:]
        while lines and omaha.end_of_log(log := head + "\n".join(lines)) != log:
            del lines[0]
        log = omaha.end_of_log(head + "\n".join(lines))
    return BootLog(log, (cause[1] or cause[2]) if cause else "")


def _last_panic(system: System, since: float) -> str:
    """Return the log of the last kernel panic. It is in several files, the last lines first."""
    parts: list[str] = []
    for path in sorted(system.path(_PANICS).glob("**/dmesg-efi*"), key=lambda path: path.name):
        name = _PART.fullmatch(path.name)
        if name and int(name["seconds"]) >= since:
            if name["part"] == "01":
                parts.clear()
            with contextlib.suppress(OSError):
                parts.append(path.read_text("utf-8", "replace"))
    return _NOISE.sub("", "".join(reversed(parts)))
