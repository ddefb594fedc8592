"""Restart the containers of applications that hang, and the proxy. ``apps.hangs`` decides.

This does not wait for the deployment of another application. While a service restarts, the proxy
retries its requests.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Sequence
from dataclasses import asdict, replace

from proa.machine.apps import (
    containers,
    departure,
    engine,
    hangs,
    health_keys,
    incidents,
    lock,
    model,
    processes,
    requests,
    roles,
    store,
)
from proa.machine.apps.containers import Container
from proa.machine.apps.errors import FAILURES
from proa.machine.apps.hangs import Action, Check, Memory, Sample
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import liveness, proxy
from proa.machine.containers import engines
from proa.machine.system import disk_alarm, docker
from proa.machine.system.machine import System
from proa.machine.update import observation
from proa.wire.apps import known_fields

_FILE = "/run/proa/hangs.json"
_RESTART_SECONDS = 900
_FORGET_SECONDS = 3600


def run(system: System) -> None:
    """Take a sample of each container, and restart those that hang."""
    if not docker.is_active(system) or system.has_job("proa-health.service"):
        return
    look = _Round(system)
    served = []
    try:
        for app in store.all_apps(system):
            try:
                if (revision := app.current()) and not departure.is_due(app):
                    served += [app] if revision.routes else []
                    look.check(app, revision)
            except (*FAILURES, ValueError, KeyError) as error:  # one may have damaged files
                print(f"{app.name}: {error}")
        look.check_proxy(served)
    finally:
        look.save()


class _Round:
    """One look at all containers."""

    def __init__(self, system: System) -> None:
        self._system = system
        saved = json.loads(system.text(_FILE, "{}"))
        self._last = {key: Memory(**known_fields(Memory, row)) for key, row in saved.items()}
        # A container that is not seen once, because Docker does not answer, has still worked.
        recent = system.monotonic() - _FORGET_SECONDS
        self._next = {key: memory for key, memory in self._last.items() if memory.time > recent}
        self._failed_checks = observation.load(system).failed_checks
        self._is_disk_full = bool(disk_alarm.cause(system))

    def save(self) -> None:
        rows = {key: asdict(memory) for key, memory in self._next.items()}
        self._system.files.replace(self._system.path(_FILE), json.dumps(rows), 0o600)

    def check_proxy(self, served: Sequence[App]) -> None:
        system = self._system
        inspected = served and engine.inspect(system, f"containers/{proxy.CONTAINER}/json")
        if not inspected:
            return
        state = inspected["State"]
        sample = Sample(
            run=str(state["Pid"]),
            check=Check.FAILS if liveness.is_silent(system) else Check.PASSES,
            is_running=state["Status"] == "running",
            is_proven=True,
            is_suspended=any(p.is_suspended for p in processes.find(system, state["Pid"])),
            is_disk_full=self._is_disk_full,
        )
        container = Container(
            id=inspected["Id"], name=proxy.CONTAINER, service="the proxy", pid=state["Pid"]
        )
        self._treat(served, container, sample)

    def check(self, app: App, revision: Revision) -> None:
        present = [c for c in containers.find(app) if c.definition and not c.is_job]
        present = [container for container in present if container.service in revision.services]
        samples = {container.id: self._sample(app, revision, container) for container in present}
        ready = {c.service for c in present if _is_ready(c, samples[c.id])} | app.finished()
        for container in present:
            lacks = bool(_needed(revision, container.service) - ready)
            together = model.restarted_with(revision.model, [container.service])
            followers = [
                other
                for other in present
                if other.service in together - {container.service} and other.status == "running"
            ]
            sample = replace(samples[container.id], lacks_dependency=lacks)
            self._treat([app], container, sample, followers)

    def _sample(self, app: App, revision: Revision, container: Container) -> Sample:
        system = self._system
        name = container.service
        own = processes.find(system, container.pid)
        # The file of a revision is written for the last time when that has its verdict.
        judged = (app.directory / f"revisions/{revision.number}.json").stat().st_mtime
        sample = Sample(
            run=str(container.pid),
            check=Check.UNKNOWN,
            is_running=container.status == "running",
            is_proven=revision.time <= system.now() - container.age <= judged,
            is_suspended=processes.are_suspended(own),
            is_disk_full=self._is_disk_full,
        )
        if roles.is_database(name, revision.services[name]) or any(p.is_database for p in own):
            sample = replace(
                sample,
                is_database=True,
                is_recovering=any(processes.is_recovering(system, process) for process in own),
                cpu=sum(process.cpu for process in own),
                transferred=sum(processes.transferred(system, process) for process in own),
            )
        if sample.is_running and not sample.is_suspended and not _is_busy([app]):
            sample = replace(sample, check=self._ask(app, revision, container))
        if not sample.is_running or sample.check is Check.PASSES:
            return sample
        return replace(
            sample,
            is_suspended=any(process.is_suspended for process in own),
            has_command=_has_command(system, container),
        )

    def _ask(self, app: App, revision: Revision, container: Container) -> Check:
        system = self._system
        if container.health == "starting":
            return Check.UNKNOWN
        if container.health == "unhealthy":  # Docker's last check may be long ago
            inspected = engine.inspect(system, f"containers/{container.id}/json")
            if inspected and engines.DOCKER.check_health(system, inspected).code != 0:
                return Check.FAILS
        last = self._last.get(container.id, Memory())
        has_worked = last.has_worked and last.run == str(container.pid)
        if has_worked and health_keys.guard(app.name) not in self._failed_checks:
            return Check.PASSES
        # Without the proxy, so that only the service is to blame.
        routes = [route for route in revision.routes if route.service == container.service]
        for route, address in proxy.addresses(app, routes).items():
            status = requests.status(address, route, requests.target(revision, route)[0])
            if status is None or status >= 500:
                return Check.FAILS
        return Check.PASSES

    def _treat(
        self,
        apps: Sequence[App],
        container: Container,
        sample: Sample,
        followers: Sequence[Container] = (),
    ) -> None:
        system = self._system
        last = self._last.get(container.id, Memory())
        with lock.restarting(system):
            sample = replace(sample, is_busy=_is_busy(apps))
            action, memory = hangs.decide(last, sample, system.monotonic())
            self._next[container.id] = memory
            if action is Action.NONE or _pid(system, container) != container.pid:
                return  # the owner may have stopped it meanwhile
            text = _describe(container.service, sample, action)
            for app in apps:
                incidents.record(app, incidents.Kind.HUNG, container.service, text)
            print(f"{container.name}: {text}", flush=True)
            # A stopped process could not shut down cleanly.
            for process in processes.find(system, container.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGCONT)
            if action is Action.RESTART:
                for each in (container, *followers):
                    docker.output(system, "restart", each.id, seconds=_RESTART_SECONDS)
                self._next[container.id] = hangs.after_restart(memory, str(_pid(system, container)))


def _pid(system: System, container: Container) -> int:
    """Return the first process of a container, or 0 unless it runs."""
    inspected = engine.inspect(system, f"containers/{container.id}/json")
    is_running = inspected and inspected["State"]["Status"] == "running"
    return int(inspected["State"]["Pid"]) if is_running else 0


def _has_command(system: System, container: Container) -> bool:
    """Return whether `docker exec` runs anything in a container but its health check."""
    inspected = engine.inspect(system, f"containers/{container.id}/json")
    if not inspected:
        return False
    check = (inspected["Config"].get("Healthcheck") or {}).get("Test") or []
    for name in inspected.get("ExecIDs") or ():
        if (found := engine.inspect(system, f"exec/{name}/json")) and found["Running"]:
            process = found["ProcessConfig"]
            if [process["entrypoint"], *(process["arguments"] or ())][-1:] != check[-1:]:
                return True
    return False


def _is_busy(apps: Sequence[App]) -> bool:
    busy = health_keys.busy(apps[0].system)
    return any(app.name in busy or app.state().trial for app in apps)


def _is_ready(container: Container, sample: Sample) -> bool:
    return container.has_finished or (sample.check is Check.PASSES and not sample.is_recovering)


def _needed(revision: Revision, name: str) -> set[str]:
    """Return the services without which one may fail. Many files do not name their database."""
    needed = model.dependencies(revision.model, [name]) - model.jobs(revision.model)
    databases = {
        other for other, service in revision.services.items() if roles.is_database(other, service)
    }
    if name not in databases:
        needed |= databases - model.jobs(revision.model)
    return {other for other in needed if model.replicas(revision.services[other])}


def _describe(service: str, sample: Sample, action: Action) -> str:
    fault = "was suspended by a signal" if sample.is_suspended else "kept failing its check"
    cure = "restarted" if action is Action.RESTART else "resumed"
    return f"{service} {fault}, so Proa {cure} it"
