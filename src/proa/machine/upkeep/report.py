"""Observe the machine. If the server lacks the result, send it, and check for an update soon."""

from __future__ import annotations

import contextlib

from proa.machine.apps import health_keys
from proa.machine.disks import status as disks
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System, running
from proa.machine.update import pace, progress, settings, watch
from proa.machine.update.observation import Observation
from proa.machine.update.state import Store

_BOOT_SECONDS = 120
"""For so long, a boot that has not ended yet is left alone."""


def run(system: System) -> None:
    """Let the update server know what has changed."""
    state = Store(system).load()
    has_server = state.check is not None and settings.read(system).server != settings.DISABLED
    if not (has_server or health_keys.last_changes(system)) or _is_booting(system):
        return
    observed = watch.observe_and_save(system, state)
    has_new_disks = disks.alarm(system).trouble != observed.delivered_disks
    if has_server and (observed.digest != observed.delivered or has_new_disks):
        system.run(["systemctl", "start", "--no-block", "proa-update-soon.service"], 60)
        if _should_send_now(system):
            _send_health(system, observed)


def _should_send_now(system: System) -> bool:
    """Return False if a running check is about to report, or the owner decides when one does."""
    operation = progress.read(system).operation
    if operation in ("downloading", "verifying"):
        return True
    return operation == "idle" and pace.has_default_schedule(system)


def _send_health(system: System, observed: Observation) -> None:
    """Send the health now: an update check repeats the slow checks, or waits for a download."""
    from proa.machine.update import probe, static  # rarely needed
    from proa.machine.update.server import Server

    config = settings.read(system)
    if not static.base_of(config.server):
        server = Server(
            system, config, running(system), probe.TIMEOUTS, scheduled=True, only_health=True
        )
        with contextlib.suppress(MachineError):  # the update check tries again, and logs why
            server.answer(Store(system), observed)


def _is_booting(system: System) -> bool:
    return system.uptime < _BOOT_SECONDS and system.has_job("proa-health.service")
