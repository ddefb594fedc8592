"""Run the copy of an application in a restore drill, and check its databases and its answers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from pathlib import Path, PurePath

from proa.machine.apps import compose, containers, copies, engine, model, readiness, requests
from proa.machine.apps.backup import isolation
from proa.machine.apps.backup.isolation import NETWORK
from proa.machine.apps.backup.manifest import Manifest
from proa.machine.apps.backup.restic import Repository
from proa.machine.apps.containers import Container
from proa.machine.apps.data import data_paths, mounts, snapshots
from proa.machine.apps.data.data_paths import Kind
from proa.machine.apps.databases import dumps, servers
from proa.machine.apps.databases.servers import Engine
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.readiness import Expectation, Problem
from proa.machine.apps.store import App, Model
from proa.machine.fleet import share_routes
from proa.machine.system import docker
from proa.machine.system.machine import System

_BRIDGE = "br-proa-drill"
# An internal network still reaches the machine, with its proxy and its published ports.
_FENCE = f"""\
table inet {NETWORK} {{
    chain input {{
        type filter hook input priority filter - 40;
        iifname "{_BRIDGE}" ct direction reply accept
        iifname "{_BRIDGE}" reject
    }}
    chain forward {{
        type filter hook forward priority filter - 40;
        iifname "{_BRIDGE}" oifname != "{_BRIDGE}" reject
        oifname "{_BRIDGE}" iifname != "{_BRIDGE}" reject
    }}
}}
"""
_RECOVERY_RATE = 20 << 20
"""A database may need a second for so many bytes before it starts."""
_RETRY_SECONDS = 3
_NEEDS_NETWORK = "if it cannot start without the network, deploy it with --no-drill"
_OF_RELEASE = ("/usr", "/etc")


def remove(system: System) -> None:
    """Remove the copy, if there is one."""
    project = App(system, NETWORK)
    dumps.stop_loading(project)
    if ids := [container.id for container in containers.find(project)]:
        docker.output(system, "rm", "--force", "--volumes", *ids, seconds=600)
    docker.run(system, "network", "rm", NETWORK)
    system.run(["nft", "delete", "table", "inet", NETWORK], 60)


class RunningCopy:
    """The revision of a backup, with its files below ``root``."""

    def __init__(
        self,
        repository: Repository,
        content: Manifest,
        images: Mapping[str, Model],
        root: Path,
        reporter: Reporter,
    ) -> None:
        self._repository = repository
        self._system = repository.app.system
        self._app_name = repository.app.name
        self._content = content
        self._revision = content.revision
        self._images = images
        self._root = root
        self._reporter = reporter
        self._project = App(self._system, NETWORK)
        self._retried = self._system.monotonic()

    def check(self, size: int) -> list[str]:
        """Raise :class:`AppError` if the copy does not work. Return what was not checked."""
        revision = self._revision
        names = {
            name
            for name in revision.services.keys() - model.jobs(revision.model)
            if model.replicas(revision.services[name])
        }
        copy = isolation.isolate(revision, self._images, names, self._locate)
        with_database = self._with_database(copy.project)
        omitted = []
        if not revision.settings.drill:
            names = set(with_database)
            copy = isolation.isolate(revision, self._images, names, self._locate)
            omitted.append("its setting drill is off, so only its data was checked")
        if not names:
            return omitted
        self._start(copy.project)
        grace = max(readiness.GRACE_SECONDS, revision.settings.timeout) + size / _RECOVERY_RATE
        expected = Expectation(grace=grace, health_seconds=grace + readiness.TIMEOUT)
        omitted += self._check_databases(with_database, expected)
        # Workers often exist to talk to other hosts.
        needed = (model.needed_by_requests(revision, self._images) & names) or names
        self._reporter.progress("checking that the copy answers")
        try:
            self._wait(needed, expected, self._answer_problem)
        except AppError as error:
            if lacking := sorted(needed & copy.lacks.keys()):
                omitted.append(f"{lacking[0]} does not work without {copy.lacks[lacking[0]]}")
            elif used := share_routes.used_by(copies.current_map(self._system), self._app_name):
                omitted.append(f"it does not work without {used[0]}, which a drill must not use")
            else:
                error.hint = _NEEDS_NETWORK
                raise
        return omitted

    # --- Mounts ---------------------------------------------------------------------------------

    def _locate(self, service: str, mount: Model) -> str | None:
        if mount["type"] == "bind":
            return self._locate_path(Path(mount["source"]), is_read_only=mount.get("read_only"))
        declared = self._revision.model.get("volumes", {}).get(mount.get("source"), {})
        options = declared.get("driver_opts", {})
        below = mount.get("volume", {}).get("subpath", "")
        if "bind" in options.get("o", ""):
            return self._locate_path(Path(options["device"], below), is_read_only=False)
        unnamed = self._revision.volumes.get(service, {}).get(mount["target"])
        names = (declared.get("name"), unnamed, f"{service}-1:{mount['target']}")
        for data_path in self._content.places:
            if data_path.kind in (Kind.VOLUME, Kind.ANONYMOUS) and data_path.name in names:
                return self._restored(Path(data_path.path, below))
        return None

    def _locate_path(self, source: Path, *, is_read_only: object) -> str | None:
        app = self._repository.app
        path = source.resolve()
        saved = (Path(data_path.path) for data_path in self._content.places)
        if source.is_relative_to(app.directory) or any(map(path.is_relative_to, saved)):
            return self._restored(source if source.is_relative_to(app.trees) else path)
        # Files of the machine, such as certificates. A socket would lead to production.
        is_harmless = data_paths.is_plain_data(path) or any(map(path.is_relative_to, _OF_RELEASE))
        is_local = not mounts.is_shared(self._system, path)
        return str(path) if is_read_only and is_harmless and is_local and _is_plain(path) else None

    def _restored(self, path: PurePath) -> str | None:
        restored = Path(f"{self._root}{path}").resolve()
        return str(restored) if restored.is_relative_to(self._root) and restored.exists() else None

    def _with_database(self, project: Model) -> dict[str, set[Path]]:
        """Return the data directories of servers, by the services whose images have the server."""
        dumped = {Path(f"{self._root}{dump.path}") for dump in self._content.dumps}
        directories_of = {}
        for name, service in project["services"].items():
            sources = [Path(mount["source"]) for mount in service["volumes"] if "source" in mount]
            sources = [source for source in sources if source.is_relative_to(self._root)]
            directories = {path for source in sources for path in servers.data_directories(source)}
            directories |= {path for path in dumped if any(map(path.is_relative_to, sources))}
            if directories:
                directories_of[name] = directories
        return directories_of

    # --- Running --------------------------------------------------------------------------------

    def _start(self, project: Model) -> None:
        system = self._system
        self._reporter.progress("starting the copy")
        remove(system)
        rules = system.run_dir / "apps-drill.nft"
        rules.write_text(_FENCE)
        system.output("nft", "--file", str(rules))
        bridge = f"--opt=com.docker.network.bridge.name={_BRIDGE}"
        docker.output(system, "network", "create", "--internal", bridge, NETWORK)
        result = compose.run(self._project, project, "create", "--no-build", seconds=3600)
        if result.code != 0:
            raise AppError("the containers of the copy cannot be created", output=result.output)
        created = data_paths.numbered(data_paths.inspect(self._project))
        for dump in self._content.dumps:
            self._reporter.progress(f"loading the database of {dump.container}")
            container = created[f"{dump.container.rpartition('-')[0]}-1"]
            with self._repository.stream(dump.snapshot, dump.file) as lines:
                dumps.load(self._project, dump, lines, container, Path(f"{self._root}{dump.path}"))
        ids = {container.service: container.id for container in containers.find(self._project)}
        for stage in model.stages(self._revision.model):
            if waiting := [ids[name] for name in stage if name in ids]:
                docker.run(system, "start", *waiting, seconds=600)  # a failure is retried

    def _check_databases(
        self, directories_of: Mapping[str, set[Path]], expected: Expectation
    ) -> list[str]:
        omitted = []
        unchecked = {path for paths in directories_of.values() for path in paths}
        began = self._system.monotonic()
        refusal: AppError | None = None
        while unchecked:
            self._reporter.progress("checking the databases of the copy")
            running = data_paths.numbered(data_paths.inspect(self._project))
            for server in servers.find(self._project, running):
                if server.path not in unchecked:
                    continue
                try:
                    damage = dumps.ENGINES[Engine(server.engine)].damage(server)
                except AppError as error:  # it may still be recovering
                    refusal = error
                    continue
                if damage:
                    raise AppError(
                        f"in the copy, the database of {server.container} is damaged", output=damage
                    )
                unchecked.remove(server.path)
            if unchecked and self._system.monotonic() - began > expected.grace:
                names = [name for name, paths in directories_of.items() if paths & unchecked]
                self._wait(names, Expectation(), lambda *_: None)
                reason = refusal.message if refusal else f"no server runs in {names[0]}"
                omitted.append(f"a database was not checked: {reason}")
                break
            self._pause()
        return omitted

    def _wait(
        self,
        names: Collection[str],
        expected: Expectation,
        further: Callable[[Container, Expectation, float], Problem | None],
    ) -> None:
        """Wait until these services have been ready for a while, or raise :class:`AppError`."""
        began = self._system.monotonic()
        while True:
            elapsed = self._system.monotonic() - began
            started = [entry for entry in containers.find(self._project) if entry.service in names]
            is_ready = True
            for container in started:
                if container.has_finished and model.may_finish(self._revision, container.service):
                    continue
                problem = readiness.of_container(container, expected, elapsed)
                problem = problem or further(container, expected, elapsed)
                if problem and problem.is_final and elapsed >= expected.grace:
                    output = containers.last_lines(self._project, container)
                    raise AppError(f"in the copy, {problem.sentence}", output=output)
                is_ready &= problem is None and container.age >= readiness.STABLE_SECONDS
            if is_ready:
                return
            if not expected.grace and elapsed > 2 * readiness.STABLE_SECONDS:
                raise AppError(f"in the copy, {min(names)} keeps restarting")
            self._pause()

    def _answer_problem(
        self, container: Container, expected: Expectation, elapsed: float
    ) -> Problem | None:
        revision = self._revision
        for route in revision.routes:
            if model.network_owner(revision.model, route.service) != container.service:
                continue
            inspected = engine.inspect(self._system, f"containers/{container.id}/json")
            address = inspected["NetworkSettings"]["Networks"][NETWORK]["IPAddress"]
            path, lowest_error = requests.target(revision, route)
            answer = readiness.Answer(
                url=f"{route.origin}{path}",
                status=requests.status(address, route, path) if address else None,
                lowest_error=lowest_error,
                seconds=elapsed,
            )
            if problem := readiness.of_answer(answer, expected, elapsed):
                return problem
        return None

    def _pause(self) -> None:
        """Wait a moment, and start again what has failed. Docker would also do that at a boot."""
        self._system.sleep(0.5)
        if snapshots.room(self._root) < 0:
            raise AppError("the copy has filled the disk")
        if self._system.monotonic() - self._retried < _RETRY_SECONDS:
            return
        for container in containers.find(self._project):
            if not container.is_up and not container.has_finished:
                with contextlib.suppress(OSError):
                    docker.run(self._system, "start", container.id, seconds=600)
        self._retried = self._system.monotonic()


def _is_plain(path: Path) -> bool:
    return path.is_file() or (path.is_dir() and not any(map(Path.is_socket, path.iterdir())))
