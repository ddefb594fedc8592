"""What this machine itself waits for before a reboot: its scripts, a window, and its users."""

from __future__ import annotations

import contextlib
import enum
import json
import os
import pwd
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from proa.machine import apps
from proa.machine.cloudconfig import first_boot
from proa.machine.system.machine import System, running
from proa.machine.update import progress, trial, windows
from proa.machine.update.arguments import Arguments
from proa.machine.update.settings import Config
from proa.machine.update.state import Store
from proa.machine.update.trial import Phase
from proa.wire.record import dataclass

REQUEST = "/run/proa/reboot-request.json"
"""A request to reboot. Without an operator's name, it follows the rules for an update."""
STATUS = progress.REBOOT
WARNED = "/run/proa/reboot-warned.json"
"""The users and programs that were warned, and at which uptime."""

# They get the same time as other users. Waiting for an answer could prevent all updates.
_UNKNOWN_USERS = "unknown users (systemd-logind does not answer)"


@dataclass(frozen=True)
class Reboot:
    """A reboot that is pending: its versions, and since when, in seconds since 1970.

    ``by`` is the operator who has requested it, for this machine or its whole ``group``. It is ""
    for an update. The next version is ``forced`` if it starts despite failures in the group.
    With ``arguments``, the machine has new kernel arguments to try.
    """

    running: str
    next: str
    since: float
    by: str = ""
    group: bool = False
    forced: bool = False
    arguments: bool = False
    app: str = ""
    """If set, the machine needs the turn only to update this application."""

    @property
    def is_update(self) -> bool:
        return self.next != self.running and not self.by

    @property
    def waits_for_trial(self) -> bool:
        """An operator may want to see whether the machine boots with a configuration on trial."""
        return self.group or not self.by


class RebootWaitKind(enum.StrEnum):
    """The reasons to wait that need their own handling."""

    COUNTDOWN = "countdown"  # users and programs were warned, and have time left
    CONFIGURATION_ON_TRIAL = "configuration on trial"
    LAST_COPY = "last copy"  # no other machine has a healthy copy of an application
    OTHER = "other"


@dataclass(frozen=True)
class Wait:
    """Why the machine does not reboot yet."""

    reason: str
    seconds: float = 10.0
    """How long to wait before checking again."""
    since: float = 0
    """When the reason began, in seconds since 1970, or 0."""
    from_blocker: bool = False
    """True for the results of :func:`blocker`, which any command can check for itself."""
    kind: RebootWaitKind = RebootWaitKind.OTHER


@dataclass(frozen=True)
class Forecast:
    """When the machine reboots, or what it waits for."""

    text: str
    time: float = 0
    """When the reboot begins, in seconds since 1970, or 0 if that is not known."""


ON_TRIAL = Wait("a configuration is on trial", kind=RebootWaitKind.CONFIGURATION_ON_TRIAL)


def find(system: System, config: Config) -> Reboot | None:
    """Return the reboot that is pending, or None."""
    request = read(system, REQUEST)
    if request.get("cancelled") or not (config.reboots or request.get("by")):
        return None
    version = str(running(system).version)
    candidate = Store(system).load().candidate
    staged = candidate if trial.Trial(system).phase is Phase.STAGED else None
    arguments = Arguments(system)
    are_due = arguments.are_due
    if not (request or are_due) and (staged is None or staged.kind != "update"):
        return None
    since = staged.time if staged is not None else arguments.changed_at if are_due else system.now()
    return Reboot(
        running=version,
        next=staged.version if staged is not None else version,
        since=float(request.get("since", since)),
        by=str(request.get("by", "")),
        group=bool(request.get("group")),
        forced=staged is not None and staged.forced,
        arguments=are_due,
    )


def forecast(system: System, config: Config) -> Forecast:
    """Return when the pending reboot begins, or what it waits for."""
    pending = find(system, config)
    wait = blocker(system, config, pending) if pending else None
    wait = wait or _wait_of_service(system, pending)
    if wait is None:
        if pending is None or pending.is_update:
            return Forecast("it starts now", _end_of_countdown(system, config))
        takes_turns = config.uses_etcd or config.reboot_strategy == "fleet-lock"
        return Forecast(f"the machine reboots {'when it gets its turn' if takes_turns else 'now'}")
    if wait.kind is RebootWaitKind.COUNTDOWN:
        return Forecast(wait.reason, _end_of_countdown(system, config))
    minutes = int((system.now() - wait.since) / 60)
    duration = f" (for {minutes} min)" if wait.since and minutes else ""
    return Forecast(f"waiting: {wait.reason}{duration}")


def _wait_of_service(system: System, pending: Reboot | None) -> Wait | None:
    """Return what ``proa-reboot.service`` waits for, unless it has not noticed a change yet."""
    shown = read(system, STATUS)
    if not shown.get("reason") or shown.get("local"):
        return None
    is_overruled = pending is not None and not pending.waits_for_trial
    if is_overruled and shown.get("kind") == RebootWaitKind.CONFIGURATION_ON_TRIAL:
        return None
    return Wait(str(shown["reason"]), since=float(shown.get("since", 0)))


def _end_of_countdown(system: System, config: Config) -> float:
    """Return when all warned users have had their time, in seconds since 1970."""
    ends = (at + config.reboot_delay - system.uptime for at in read(system, WARNED).values())
    return system.now() + float(max([0, *ends]))


