"""Run restic's REST server on the loopback interface, without a login."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from proa.lab.services import daemon, software
from proa.progress import Report
from proa.testbed.machines.machine import free_port
from proa.testbed.machines.qemu import HOST_SEEN_FROM_GUEST


@contextlib.contextmanager
def running(directory: Path, caches: Path, report: Report) -> Iterator[str]:
    """Yield the server's URL for machines. The repository ``URL/NAME`` is in ``directory/NAME``."""
    directory.mkdir()
    port = free_port()
    programs = software.ensure(caches, software.REST_SERVER, report)
    options = ("--no-auth", f"--listen=127.0.0.1:{port}", f"--path={directory}")
    command = programs.command("restic-rest-server", *options)
    with daemon.running(command, directory / "rest.log", ready="start server"):
        yield f"rest:http://{HOST_SEEN_FROM_GUEST}:{port}"
