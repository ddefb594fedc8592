"""The program ``/usr/lib/proa/disks``.

* ``start PARTITION`` opens the root file system for os/init.c.
* ``sync`` brings the disks of a mirror up to date.
* ``changed`` does so after a change of the source.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from proa.machine.disks import start, sync
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, system_from_environment

# As in os/init.c.
_RESULT = "/run/proa-root"
_REBOOT = 3


def main() -> int:
    system = system_from_environment()
    os.umask(0o022)
    is_start = sys.argv[1] == "start"
    report = _to_kernel_log if is_start else lambda line: print(line, flush=True)
    try:
        if is_start:
            return _start(system, Path(sys.argv[2]))
        with sync.locked(system):
            sync.run(system, report, changed=sys.argv[1] == "changed")
    except (MachineError, OSError) as error:
        report(str(error))
        return 1
    return 0


def _start(system: System, partition: Path) -> int:
    os.environ.update(DM_DISABLE_UDEV="1", MDADM_NO_UDEV="1")
    try:
        system.path(_RESULT).write_text(str(start.open_root(system, partition, _to_kernel_log)))
    except start.Reboot as reason:
        _to_kernel_log(f"rebooting: {reason}")
        return _REBOOT
    return 0


def _to_kernel_log(line: str) -> None:
    os.write(1, f"<3>proa-init: {line[:900]}\n".encode())