def blocker(system: System, config: Config, reboot: Reboot) -> Wait | None:
    """Return why this machine must not reboot now. An operator's request skips window and users."""
    if reboot.waits_for_trial and first_boot.is_unfinished(system):
        return Wait(first_boot.REASON, 5, from_blocker=True)
    with contextlib.suppress(PermissionError):  # every user may ask for the status
        if read(system, apps.BUSY).get("is_move"):
            return Wait("an application is being moved", 5, from_blocker=True)
    if reboot.waits_for_trial and system.path(apps.BUSY).exists():
        return Wait("an application is being changed", 5, from_blocker=True)
    if system.path(apps.TURN).exists():  # a machine has only one place in the queue
        return Wait("an application is being updated", 5, from_blocker=True)
    if reboot.by:
        return None
    if config.reboot_problem:
        return Wait(config.reboot_problem, 60, from_blocker=True)
    if config.reboot_windows:
        opening = windows.opening(system, config.reboot_windows)
        if opening is None:
            return Wait("its reboot window never opens", 60, from_blocker=True)
        if opening > system.now():
            when = time.strftime("%a %Y-%m-%d %H:%M", time.localtime(opening))
            seconds = min(opening - system.now(), 60)
            return Wait(f"its reboot window opens on {when}", seconds, from_blocker=True)
    return _users(system, config, "A system update" if reboot.is_update else "A reboot")


def _users(system: System, config: Config, what: str) -> Wait | None:
    """Give users and programs time to finish. Each is warned when the machine could reboot."""
    warned = read(system, WARNED)
    users = {*_logged_in(system), *_inhibitors(system)}
    if new := users - warned.keys():
        warned = {**warned, **dict.fromkeys(new, system.uptime)}
        write(system, WARNED, warned)
        _warn(system, f"{what} starts in {_minutes(config.reboot_delay)} and ends your session.")
    left = max((warned[name] + config.reboot_delay - system.uptime for name in users), default=0)
    if left <= 0:
        return None
    reason = f"it starts in {_minutes(left)}; in use by {', '.join(sorted(users))}"
    # Check often at first: the session that has started the update may end right away.
    seconds = min(left, 1 + config.reboot_delay - left, 10)
    return Wait(reason, seconds, from_blocker=True, kind=RebootWaitKind.COUNTDOWN)


def _minutes(seconds: float) -> str:
    return f"{-(-seconds // 60):.0f} min"


def _logged_in(system: System) -> set[str]:
    """Return the users with a terminal. logind does not know the terminals of SSH sessions."""
    sessions = _ask_logind(system, "loginctl", "list-sessions", "--json=short")
    if sessions is None:
        on_consoles = {_UNKNOWN_USERS}
    else:
        on_consoles = {session["user"] for session in sessions if _has_typed(system, session)}
    return on_consoles.union(map(_user_name, _terminals(system).values()))


def _has_typed(system: System, session: Mapping[str, Any]) -> bool:
    """Return whether a session has had input on its terminal. An automatic login has had none."""
    if not session.get("tty"):
        return False
    try:
        terminal = system.path(f"/dev/{session['tty']}").stat()
    except OSError:
        return False
    # A login and a logout change the terminal's owner, which sets ctime. Input sets only atime.
    return terminal.st_uid == session["uid"] and terminal.st_atime > terminal.st_ctime


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _terminals(system: System) -> dict[Path, int]:
    """Return the pseudo terminals with their owners, except for the console of a container."""
    console = system.path("/dev/console")
    used = console.stat().st_rdev if console.exists() else -1
    owners = {}
    for path in system.path("/dev/pts").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError):  # its session has just ended
            if (terminal := path.stat()).st_rdev != used:
                owners[path] = terminal.st_uid
    return owners


def _inhibitors(system: System) -> set[str]:
    """Return the programs that do not want a reboot now, with their reasons."""
    name = "org.freedesktop.login1"
    call = ("busctl", "--json=short", "call", name, f"/{name.replace('.', '/')}", f"{name}.Manager")
    answer = _ask_logind(system, *call, "ListInhibitors")
    if answer is None:
        return {_UNKNOWN_USERS}
    return {
        f"{who} ({why})"
        for what, who, why, mode, *_ in answer["data"][0]
        if "shutdown" in what.split(":") and mode.startswith("block")
    }


def _ask_logind(system: System, *command: str) -> Any:
    """Return the JSON that a command prints, or None if it fails."""
    result = system.run(command, 60)
    return _parsed(result.output) if result.code == 0 else None


def _warn(system: System, message: str) -> None:
    """Write to the terminals of all users."""
    text = f"\r\n\a{message} To prevent it, run `sudo proactl reboot --cancel`.\r\n"
    for terminal in _terminals(system):
        with contextlib.suppress(OSError):  # also if the terminal is stopped
            file = os.open(terminal, os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
            try:
                os.write(file, text.encode())
            finally:
                os.close(file)


def show(system: System, wait: Wait | None) -> None:
    """Let `proactl status` show the reason."""
    if wait is None:
        system.path(STATUS).unlink(missing_ok=True)
    else:
        shown = {
            "reason": wait.reason,
            "since": wait.since,
            "local": wait.from_blocker,
            "kind": wait.kind,
        }
        write(system, STATUS, shown)


def _parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return None


def read(system: System, path: str) -> Mapping[str, Any]:
    """Return a JSON object from a file, or an empty one."""
    value = _parsed(system.text(path))
    return value if isinstance(value, dict) else {}


def write(system: System, path: str, value: Mapping[str, object]) -> None:
    """Write a JSON object to a file that is lost in a reboot."""
    system.run_dir.mkdir(parents=True, exist_ok=True)
    system.path(path).write_text(json.dumps(value))
