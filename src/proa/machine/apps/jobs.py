"""Run a job: a service that must finish before others start."""

from __future__ import annotations

import secrets

from proa.machine.apps import cancellation, compose, containers, lock
from proa.machine.apps.errors import AppError, Cancelled
from proa.machine.apps.store import App, Model
from proa.machine.system import docker
from proa.wire.words import duration

_REMOVAL_SECONDS = 30


def run(app: App, project: Model, name: str, seconds: float) -> None:
    """Run a job to its end. Raise an error if it fails, takes too long, or is cancelled."""
    system = app.system
    container = f"{app.name}-{name}-{secrets.token_hex(3)}"
    options = ("--rm", "--no-deps", "--no-TTY", f"--name={container}")
    deadline = system.monotonic() + seconds
    lock.update(system, job=name)
    try:
        with cancellation.killing_programs(system):
            result = compose.run(app, project, "run", *options, name, seconds=seconds)
    except Cancelled:
        _stop(app, container)
        raise
    finally:
        lock.update(system, job="")
    if result.code != 0 and system.monotonic() >= deadline:
        _stop(app, container)
        hint = "if it needs more time, deploy with a longer --job-timeout"
        message = f"{name} did not finish within {duration(seconds)}"
        raise AppError(message, hint=hint, output=result.output.rpartition("\n")[0])
    if result.code != 0:
        raise AppError(f"{name} exited with status {result.code}", output=result.output)


def _stop(app: App, container: str) -> None:
    """Stop a container that has outlived Compose, and wait until Docker has removed it."""
    system = app.system
    # Both fail if it is gone already. It gets its stop_grace_period.
    docker.run(system, "stop", container, seconds=3600)
    docker.run(system, "rm", "--force", container)
    deadline = system.monotonic() + _REMOVAL_SECONDS
    while system.monotonic() < deadline and any(
        other.name == container for other in containers.find(app)
    ):
        system.sleep(lock.POLL_SECONDS)
