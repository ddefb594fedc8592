"""Remember how the node was before the owner's reboot.

``sudo reboot`` lets kubelet stop its pods before the machine records its condition. In that record,
the node would be already broken, and the next release could break it unnoticed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from proa.machine.kubernetes import model
from proa.machine.system.machine import System

_LOGIND = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")


def cached_during_shutdown(system: System, name: str, observe: Callable[[], str]) -> str:
    """Return the result of ``observe``. During a shutdown, return the last one with this name."""
    path = f"/run/proa/kubernetes-last-{name}"
    if system.path(path).exists() and _has_begun(system):
        return system.text(path)
    result = observe()
    with contextlib.suppress(OSError):
        model.write(system, path, result)
    return result


def _has_begun(system: System) -> bool:
    result = system.run(["busctl", "get-property", *_LOGIND, "PreparingForShutdown"], 10)
    return result.output.strip() == "b true"
