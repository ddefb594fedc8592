"""Check for updates as often as the server asks, with timers next to ``proa-update.timer``.

They run only while that timer does, and only if the owner has not changed its schedule.
"""

from __future__ import annotations

import os

from proa.machine.system.machine import System

TIMER = "proa-update.timer"
SHORTEST = 5
LONGEST = 45 * 60
RETRY_SECONDS = 120
_AFTER_BOOT = range(SHORTEST, 55)
_EVERY = "proa-update-every@"
_ONCE = "proa-update-in@"


def trigger(system: System) -> str:
    """Return the name of the timer that has started the running check, or "" if it is not ours.

    $TRIGGER_UNIT does not tell: systemd keeps its first value for all later starts of a service.
    """
    command = ["systemctl", "list-units", "--state=running", "--plain", "--no-legend", "--full"]
    output = system.run([*command, f"{_EVERY}*.timer", f"{_ONCE}*.timer"], 60).output
    return next((word for word in output.split() if word.startswith((_EVERY, _ONCE))), "")


def retry_seconds(system: System) -> int:
    """Return when to repeat a check without an answer. The jitter adds up, so this grows."""
    last = trigger(system).partition("@")[2].removesuffix(".timer")
    return max(int(last) if last.isdecimal() else 0, RETRY_SECONDS)


def delays(interval: int) -> range:
    """Return the seconds that may pass until the next check: up to 10 % more than ``interval``."""
    seconds = min(max(interval, SHORTEST), LONGEST)
    return range(seconds, seconds + seconds // 10 + 1)


def follow(system: System, interval: int | None, *, once: bool = False) -> None:
    """Check every ``interval`` seconds, or ``once`` after that time. None ends these checks."""
    is_default, active = _timers(system)
    names = []
    if is_default and interval is not None:
        names = [f"{_ONCE if once else _EVERY}{seconds}.timer" for seconds in delays(interval)]
    if not once and len(active) == 1 and active[0] in names:
        return
    if active:
        system.run(["systemctl", "stop", *active], 60)
    if names:
        timer = names[int.from_bytes(os.urandom(4)) % len(names)]
        system.run(["systemctl", "start", timer], 60)


def after_boot(system: System) -> None:
    """Check within a minute, at a random time, because many machines may have booted together."""
    follow(system, _AFTER_BOOT[int.from_bytes(os.urandom(4)) % len(_AFTER_BOOT)], once=True)


def has_default_schedule(system: System) -> bool:
    """Return whether the owner has neither stopped nor changed the main timer."""
    return _timers(system)[0]


def _timers(system: System) -> tuple[bool, list[str]]:
    """Return whether the main timer runs with the release's schedule, and the other active ones."""
    show = ["systemctl", "show", "--property=Id,ActiveState,FragmentPath,DropInPaths"]
    shown = system.run([*show, TIMER, f"{_EVERY}*.timer", f"{_ONCE}*.timer"], 60).output
    units = (dict(_properties(block)) for block in shown.split("\n\n"))
    active = {unit.get("Id", ""): unit for unit in units if unit.get("ActiveState") == "active"}
    main = active.get(TIMER, {})
    # A drop-in for CoreOS's update-engine.service ends up here too, and may only set a proxy.
    changed = any(_sets_timer(system, path) for path in main.get("DropInPaths", "").split())
    is_default = main.get("FragmentPath", "").startswith("/usr/lib/") and not changed
    return is_default, [name for name in active if name.startswith((_EVERY, _ONCE))]


def _sets_timer(system: System, drop_in: str) -> bool:
    try:
        return "[Timer]" in system.text(drop_in)
    except OSError:
        return True  # it may have the owner's schedule


def _properties(block: str) -> list[tuple[str, str]]:
    return [line.partition("=")[::2] for line in block.splitlines()]
