"""Schedule, request and cancel reboots. ``proa-reboot.service`` waits for the right moment."""

from __future__ import annotations

from proa.machine.reboot import gates
from proa.machine.reboot.gates import Forecast
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import UNCONFINED, System
from proa.machine.update.settings import Config

UNIT = "proa-reboot.service"
QUIET_UNIT = "proa-quiet.service"
PERMISSION = "/var/lib/proa/reboot.json"
"""Exists from when this machine asks others for permission until it has returned that."""
_CANCELLED_SECONDS = 45 * 60


def schedule(system: System, config: Config, *, paced: bool = False) -> str:
    """Let the machine reboot into a staged version if the settings allow it; say when it does.

    The frequent checks that are ``paced`` by the server do not undo a recent cancellation.
    """
    if gates.read(system, gates.REQUEST).get("cancelled"):
        age = system.now() - system.path(gates.REQUEST).stat().st_mtime
        if paced and abs(age) < _CANCELLED_SECONDS:
            return pending(system, config)
        system.path(gates.REQUEST).unlink()
    if config.reboots:
        _systemctl(system, "start")
    return pending(system, config)


def need_reboot(system: System, config: Config) -> str:
    """Reboot by the rules for an update, even if none is staged; say when."""
    if not config.reboots:
        return "the machine does not reboot by itself (REBOOT_STRATEGY=off); run `reboot`"
    if gates.find(system, config) is None:
        gates.write(system, gates.REQUEST, {"since": system.now()})
    return schedule(system, config)


def watch(system: System, config: Config) -> None:
    """Let the machine install a blocked version as soon as its group may start it."""
    if config.uses_etcd or config.reboot_strategy == "fleet-lock":
        _systemctl(system, "start")


def ask_cluster(system: System, config: Config, version: str) -> str | None:
    """Return why the group must not start a version, or "", or None if no cluster answers."""

    def ask() -> str | None:
        import asyncio  # large; the child's memory is freed afterwards

        from proa.machine.reboot import blocks

        return asyncio.run(blocks.exchange(system, version))

    reason: str | None = system.apart(ask) if config.uses_etcd else None
    return reason


def after_failed_boot(system: System, config: Config, *, quietly: bool) -> None:
    """Reboot for the next try or the rollback, when the cluster can spare this machine."""
    if config.uses_etcd and not quietly:
        system.run([*UNCONFINED, "--", "/usr/lib/proa/reboot", "spare"], 600)
    now(system, quietly=quietly)


def request(system: System, config: Config, by: str, *, group: bool = False) -> str:
    """Reboot as soon as the machine may, into a staged version or the running one; say when.

    It is the request of an operator, for this machine or its whole ``group``.
    """
    gates.write(system, gates.REQUEST, {"by": by, "since": system.now(), "group": group})
    _systemctl(system, "start")
    return pending(system, config)


def cancel(system: System) -> None:
    """Do not reboot for now. The next update check schedules the reboot for an update again."""
    gates.write(system, gates.REQUEST, {"cancelled": True})
    system.run(["systemctl", "stop", "--no-block", QUIET_UNIT], 60)
    _systemctl(system, "restart")


def pending(system: System, config: Config) -> str:
    """Say when the machine reboots, or what it waits for."""
    return forecast(system, config).text


def forecast(system: System, config: Config) -> Forecast:
    """Return when the machine reboots, or what it waits for."""
    if gates.read(system, gates.REQUEST).get("cancelled"):
        return Forecast("the reboot was cancelled; the next update check schedules it again")
    if gates.find(system, config) is None and not system.path(PERMISSION).exists():
        setting = "" if config.reboots else " (REBOOT_STRATEGY=off)"
        return Forecast(f"run `reboot` to start it{setting}")
    return gates.forecast(system, config)


def is_active(system: System) -> bool:
    """Return whether this machine waits for a reboot, or other machines wait for this one."""
    return any(system.path(path).exists() for path in (gates.REQUEST, gates.STATUS, PERMISSION))


def now(system: System, *, quietly: bool = False) -> bool:
    """Reboot at once in an orderly way; return whether systemd accepted the request.

    ``quietly``: if possible, start the other version without a reboot.
    """
    return begin(system, is_quiet=quietly and prepare_quiet_update(system))


def begin(system: System, *, is_quiet: bool) -> bool:
    """Begin a reboot or a prepared quiet update. Return whether systemd has accepted it."""
    target = "soft-reboot.target" if is_quiet else "reboot.target"
    # `systemctl reboot` fails while a program inhibits reboots.
    mode = "--job-mode=replace-irreversibly"
    return system.run(["systemctl", "start", "--no-block", mode, target], 60).code == 0


def prepare_quiet_update(system: System) -> bool:
    """Prepare a quiet update, or print why that is not possible and return False."""
    from proa.machine.reboot import quiet  # not at every boot

    problem = quiet.blocker(system)
    if not problem and system.run(["systemctl", "restart", QUIET_UNIT], 900).code != 0:
        problem = f"see `journalctl -u {QUIET_UNIT}`"
        system.run(["systemctl", "reset-failed", QUIET_UNIT], 60)  # the machine is still healthy
    if problem:
        print(f"a quiet update is not possible: {problem}", flush=True)
    return not problem


def _systemctl(system: System, command: str) -> None:
    result = system.run(["systemctl", command, "--no-block", UNIT], 60)
    if result.code != 0:
        raise MachineError(Code.UNEXPECTED, f"cannot {command} {UNIT}: {result.output.strip()}")
