"""Start the containers that ran before Docker did, in the order of ``depends_on``.

Docker ignores that order, tries only once, and skips what has ended cleanly at the shutdown.
``data.boot`` has recorded which containers are due.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from proa.machine.apps import containers, lock, model, readiness, standby, store
from proa.machine.apps.containers import Container
from proa.machine.apps.data import boot
from proa.machine.apps.early_checks import EarlyChecks
from proa.machine.apps.store import App, Model
from proa.machine.system import docker
from proa.machine.system.machine import System

_POLL_SECONDS = 0.2
_LONGEST_PAUSE = 60
_SETTLE_SECONDS = 60
"""The health check of the boot waits at most so long for the first attempts."""


def conditions(project: Model, name: str) -> Iterator[tuple[str, str]]:
    """Yield the services that one waits for, with their conditions. Jobs do not run again."""
    for other, need in project["services"][name].get("depends_on", {}).items():
        if other in model.jobs(project):
            yield from conditions(project, other)
        else:
            yield other, need["condition"]


def can_start(project: Model, name: str, present: Sequence[Container], waited: float) -> bool:
    """Return whether a service no longer waits for others. It never waits forever."""
    return waited > readiness.TIMEOUT or not any(
        _is_coming(container, condition)
        for other, condition in conditions(project, name)
        for container in present
        if container.service == other
    )


def _is_coming(container: Container, condition: str) -> bool:
    if container.is_due:
        return True
    if condition != "service_healthy" or not container.is_up:
        return False
    if container.status == "running" and container.health == "unhealthy":
        return container.age < readiness.GRACE_SECONDS  # it may be recovering from a power cut
    return container.status == "restarting" or container.health == "starting"


def run(system: System, log: Callable[[str], None]) -> None:
    """Start all containers that are due, and retry those that fail until none is left."""
    began = system.monotonic()
    starters = [_Starter(app, log) for app in store.all_apps(system) if app.last_stop().due]
    settle = functools.cache(lambda: system.run(["systemd-notify", "--ready"], 60))
    try:
        for starter in starters:
            starter.restore_policies()
        while starters := [starter for starter in starters if starter.step()]:
            is_waiting = any(starter.is_waiting for starter in starters)
            if not is_waiting or system.monotonic() - began > _SETTLE_SECONDS:
                settle()
            system.sleep(_POLL_SECONDS if is_waiting else 2)
    finally:
        settle()


class _Starter:
    """Starts the containers of one application."""

    def __init__(self, app: App, log: Callable[[str], None]) -> None:
        self._app = app
        self._system = app.system
        self._log = log
        self._checks = EarlyChecks(app)
        self._began = self._system.monotonic()
        self._failures: dict[str, int] = {}
        self._next_attempt: dict[str, float] = {}
        self.is_waiting = False
        """Whether a container has not had its first attempt, and soon will."""

    def restore_policies(self) -> None:
        """Undo what /usr/lib/proa/docker-settings has done to the containers that ran."""
        state = self._app.state()
        due = self._app.last_stop().due
        policies = {
            definition: model.restart_policy(revision, name)
            for revision in filter(None, map(self._app.revision, (state.current, state.trial)))
            for name, definition in model.definitions(revision).items()
        }
        ids: dict[str, list[str]] = {}
        for container in containers.find(self._app):
            if (container.id in due or container.is_job) and container.definition in policies:
                ids.setdefault(policies[container.definition], []).append(container.id)
        for policy, own in ids.items():
            docker.run(self._system, "update", f"--restart={policy}", *own)  # they may be gone

    def step(self) -> bool:
        """Start what can start now. Return whether anything was still due."""
        is_brief_standby = standby.is_brief(self._system)
        present = containers.find(self._app)
        revision = self._app.current()
        services = revision.services if revision else {}
        due = [entry for entry in present if entry.is_due and entry.service in services]
        self.is_waiting = False
        if revision is None or not due:
            return False
        now = self._system.monotonic()
        holder = lock.current_holder(self._system)
        is_changing = self._app.state().trial or (holder and holder.app == self._app.name)
        if is_changing or boot.lacks_data(self._app) or boot.must_not_run(self._app):
            self._began = now
            self.is_waiting = is_brief_standby
            return True
        awaited = model.awaited(revision.model)
        present = [self._checks.checked(c) if c.service in awaited else c for c in present]
        ready = [
            container
            for container in due
            if now >= self._next_attempt.get(container.id, now)
            if can_start(revision.model, container.service, present, now - self._began)
        ]
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start, ready))
        self.is_waiting = any(container.id not in self._failures for container in due)
        return True

    def _start(self, container: Container) -> None:
        result = docker.run(self._system, "start", container.id)
        if result.code == 0:
            self._log(f"started {container.name}")
            return
        self._failures[container.id] = failures = self._failures.get(container.id, 0) + 1
        pause = min(2**failures, _LONGEST_PAUSE)
        self._next_attempt[container.id] = self._system.monotonic() + pause
        reason = result.output.strip().partition("\n")[0]
        self._log(f"cannot start {container.name}, retrying in {pause} s: {reason}")
