"""Read the update settings of this machine.

As on CoreOS, the first file that sets a key wins. The files have ``KEY=value`` lines, as in a
shell.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from proa.machine.system import defaults
from proa.machine.system.assignments import assignments
from proa.machine.system.machine import System

FILES = ("/etc/proa/update.conf", "/etc/coreos/update.conf", "/usr/share/proa/update.conf")
DISABLED = "disabled"
_CLUSTER = "/etc/proa/cluster.conf"
_ETCD = "/run/systemd/system/etcd.service.d/20-cloudinit.conf"
"""The settings of a member of etcd that was set up with ``coreos.etcd2``."""
WINDOW_KEYS = ("REBOOT_WINDOW_START", "REBOOT_WINDOW_LENGTH", "REBOOT_WINDOWS")
PAYLOADS = ("auto", "full", "image")

STRATEGIES = ("reboot", "quiet", "etcd-lock", "fleet-lock", "off")

# Go's durations, as in locksmith.
_DURATION = re.compile(r"(?:[0-9]{1,9}(?:\.[0-9]{1,9})?(?:h|ms|m|s)){1,4}", re.ASCII)
_UNITS = {"h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_RATE = re.compile(r"([0-9]{1,12})([KMG]?)", re.ASCII)


@dataclass(frozen=True)
class Window:
    """A time in which the machine may reboot. ``start`` is a calendar event (systemd.time(7))."""

    start: str
    seconds: float


@dataclass(frozen=True)
class Config:
    """The settings. ``reboot_delay`` and ``health_timeout`` are in seconds.

    With ``quiet``, the machine starts a new version without a reboot if that is possible.

    Without ``reboot_windows``, the machine may reboot at any time. ``reboot_problem`` is why it
    must not reboot by itself, because a setting is invalid. ``fleet_lock`` is a URL.
    ``payload`` is what may be downloaded: ``auto`` for the smallest, ``full`` for no deltas, or
    ``image`` for the raw image. ``download_rate`` is in bytes per second, and 0 means no limit.
    ``warnings`` tell the owner about values that are invalid or not supported.
    """

    group: str = "stable"
    server: str = DISABLED
    reboot_strategy: str = "reboot"
    quiet: bool = False
    reboot_delay: int = 300
    reboot_windows: Sequence[Window] = ()
    reboot_problem: str = ""
    fleet_lock: str = ""
    machine_alias: str = ""
    health_timeout: int = 600
    payload: str = "auto"
    download_rate: int = 0
    warnings: Sequence[str] = ()
    uses_etcd: bool = False
    """Whether the machine shares its verdicts with a cluster, and follows those of the cluster."""

    @property
    def reboots(self) -> bool:
        """Return whether the machine reboots into a staged version by itself."""
        return self.reboot_strategy != "off"


def read(system: System) -> Config:
    """Read the settings. Invalid values are only warnings: the machine must still update."""
    assigned: dict[str, tuple[str, str]] = {}  # value and file by key
    for name in reversed(FILES):
        assigned |= {key: (text, name) for key, text in assignments(system.text(name)).items()}
    default, warnings = Config(), []

    def value(key: str) -> str:
        return assigned.get(key, ("", ""))[0]

    def warn(key: str, problem: str) -> None:
        text, name = assigned[key]
        warnings.append(f"{name}: {key}={text} {problem}")

    def seconds(key: str, default: int) -> int:
        text = value(key)
        if text.isascii() and text.isdigit() and int(text) <= 86400:
            return int(text)
        if text:
            warn(key, f"is not a number of seconds up to 86400; using {default}")
        return default

    strategy = value("REBOOT_STRATEGY")
    if strategy in ("best-effort", "etcd-lock") and defaults.is_kept(system, "reboots"):
        kept = f"{defaults.KEPT}/reboots"
        warn("REBOOT_STRATEGY", f"means off, as in the first release; to use it, delete {kept}")
        strategy = "off"
    quiet = strategy in ("", "quiet")
    if strategy == "best-effort" and system.path(_ETCD).exists():
        strategy = "etcd-lock"
    if strategy in ("", "best-effort", "quiet"):
        # Machines of a cluster wait for each other, so that the cluster keeps running.
        strategy = "etcd-lock" if system.path(_CLUSTER).exists() else "reboot"
    if strategy not in STRATEGIES:
        warn("REBOOT_STRATEGY", f"is not one of {', '.join(STRATEGIES)}; using off")
        strategy = "off"
    windows, problem = _windows({key: value(key) for key in WINDOW_KEYS})
    if strategy == "fleet-lock" and not value("FLEET_LOCK"):
        problem = "REBOOT_STRATEGY is fleet-lock, but FLEET_LOCK has no URL"
    if problem:
        warnings.append(f"{problem}; the machine does not reboot by itself")
    payload = value("PAYLOAD") or default.payload
    if payload not in PAYLOADS:
        warn("PAYLOAD", f"is not one of {', '.join(PAYLOADS)}; using {default.payload}")
        payload = default.payload
    rate = _rate(value("DOWNLOAD_RATE"))
    if rate is None:
        warn("DOWNLOAD_RATE", "is not a rate of at least 1024 bytes per second, such as 500K or 2M")
    return Config(
        group=value("GROUP") or default.group,
        server=value("SERVER") or default.server,
        reboot_strategy=strategy,
        quiet=quiet,
        reboot_delay=seconds("REBOOT_DELAY", default.reboot_delay),
        reboot_windows=windows,
        reboot_problem=problem,
        fleet_lock=value("FLEET_LOCK"),
        machine_alias=value("MACHINE_ALIAS") or system.text("/etc/hostname"),
        health_timeout=seconds("HEALTH_TIMEOUT", default.health_timeout),
        payload=payload,
        download_rate=rate or 0,
        warnings=tuple(warnings),
        uses_etcd=strategy == "etcd-lock"
        or (strategy != "fleet-lock" and system.path(_CLUSTER).exists()),
    )


def _windows(values: Mapping[str, str]) -> tuple[tuple[Window, ...], str]:
    """Return the reboot windows, and what is wrong with them.

    ``REBOOT_WINDOWS`` has several, such as ``Sat 02:00 Europe/Berlin +2h; Mon..Fri 04:00 +30m``.
    """
    start, length, several = (values[key] for key in WINDOW_KEYS)
    if bool(start) != bool(length):
        return (), "REBOOT_WINDOW_START and REBOOT_WINDOW_LENGTH need each other"
    texts = [text for text in several.split(";") if text.strip()]
    pairs = [(start, length)] if start else []
    pairs += [(text.rpartition("+")[0], text.rpartition("+")[2]) for text in texts]
    windows = tuple(Window(begin.strip(), _duration(end.strip())) for begin, end in pairs)
    for window, (begin, end) in zip(windows, pairs, strict=True):
        if not window.start or window.start.startswith("-") or not window.seconds:
            return (), f"the reboot window {begin.strip()} +{end.strip()} is invalid".replace(
                "  ", " "
            )
    return windows, ""


def _duration(text: str) -> float:
    """Return a duration like ``1h30m`` in seconds, or 0 if it is invalid."""
    if not _DURATION.fullmatch(text):
        return 0
    return sum(float(n) * _UNITS[unit] for n, unit in re.findall(r"([0-9.]+)(h|ms|m|s)", text))


def _rate(text: str) -> int | None:
    """Return bytes per second, 0 for no limit, or None if the text is invalid."""
    match = _RATE.fullmatch(text)
    if not text or text == "0":
        return 0
    if match is None:
        return None
    rate = int(match[1]) << {"": 0, "K": 10, "M": 20, "G": 30}[match[2]]
    return rate if rate >= 1024 else None
