"""Switch the containers of an application to a revision, without losing a request.

A switch looks only at what runs, so it can start from any state: the previous revision, a failed
one, or whatever a power cut has left.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from http import HTTPStatus

from proa import reserve
from proa.machine.apps import (
    addresses,
    cancellation,
    compose,
    containers,
    departure,
    early_checks,
    examination,
    initial_files,
    jobs,
    kept_logs,
    model,
    network,
    readiness,
    requests,
    sharing,
    standby,
)
from proa.machine.apps.containers import Container
from proa.machine.apps.data import data_paths, mounts, upgrade, volumes, workers
from proa.machine.apps.data.protection import Protection
from proa.machine.apps.diagnosis import Contact
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.readiness import Expectation, Problem
from proa.machine.apps.store import App, Model, Revision, Route
from proa.machine.apps.web import caddy, fallback, proxy

_DRAIN_SECONDS = 30
_HOLD_FOR_JOB_SECONDS = 30
_START_SECONDS = 3600
_REHEARSAL_GRACE_SECONDS = 10
"""Requests wait meanwhile, and the machine that the application leaves could answer them."""
_LAST_CHECK_SECONDS = 10
"""Docker begins the last health check when the time that the file allows is over."""


class Switch:
    """A switch to ``revision``. ``images`` has Docker's description of each service's image.

    Its methods raise :class:`AppError` if the revision does not work.
    """

    def __init__(
        self,
        app: App,
        revision: Revision,
        images: dict[str, Model],
        reporter: Reporter,
        protection: Protection | None = None,
        *,
        follows_redirects: bool = False,
    ) -> None:
        self._follows_redirects = follows_redirects
        self._app = app
        self._protection = protection or Protection(app)
        self._system = app.system
        self._revision = revision
        self._images = images
        self._reporter = reporter
        self._definitions = model.definitions(revision)
        self._needed = model.needed_by_requests(revision, images)
        self._containers = containers.find(app)
        self._new = revision.services.keys() - {container.service for container in self._containers}
        self._was_stopped = not any(container.is_up for container in self._containers)
        self._layout = addresses.Layout()
        self._started: dict[str, float] = {}
        """When this switch has started each service."""
        self._jobs = model.jobs(revision.model)
        self._jobs_to_run: set[str] = set()
        self._checks = early_checks.EarlyChecks(app)
        self._check_delays: dict[str, float] = {}
        """For how long after its start only Docker checks the health of each service."""
        self._answers: dict[Route, tuple[int | None, float]] = {}
        """The last status of each route, and since when it has been the same."""
        self._examinations: dict[str, examination.Examination] = {}
        self._open_ports: set[tuple[str, int]] = set()
        """The containers with their shared ports that have accepted a connection."""
        self._grace: float = readiness.GRACE_SECONDS
        self._gives_up: Callable[[], bool] = lambda: False
        self._held: dict[Route, str] | None = None
        """While requests wait: where they went before."""

    def start(self, *, with_jobs: bool) -> None:
        """Start the services that have changed, and send requests to them when they are ready."""
        mounts.check(self._system, self._revision)
        self._jobs_to_run = self._jobs if with_jobs else set()
        # A renamed job may have kept its container_name.
        self._remove_jobs_of_others()
        initial_files.follow(self._app, self._revision, self._reporter)
        self._layout = network.prepare(self._app, self._revision)
        paused = self._pause_workers(runs_jobs=with_jobs and bool(self._jobs))
        later = self._replaced_later() - paused
        if self._protection.upgrades:
            self._upgrade()
        for stage in model.stages(self._revision.model):
            for name in sorted(self._jobs.intersection(stage)):
                if with_jobs:
                    self._run_job(name)
                else:
                    self._keep_lender(name)
            self._start_missing(set(stage) - self._jobs - paused - later)
        self._stop_removed()
        self._wait(self._needed.intersection(self._started), with_requests=True)
        self.open()
        for stage in model.stages(self._revision.model):
            self._start_missing(later.intersection(stage))
        self._wait(self._started)
        if paused:
            self._resume_workers(paused)

    def create(self) -> None:
        """Create the containers of the services with their addresses. Nothing starts."""
        self._layout = network.prepare(self._app, self._revision)
        if names := sorted(self._definitions.keys() - self._jobs):
            self._up(names, self._addresses(names, keep=True), "--no-start")

    def rehearse(self, *, without: Collection[str], unless: Callable[[], bool]) -> None:
        """Start services until they are ready, or ``unless`` is true. They get no requests."""
        self._gives_up = unless
        self._grace = _REHEARSAL_GRACE_SECONDS
        self._layout = network.prepare(self._app, self._revision)
        for stage in model.stages(self._revision.model):
            if not unless():
                self._start_missing(set(stage) - self._jobs - set(without))
        self._wait(self._started, with_requests=True)

    def open(self) -> None:
        """Send requests to the containers of this revision."""
        if self._protection.snapshot is not None:
            self._app.change_state(is_serving=True)
        self._protection.open()
        shares = self._revision.settings.share
        sharing.point(self._app, {s.port: self._fixed_address(s.service) for s in shares})
        proxy.point(self._app, {route: self._address(route) for route in self._revision.routes})
        self._held = None

    def hold(self) -> None:
        """Let new requests wait or go to other copies, and wait for those in progress."""
        if self._held is None:
            fallback.check(self._app)
            self._held = proxy.addresses(self._app, self._all_routes())
            proxy.point(self._app, dict.fromkeys(self._held, caddy.CLOSED))
            self._drain(self._containers, with_host=True)
            sharing.hold(self._app)
            self._protection.close()

    def watch(self) -> None:
        """Wait until the started containers have kept running for a while."""
        self._reporter.progress("checking that it keeps running")
        self._wait(self._started, with_requests=True, age=readiness.STABLE_SECONDS)

    def check_all(self, *, is_starting: bool = False) -> None:
        """Check the services that were running already, too. Usually, they get no more time."""
        for name in self._definitions.keys() - self._started.keys():
            self._started[name] = self._system.monotonic() if is_starting else -math.inf
        self._wait(self._started, with_requests=True)

    def permanent(self) -> tuple[str, ...]:
        """Return the services without a restart policy that still run."""
        return tuple(
            name
            for name, service in sorted(self._revision.services.items())
            if not model.own_restart_policy(service) and any(c.is_up for c in self._own(name))
        )

    def successful(self) -> tuple[str, ...]:
        """Return the domains whose ``/`` is known to work, and warn about the others."""
        domains = set(self._revision.successful)
        for route, (status, _) in self._answers.items():
            if status is None or requests.target(self._revision, route)[0] != f"{route.path}/":
                continue
            if status < 400:
                domains.add(route.name)
            elif status != readiness.UNAUTHORIZED:
                self._reporter.note(
                    f"{route.url}/ answers with status {status}; name a working path with --check"
                )
        return tuple(sorted(domains & {route.name for route in self._revision.routes}))

    def remove_others(self) -> None:
        """Remove the containers of other revisions."""
        others = [container for container in self._containers if self._is_outdated(container)]
        self._drain(others)
        containers.remove(self._app, others)
        own = (container for name in self._definitions for container in self._own(name))
        self._app.note_finished((container.service, container.has_finished) for container in own)

    # --- What runs ------------------------------------------------------------------------------

    def _own(self, name: str) -> list[Container]:
        """Return the containers that a service has in this revision."""
        return [
            container
            for container in self._containers
            if container.service == name and not container.is_job
            if container.definition == self._definitions[name]
        ]

    def _is_outdated(self, container: Container) -> bool:
        is_own = container.definition == self._definitions.get(container.service)
        if container.is_job:
            is_kept = is_own and (container.has_finished or container.status == "created")
            return not is_kept and container.definition != ""  # the owner may have started one
        return not is_own or container.service in self._jobs

    def _is_running(self, name: str) -> bool:
        """Return whether a service needs nothing, because it runs or has finished."""
        own = self._own(name)
        may_finish = model.may_finish(self._revision, name)
        return len(own) == model.replicas(self._revision.services[name]) and all(
            container.status == "running" or (may_finish and container.has_finished)
            for container in own
        )

    def _address(self, route: Route) -> str:
        owner = model.network_owner(self._revision.model, route.service)
        if owner not in model.behind_proxy(self._revision):
            return "127.0.0.1"
        return next((container.address for container in self._own(owner)), caddy.CLOSED)

    def _fixed_address(self, name: str) -> str:
        owner = model.network_owner(self._revision.model, name)
        return next((container.address for container in self._own(owner)), "")

    # --- Changes --------------------------------------------------------------------------------

    def _pause_workers(self, *, runs_jobs: bool) -> set[str]:
        """Stop the workers if requests will wait anyway, so that the data could return.

        Return those that must not start before the other services work.
        """
        if not self._protection.can_roll_back:
            return set()
        worker_names = workers.find(self._system, self._revision, self._images, self._containers)
        changed = {
            name for name in self._definitions.keys() - self._jobs if not self._is_running(name)
        }
        in_place = {name for name in changed if not self._starts_beside(name)}
        holds_for_jobs = runs_jobs and not self._revision.settings.beside
        if holds_for_jobs or self._protection.upgrades or in_place & self._needed - worker_names:
            if worker_names:
                self._reporter.progress(f"stopping {', '.join(sorted(worker_names))}")
            self._stop(
                [container for container in self._containers if container.service in worker_names]
            )
            self.hold()
            return worker_names
        # If a single worker is all that changes, its failure is what counts.
        if worker_names and not (len(worker_names) == 1 and changed == worker_names):
            self._protection.give_up(f"{min(worker_names)} has kept working during the change")
        return set()

    def _replaced_later(self) -> set[str]:
        """Return the services whose replacement would only keep requests waiting for others.

        One that listens may be needed, although the file does not say so.
        """
        project = self._revision.model
        if all(map(self._is_running, self._needed - self._jobs)):
            return set()
        first = self._needed | self._jobs
        first |= workers.listening(self._system, self._containers) & self._definitions.keys()
        others = self._definitions.keys() - first - model.dependencies(project, first)
        running = {container.service for container in self._containers if container.is_up}
        replaced = {name for name in others & running if not self._is_running(name)}
        return {name for name in others if replaced & {name, *model.dependencies(project, [name])}}

    def _resume_workers(self, names: set[str]) -> None:
        """Start the workers, after the other services have had their time to fail."""
        self._wait(
            self._started,
            age=readiness.STABLE_SECONDS,
            unless=lambda: not self._protection.can_roll_back,
        )
        if self._started or len(names) > 1:
            self._protection.give_up(f"{min(names)} has run since the snapshot")
        for stage in model.stages(self._revision.model):
            self._start_missing(names.intersection(stage))
        self._wait(self._started)

    def _upgrade(self) -> None:
        """Stop all services, and convert the data of those with a new major version."""
        self.hold()
        self._stop(self._containers)
        self._was_stopped = True
        self._protection.begin(self._reporter)
        uninterrupted = cancellation.forbidden(self._system, "its database is being converted")
        with uninterrupted, self._protection.converting():
            for planned in self._protection.upgrades:
                name = planned.service
                self._up([name], self._addresses([name], keep=True), "--no-start")
                container = data_paths.numbered(data_paths.inspect(self._app))[f"{name}-1"]
                upgrade.convert(self._app, planned, container, self._reporter)

    def _run_job(self, name: str) -> None:
        self._protection.begin(self._reporter)
        self._reporter.progress(f"running {name}")
        timer = threading.Timer(_HOLD_FOR_JOB_SECONDS, self._serve_again)
        timer.start()
        try:
            self._up_job(name)
            replicas = model.replicas(self._revision.services[name])
            seconds = self._revision.settings.job_timeout
            jobs.wait(self._app, name, seconds, self._reporter, replicas)
        finally:
            timer.cancel()
            timer.join()
        self._containers = containers.find(self._app)

    def _keep_lender(self, name: str) -> None:
        """Create the container of a job that does not run now, if others need its volumes."""
        kept = [c for c in self._containers if c.service == name and not self._is_outdated(c)]
        if name in model.lenders(self._revision.model) and not kept:
            self._up_job(name, "--no-start", "--force-recreate")

    def _up_job(self, name: str, *options: str) -> None:
        cancellation.check(self._system)
        self._up([name], {}, *options)
        del self._started[name]  # it is no service to watch

    def _serve_again(self) -> None:
        """Let the old revision answer during a long job. Its first request keeps the data."""
        if self._held is not None and not self._protection.upgrades:
            self._protection.open()
            sharing.release(self._app)
            proxy.point(self._app, self._held)
            self._held = None

    def _start_missing(self, names: Collection[str]) -> None:
        if missing := sorted(name for name in names if not self._is_running(name)):
            self._start_services(missing)
            self._wait(model.awaited(self._revision.model).intersection(missing))

    def _stop(self, old: Sequence[Container]) -> None:
        containers.stop(self._app, old)
        self._containers = containers.find(self._app)

    def _start_services(self, names: Sequence[str]) -> None:
        cancellation.check(self._system)
        self._reporter.progress(f"starting {', '.join(names)}")
        beside = [name for name in names if self._starts_beside(name)]
        in_place = [name for name in names if name not in beside]
        old = [c for c in self._containers if c.service in in_place and not c.is_job]
        if any(container.is_up and container.service in self._needed for container in old):
            self.hold()
        for name in names:
            self._check_delays[name] = self._check_delay(name, is_beside=name in beside)
        self._stop_removed()
        if self._protection.is_due:  # they may still acknowledge writes while they stop
            self._stop(old)
            self._protection.begin(self._reporter)
        elif reserve.is_needed(reserve.LARGE):  # during a loan, they could not stop in time
            self._stop([container for container in old if self._is_outdated(container)])
        if in_place:
            # An interrupted switch may have left the containers of two revisions.
            returning = {name for name in in_place if self._own(name)}
            containers.remove(
                self._app, [c for c in old if c.service in returning and self._is_outdated(c)]
            )
            self._up(in_place, self._addresses(in_place, keep=True))
        if beside:
            scales = [f"--scale={name}=2" for name in beside]
            self._up(beside, self._addresses(beside, keep=False), "--no-recreate", *scales)

    def _check_delay(self, name: str, *, is_beside: bool) -> float:
        project = self._revision.model
        is_missed = name in self._needed - self._new and not is_beside
        runs = any(c.service == name and c.is_up for c in self._containers)
        fills = volumes.has_new_data(self._app, self._revision, name, self._images[name], runs=runs)
        delay = early_checks.delay(
            requests_wait=self._held is not None or is_missed,
            is_awaited=name in model.awaited(project),
            may_set_up=fills or name in self._new | model.dependencies(project, self._jobs_to_run),
            fills_unseen=fills and all(route.service != name for route in self._revision.routes),
        )
        return min(delay, self._revision.settings.timeout / 2 or math.inf)

    def _up(self, names: Sequence[str], fixed: dict[str, str], *options: str) -> None:
        standby.check(self._app)
        if departure.is_due(self._app):  # the map has changed during this switch
            departure.check(self._app)
        detach = () if "--no-start" in options else ("--detach",)
        if detach and (
            bridged := [n for n in fixed if "network_mode" in self._revision.services[n]]
        ):
            self._up(bridged, fixed, "--no-start")
            network.join(self._app, [(c.id, c.address) for n in bridged for c in self._own(n)])
        if "--no-recreate" not in options:
            kept_logs.keep(self._app, (c for c in self._containers if c.service in names))
        arguments = ("up", *detach, "--no-deps", "--no-build", *options, *names)
        with reserve.borrowed(reserve.LARGE):
            project = self._model(fixed)
            if detach:
                sharing.prepare_start(self._app, project, names, *options)
            result = compose.run(self._app, project, *arguments, seconds=_START_SECONDS)
        self._started |= dict.fromkeys(names, self._system.monotonic())
        self._containers = containers.find(self._app)
        if result.code != 0:
            raise AppError(f"cannot start {', '.join(names)}", output=result.output)

    def _model(self, fixed: dict[str, str]) -> Model:
        return self._layout.apply(model.complete(self._revision), fixed)

    def _addresses(self, names: Sequence[str], *, keep: bool) -> dict[str, str]:
        """Return the addresses for new containers. With ``keep``, those of the old ones."""
        used = {c.address for c in self._containers} | proxy.all_addresses(self._system)
        fixed: dict[str, str] = {}
        for name in sorted(self._layout.homes.keys() & names):
            old = self._own(name) or [
                c for c in self._containers if c.service == name and c.address
            ]
            kept = old[0].address if keep and old else ""
            fixed[name] = self._layout.homes[name].choose(kept, {*used, *fixed.values()})
        return fixed

    def _starts_beside(self, name: str) -> bool:
        old = [c for c in self._containers if c.service == name and not c.is_job]
        is_allowed = self._revision.settings.beside and name in model.behind_proxy(self._revision)
        serves = len(old) == 1 and old[0].status == "running" and old[0].address != ""
        return is_allowed and serves and not self._own(name)

    def _stop_removed(self) -> None:
        """Stop the services that this revision lacks: a renamed one would share their volumes.

        Their containers stay until the verdict, because they may have anonymous volumes.
        """
        removed = [
            c for c in self._containers if c.service not in self._definitions and not c.is_job
        ]
        if any(container.is_up for container in removed):
            if any(container.address for container in removed):
                self.hold()
            containers.stop(self._app, removed)
        names = {service.get("container_name") for service in self._revision.services.values()}
        containers.remove(
            self._app, [container for container in removed if container.name in names]
        )
        if removed:
            self._containers = containers.find(self._app)

    def _remove_jobs_of_others(self) -> None:
        jobs_of_proa = (c for c in self._containers if c.is_job and c.definition)
        if removed := [c for c in jobs_of_proa if c.service not in self._definitions]:
            containers.remove(self._app, removed)
            self._containers = containers.find(self._app)

    def _all_routes(self) -> set[Route]:
        """Return the routes of this revision, and of the one that it replaces."""
        state = self._app.state()
        others = filter(None, map(self._app.revision, (state.current, state.trial)))
        return {route for revision in (self._revision, *others) for route in revision.routes}

    def _drain(self, old: Sequence[Container], *, with_host: bool = False) -> None:
        hosts = {container.address for container in old if container.address}
        if with_host and any(self._address(r) == "127.0.0.1" for r in self._revision.routes):
            hosts.add("127.0.0.1")
        targets = {(address, route.port) for address in hosts for route in self._all_routes()}
        proxy.drain(self._system, sorted(targets), _DRAIN_SECONDS)

    # --- Waiting --------------------------------------------------------------------------------

    def _wait(
        self,
        names: Collection[str],
        *,
        with_requests: bool = False,
        age: float = 0,
        unless: Callable[[], bool] = lambda: False,
    ) -> None:
        """Wait until these services are ready, and have run for ``age`` seconds."""
        began = self._system.monotonic()
        while not (unless() or self._gives_up()):
            cancellation.check(self._system)
            problems = self._problems(names, with_requests=with_requests)
            for container, problem in problems:
                if problem.is_final:
                    output = containers.last_lines(self._app, container)
                    raise AppError(problem.sentence, hint=problem.hint or None, output=output)
            running = (c for name in names for c in self._own(name) if c.is_up)
            if not problems and all(container.age >= age for container in running):
                return
            waited = self._system.monotonic() - began
            if problems and waited > 2:
                self._reporter.progress(f"waiting: {problems[0][1].sentence}")
            self._system.sleep(0.2 if age else min(0.02 + waited / 50, 1))
            self._containers = containers.find(self._app)

    def _problems(
        self, names: Collection[str], *, with_requests: bool
    ) -> list[tuple[Container, Problem]]:
        now = self._system.monotonic()
        problems = []
        for name in names:
            for container in self._own(name):
                elapsed = now - self._started[name]
                is_early = elapsed >= self._check_delays.get(name, 0)
                checked = self._checks.checked(container) if is_early else container
                problem = readiness.of_container(checked, self._expectation(name), elapsed)
                if problem is None and with_requests:
                    problem = self._ask(name, elapsed) or self._connect(container, elapsed)
                if problem is not None:
                    exam = self._examinations.setdefault(
                        container.id, examination.Examination(self._app)
                    )
                    problem = exam.explain(container, problem, self._expectation(name))
                    problems.append((container, problem))
        return problems

    def _ask(self, name: str, elapsed: float) -> Problem | None:
        """Send a request for each domain of a service directly to its new container."""
        for route in self._revision.routes:
            if route.service != name:
                continue
            path, lowest_error = requests.target(self._revision, route)
            address = self._address(route)
            if self._follows_redirects:
                status, redirect = requests.visit(address, self._revision, route, path)
            else:
                status, redirect = requests.status(address, route, path), ""
            is_rejected = status == HTTPStatus.BAD_REQUEST  # by nginx and Go, on a port with TLS
            if is_rejected and examination.contact(route, address) is Contact.TLS:
                status = None
            now = self._system.monotonic()
            if route not in self._answers or self._answers[route][0] != status:
                self._answers[route] = (status, now)
            answer = readiness.Answer(
                url=f"{route.origin}{path} (port {route.port} of {name})",
                status=status,
                redirect=redirect,
                lowest_error=lowest_error,
                seconds=now - self._answers[route][1],
            )
            if problem := readiness.of_answer(answer, self._expectation(name), elapsed):
                return replace(problem, silent=(route, address) if status is None else None)
        return None

    def _connect(self, container: Container, elapsed: float) -> Problem | None:
        """Connect to each shared port once. MySQL blocks a host that keeps doing only that."""
        name = container.service
        for share in self._revision.settings.share:
            if share.service == name and (container.id, share.port) not in self._open_ports:
                if not examination.accepts(self._fixed_address(name), share.port):
                    return readiness.of_closed_port(
                        name, share.port, self._expectation(name), elapsed
                    )
                self._open_ports.add((container.id, share.port))
        return None

    def _expectation(self, name: str) -> Expectation:
        revision = self._revision
        # It may need a database that has just started. A worker with the same code is no reason.
        programs = {model.program(revision, other) for other in self._started}
        has_company = self._was_stopped or len(programs) > 1
        own_seconds = model.health_seconds(revision.services[name], self._images[name])
        if self._check_delays.get(name):
            own_seconds += _LAST_CHECK_SECONDS
        return Expectation(
            may_finish=model.may_finish(revision, name),
            grace=self._grace if has_company else 0,
            # No request waits for a first start, which often has more to do.
            health_seconds=max(own_seconds, readiness.TIMEOUT * self._was_stopped),
            timeout=revision.settings.timeout,
        )
