"""Read the update settings of this machine. ``conf`` has their places, keys and values."""

from __future__ import annotations

from collections.abc import Sequence

from proa.machine.system import defaults, etcd_settings, unitfile
from proa.machine.system.errors import Code, MachineError, raise_if_sudo_helps
from proa.machine.system.machine import System
from proa.machine.update import conf
from proa.wire.record import dataclass
from proa.wire.text import printable

DISABLED = "disabled"
_CLUSTER = "/etc/proa/cluster.conf"


@dataclass(frozen=True)
class Window:
    """A time in which the machine may reboot. ``start`` is a calendar event (systemd.time(7))."""

    start: str
    seconds: float


@dataclass(frozen=True)
class Config:
    """The settings from update.conf."""

    group: str = "stable"
    server: str = DISABLED
    reboot_strategy: str = "reboot"
    quiet: bool = False
    """True if a new version starts without a reboot whenever that is possible."""
    reboot_delay: int = 300
    """Seconds that users and programs get before a reboot."""
    hook_timeout: int = 300
    """Seconds for each program in pre-reboot.d and post-reboot.d."""
    reboot_windows: Sequence[Window] = ()
    """Without any, the machine may reboot at any time."""
    reboot_problem: str = ""
    """The invalid setting that keeps the machine from rebooting by itself, or ""."""
    fleet_lock: str = ""
    """The URL of a FleetLock server."""
    machine_alias: str = ""
    health_timeout: int = 600
    """Seconds that the health check of a trial waits for the workload."""
    payload: str = "auto"
    """"auto" for the smallest download, "full" for no deltas, or "image" for the raw image."""
    download_rate: int = 0
    """Bytes per second, or 0 for no limit."""
    warnings: Sequence[str] = ()
    """Messages about values that are invalid or not supported."""
    uses_etcd: bool = False
    """Whether the machine shares its verdicts with a cluster, and follows those of the cluster."""

    @property
    def reports(self) -> bool:
        """Return whether the machine has an update server, to which it reports."""
        return self.server.lower().startswith(("http://", "https://"))

    @property
    def reboots(self) -> bool:
        """Return whether the machine reboots into a staged version by itself."""
        return self.reboot_strategy != "off"


def read(system: System) -> Config:
    """Read the settings. Invalid values are only warnings: the machine must still update."""
    values, places, warnings = _collect(system)
    problems = {key: text for key in values if (text := conf.problem(key, values[key]))}
    warnings += (f"{places[key]}: {text}" for key, text in problems.items())
    valid = {key: text for key, text in values.items() if text and key not in problems}
    strategy = "off" if "REBOOT_STRATEGY" in problems else valid.get("REBOOT_STRATEGY", "")
    if reason := defaults.why_no_reboots(system, strategy):
        warnings.append(f"{places['REBOOT_STRATEGY']}: {reason}")
        strategy = "off"
    quiet = strategy in ("", "quiet")
    if strategy == "best-effort" and etcd_settings.is_in_cloud_config(system):
        strategy = "etcd-lock"
    if strategy in ("", "best-effort", "quiet"):
        # Machines of a cluster wait for each other, so that the cluster keeps running.
        strategy = "etcd-lock" if system.path(_CLUSTER).exists() else "reboot"
    if strategy != "off" and system.path(f"/etc/systemd/system/{conf.LOCKSMITHD}").is_symlink():
        warnings.append(f"masking {conf.LOCKSMITHD} prevents no reboot; set REBOOT_STRATEGY=off")
    windows, problem = conf.windows(values)
    if strategy == "fleet-lock" and not values.get("FLEET_LOCK"):
        problem = "REBOOT_STRATEGY is fleet-lock, but FLEET_LOCK has no URL"
    if problem:
        warnings.append(f"{problem}; the machine does not reboot by itself")
    return Config(
        group=valid.get("GROUP", Config.group),
        server=values.get("SERVER") or Config.server,
        reboot_strategy=strategy,
        quiet=quiet,
        reboot_delay=int(valid.get("REBOOT_DELAY", Config.reboot_delay)),
        hook_timeout=int(valid.get("REBOOT_HOOK_TIMEOUT", 0)) or Config.hook_timeout,
        reboot_windows=tuple(Window(*window) for window in windows),
        reboot_problem=problem,
        fleet_lock=values.get("FLEET_LOCK", ""),
        machine_alias=valid.get("MACHINE_ALIAS") or system.text("/etc/hostname"),
        health_timeout=int(valid.get("HEALTH_TIMEOUT", Config.health_timeout)),
        payload=valid.get("PAYLOAD", Config.payload),
        download_rate=conf.rate(valid.get("DOWNLOAD_RATE", "")),
        warnings=tuple(map(printable, warnings)),
        uses_etcd=strategy == "etcd-lock"
        or (strategy != "fleet-lock" and system.path(_CLUSTER).exists()),
    )


def for_trial(system: System) -> Config:
    """Read the settings, or return the defaults: a trial must end even if they are unreadable."""
    try:
        return read(system)
    except (MachineError, OSError):
        return Config()


def _collect(system: System) -> tuple[dict[str, str], dict[str, str], list[str]]:
    """Return the value and the place of each key, and warnings about what is ignored."""
    values: dict[str, str] = {}
    places: dict[str, str] = {}
    warnings: list[str] = []
    for place in reversed(conf.PLACES):
        if place == conf.LOCKSMITHD:
            assignments = conf.normalized(place, unitfile.environment(system.root, place))
        else:
            try:
                assignments, ignored = conf.parse(place, system.path(place).read_bytes())
            except FileNotFoundError:
                continue
            except OSError as error:
                raise_if_sudo_helps(error)
                hint = "check that root owns it, and look for I/O errors with `journalctl -k`"
                message = f"cannot read {place}: {error.strerror}"
                raise MachineError(Code.UNEXPECTED, message, hint) from None
            warnings += (f"{place}: {text}" for text in ignored)
        values |= assignments
        places |= dict.fromkeys(assignments, place)
    return values, places, warnings
