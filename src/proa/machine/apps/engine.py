"""Start and ask Docker for a task. If it does not answer, the revision is not to blame."""

from __future__ import annotations

from typing import Any

from proa.machine.apps.errors import Reporter, Unavailable
from proa.machine.system import docker
from proa.machine.system.machine import System

_START_SECONDS = 900  # an emulated machine on a busy host needs many minutes


def start_docker(system: System, reporter: Reporter) -> None:
    """Start Docker if it does not run. A request would start it too, but without progress."""
    if docker.has_process(system):
        return
    reporter.progress("starting Docker")
    if system.run(["systemctl", "start", "docker.service"], _START_SECONDS).code != 0:
        raise Unavailable("Docker does not start", hint=docker.JOURNAL_HINT)


def inspect(system: System, path: str, **query: Any) -> Any:
    """Return what :func:`docker.inspect` does, or raise :class:`Unavailable`."""
    try:
        return docker.inspect(system, path, **query)
    except docker.NoAnswer as error:
        raise Unavailable(error.message, hint=error.hint) from None
