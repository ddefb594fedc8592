"""Deploy new images in the reboot window: the program of ``proa-app-updates.service``.

Its timer runs it every hour, and it starts a second timer if a window needs it earlier. In each
window, it pulls the tags once. ``apps.updates`` decides what is deployed.
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from proa.machine import apps
from proa.machine.apps import cancellation, images, lock, summary, tasks, trial, updates
from proa.machine.apps.errors import FAILURES, AppError, Reporter, Unavailable
from proa.machine.apps.main import wait_for_system
from proa.machine.apps.store import App, Revision
from proa.machine.apps.updates import Choice, UpdateState
from proa.machine.cluster import app_images
from proa.machine.cluster.etcd import EtcdError
from proa.machine.reboot import app_turn
from proa.machine.system import CONFIG_TRIAL, FetchError
from proa.machine.system.machine import System, system_from_environment
from proa.machine.system.progress import ignore
from proa.machine.update import settings, windows
from proa.machine.update.settings import Config, Window
from proa.wire import apps as wire_apps
from proa.wire.apps import Outcome, Pin
from proa.wire.health import Verdict

DEFAULT_WINDOW = Window("04:00", 2 * 3600)
"""For machines that may reboot at any time."""

_USER = "auto-update"
_TIMER_SECONDS = 3600
_AGAIN_SECONDS = 300
"""While a window is open, to follow other machines and to retry after an outage."""
_SHORTEST_SECONDS = 60
_FAILURES = (*FAILURES, EtcdError, FetchError)
_log = partial(print, flush=True)
_REPORTER = Reporter(progress=ignore, note=_log)


@dataclass(frozen=True)
class Period:
    """The current or next window, in seconds since 1970."""

    opening: float
    end: float

    def contains(self, time: float) -> bool:
        return self.opening <= time <= self.end


def main() -> int:
    """Update what is due. After an error, systemd runs this again, because of the turn."""
    system = system_from_environment()
    try:
        run(system)
    except _FAILURES as error:
        _log(str(error))
        return 1
    return 0


def run(system: System) -> None:
    """Return a turn that is left, update the applications, and set the timer."""
    config = settings.read(system)
    wait_for_system(system, _REPORTER)
    if system.path(apps.TURN).exists():
        try:
            with lock.exclusive(system, lock.Holder(title=lock.RECOVERY), _REPORTER):
                trial.recover(system, _REPORTER)
        finally:
            _end_turn(system, config)
    period = next_period(system, config)
    for app in updates.enabled(system):
        before = (app.state(), updates.problem(app))
        try:
            _update_app(app, config, period)
        except _FAILURES as error:
            _log(f"{app.name}: {error}")
            if period is not None and period.contains(system.now()):
                _change(app, failure=f"the update has failed: {error}")
        if system.path(apps.TURN).exists():
            _end_turn(system, config)
        if (app.state(), updates.problem(app)) != before:
            summary.report_soon(system)
    if period is not None and updates.enabled(system):
        _set_timer(system, seconds_until_next_run(period, system.now()))


def next_period(system: System, config: Config) -> Period | None:
    """Return the window that is open or opens next, or None if there is no valid one."""
    if config.reboot_problem:
        return None
    periods = [
        Period(opening, opening + window.seconds)
        for window in config.reboot_windows or (DEFAULT_WINDOW,)
        if (opening := windows.opening(system, [window])) is not None
    ]
    return min(periods, key=lambda period: period.opening, default=None)


def seconds_until_next_run(period: Period, now: float) -> int:
    """Return when to run again. A short window gets several runs, too."""
    if now < period.opening:
        return math.ceil(period.opening - now)
    pause = max(_SHORTEST_SECONDS, min(_AGAIN_SECONDS, (period.end - period.opening) / 4))
    return math.ceil(max(1, min(pause, period.end - now + 2)))


def _set_timer(system: System, seconds: int) -> None:
    unit = f"{apps.UPDATES}-soon"
    system.run(["systemctl", "stop", f"{unit}.timer"], 60)
    if seconds < 2 * _TIMER_SECONDS:
        timer = (f"--on-active={seconds}s", "--timer-property=AccuracySec=1s")
        start = ("systemctl", "start", "--no-block", f"{apps.UPDATES}.service")
        system.output("systemd-run", "--quiet", "--collect", f"--unit={unit}", *timer, *start)


def _end_turn(system: System, config: Config) -> None:
    """Give the turn back, after the next machine can know the verdict."""
    for app in updates.enabled(system):
        with contextlib.suppress(*FAILURES):  # a full disk must not stop the whole group
            _exchange(app)
    app_turn.release(system, config)


def _update_app(app: App, config: Config, period: Period | None) -> None:
    system = app.system
    if app.state().trial:  # the end of that change runs this program again
        return
    state, current = _exchange(app)
    if period is None:
        _change(app, failure=config.reboot_problem or "the reboot window never opens")
        return
    if system.path(CONFIG_TRIAL).exists():  # two changes at once cannot be judged
        return
    is_due = period.contains(system.now()) and state.asked != period.opening
    if is_due and not updates.newer(state.verdicts.good, state, current):
        state = _ask_registries(app, current, period)
    if not _has_work(state, current, period, system.now()):
        return
    until = period.end if period.contains(system.now()) else system.now() + _AGAIN_SECONDS
    if blocker := app_turn.take(system, config, app.name, until):
        _log(f"{app.name}: the update waits: {blocker}")
        _change(app, failure=f"the update waits: {blocker}")
        return
    holder = lock.Holder(title=f"the automatic update of {app.name}", app=app.name)
    with lock.exclusive(system, holder, _REPORTER):
        trial.recover(system, _REPORTER)
        state, current = _exchange(app)  # the machines before this one have added their verdicts
        is_allowed = current.settings.auto_update and not system.path(CONFIG_TRIAL).exists()
        if is_allowed and _has_work(state, current, period, system.now()):
            with cancellation.allowed(system, holder):
                _perform(app, state, current, period)


def _has_work(state: UpdateState, current: Revision, period: Period, now: float) -> bool:
    """Return whether to change an application. The return from a bad update needs no window."""
    may_update = period.contains(now) and state.tried != period.opening
    is_outdated = may_update and bool(updates.wanted(state, current))
    return is_outdated or updates.reason_to_roll_back(state, current, now) is not None


def _exchange(app: App) -> tuple[UpdateState, Revision]:
    """Add what the history and the cluster know to the state. Return it with the revision."""
    current = tasks.running(app)
    state = updates.with_history(updates.read(app), current, app.revisions(), app.system.now())
    updates.save(app, state)  # the cluster may not answer
    state = replace(
        state, verdicts=app_images.exchange(app.system, app.name, state.verdicts, current)
    )
    updates.save(app, state)
    return state, current


def _ask_registries(app: App, current: Revision, period: Period) -> UpdateState:
    """Pull each tag. Docker first asks for its digest, which does not count as a pull."""
    platforms = {
        pin.name: current.services[name].get("platform", "") for name, pin in current.images.items()
    }
    newest = {}
    failures = []
    for name in updates.tags(current):
        try:
            newest[name] = Choice(
                images.pull_tag(app.system, name, platforms[name]), app.system.now()
            )
        except FAILURES as error:
            _log(f"{app.name}: {error}")
            failures.append(error)
    if any(isinstance(error, Unavailable) for error in failures):
        # Images may need each other, so none is deployed without the answers for the others.
        return _change(app, newest={}, failure=str(failures[0]))
    failure = str(failures[0]) if failures else ""
    return _change(app, newest=newest, asked=period.opening, failure=failure)


def _perform(app: App, state: UpdateState, current: Revision, period: Period) -> None:
    """Deploy new images, or roll back those that another machine has rejected."""
    now = app.system.now()
    if rejection := updates.reason_to_roll_back(state, current, now):
        _change(app, updated=0)  # once, even if the previous revision does not work any more
        outcome = tasks.rollback(app, 0, _REPORTER)
        reason = f"the update was bad on {rejection.machine}: {rejection.reason}"
        failure = reason if outcome.is_good else tasks.explain(app, outcome)
        _change(app, revision=app.state().current, failure=failure)
    else:
        pins = updates.wanted(state, current)
        images.provide(app.system, pins, _REPORTER)  # an outage is retried in this window
        _change(app, tried=period.opening, failure="the update was interrupted")
        try:
            outcome = tasks.update(app, pins, _USER, _REPORTER)
        except AppError as error:  # nothing has changed
            _change(app, failure=f"the update was refused: {error.message}")
            raise
        _record(app, state, pins, outcome, period)
    _log(wire_apps.summary(outcome))


def _record(
    app: App, before: UpdateState, pins: dict[str, Pin], outcome: Outcome, period: Period
) -> None:
    """Save the result of an update. The images of a bad one are in the history."""
    now = app.system.now()
    reason = tasks.explain(app, outcome)
    if not outcome.is_good:
        newest = {**before.newest, **{name: Choice(pin, now) for name, pin in pins.items()}}
        failure = "" if outcome.verdict is Verdict.BAD else f"the update is inconclusive: {reason}"
        _change(app, newest=newest, failure=failure)
        return
    good = dict(before.verdicts.good)
    asked = before.asked
    for name, pin in pins.items():
        if name not in good or good[name].pin != pin:
            good[name] = Choice(pin, now)
        elif now - good[name].time < updates.RECENT_SECONDS:
            asked = period.opening  # another machine has just done that for the whole cluster
    _change(
        app,
        verdicts=replace(before.verdicts, good=good),
        asked=asked,
        tried=0,
        updated=outcome.revision,
        revision=outcome.revision,
        failure="",
    )


def _change(app: App, **values: Any) -> UpdateState:
    state = replace(updates.read(app), **values)
    updates.save(app, state)
    return state
