"""Make the test copy of an application while the test machine still has the network.

The test machine runs an earlier release, so this relies only on its Docker and its Compose. Compose
resolves variables, includes and overrides into one project, and the copy is a changed form of it.
"""

from __future__ import annotations

import io
import json
import posixpath
import shlex
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from proa.deploy.bundle import Bundle
from proa.machine.apps import builds as build_rules
from proa.machine.apps.compose import PROGRAM
from proa.machine.system.programs import ENVIRONMENT
from proa.progress import Report
from proa.testbed import isolation as rules
from proa.testbed.isolation import Isolation, Model, Shares
from proa.testbed.machines.shell import Shell, ShellError
from proa.wire import app_settings
from proa.wire.apps import Task
from proa.wire.compose import translation
from proa.wire.compose.files import MAX_BYTES, Files, join
from proa.wire.errors import UserError
from proa.wire.text import printable

_WORK = "/var/tmp/proa-test-copy"  # noqa: S108 - the machine has no other users
_FILES = f"{_WORK}/files"
_COMPOSE_FILE = ".proa-test-copy.json"
_BUILT = "localhost/test-copy"
_SECONDS = 3 * 3600

_NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb", "ceph", "glusterfs", "fuse.", "autofs")
_OWN_AUTOMOUNTS = ("/proc/", "/boot", "/efi")
_LIST_VOLUMES = """\
docker volume ls --quiet | xargs --no-run-if-empty docker volume inspect --format '{{json .}}'
"""


class CopyFailed(UserError):
    """The copy cannot be made. ``output`` has the last lines, which can contain secrets."""

    def __init__(self, message: str, output: str) -> None:
        super().__init__(message)
        self.output = output


class NeedsNetwork(UserError):
    """The application cannot be tested in isolation."""


@dataclass(frozen=True)
class AppCopy:
    """What to deploy instead of an application. The machine already has its images."""

    task: Task
    bundle: Bundle
    changes: tuple[str, ...] = ()
    """How it differs from the application."""
    clients: frozenset[str] = frozenset()
    """The applications with which it shares a port."""


def make(
    remote: Shell, task: Task, bundle: Bundle, isolation: Isolation, archive: Path, report: Report
) -> AppCopy:
    """Pull and build the images of an application, and write the files of its copy to ``archive``.

    No container of the application runs yet.
    """
    workspace = _Workspace(remote, task, report)
    workspace.unpack(bundle)
    project = workspace.read_project()
    if reason := rules.blocker(project, isolation):
        raise NeedsNetwork(reason)
    project, changes = rules.detach(project, isolation, workspace.shares())
    changes += _provide_images(workspace, project, isolation)
    workspace.run(f"rm -rf {_WORK}", "cannot remove the unpacked files")

    _make_paths_relative(project, workspace.directory)
    name = posixpath.join(posixpath.dirname(task.compose_files[0]), _COMPOSE_FILE)
    _add_file(bundle.archive, archive, name, json.dumps(project).encode())
    count = bundle.file_count + 1
    return AppCopy(
        task=replace(task, compose_files=(name,), file_count=count),
        bundle=replace(bundle, archive=archive, compose_files=(name,), file_count=count),
        changes=tuple(changes),
        clients=frozenset(app_settings.clients(project.get("x-proa"))),
    )


@dataclass(frozen=True)
class _Workspace:
    """The unpacked files of an application on the test machine."""

    remote: Shell
    task: Task
    report: Report

    @property
    def directory(self) -> str:
        return posixpath.dirname(f"{_FILES}/{self.task.compose_files[0]}")

    def run(self, script: str, failure: str) -> str:
        """Run a script as root. As a part of the command, its secrets would show in errors."""
        return self._send("sudo sh -e", script.encode(), failure)

    def _send(self, command: str, stdin: bytes | Path, failure: str) -> str:
        try:
            return self.remote.run(command, stdin=stdin, timeout=_SECONDS)
        except ShellError as error:
            if error.is_connection:
                raise
            raise CopyFailed(failure, error.output[-5000:]) from None

    def unpack(self, bundle: Bundle) -> None:
        script = f"rm -rf {_WORK}; mkdir -p {_FILES}; tar -xzC {_FILES}"
        self._send(f"sudo sh -ec '{script}'", bundle.archive, "cannot unpack the files")
        for file, text in self._translated(bundle).items():
            self._send(
                f"sudo tee {shlex.quote(str(file))} >/dev/null",
                text.encode(),
                f"cannot write {file.name}",
            )

    def _translated(self, bundle: Bundle) -> dict[Path, str]:
        """Return the files that a deployment rewrites for the machine's Compose."""
        directory = Path(self.directory)
        env_files = [Path(_FILES, name) for name in self.task.env_files]
        needed = {Path(_FILES, name) for name in self.task.compose_files}
        needed.update(env_files, (join(directory, name) for name in self.task.named_files))
        contents = {}
        with tarfile.open(bundle.archive) as archive:
            for entry in archive:
                file = Path(_FILES, entry.name)
                if file in needed and entry.isfile() and (stream := archive.extractfile(entry)):
                    contents[file] = stream.read(MAX_BYTES + 1)
        environment = {**self.task.variables, "PWD": self.directory}
        files = Files(contents.get, env_files or [directory / ".env"], environment)
        for name in self.task.compose_files:
            files.add(Path(_FILES, name), directory)
        return translation.translate(files, Path(_FILES))

    def dockerfile(self, build: Model) -> str:
        file = shlex.quote(posixpath.join(build["context"], build.get("dockerfile", "Dockerfile")))
        script = f"test ! -f {file} || cat {file}"
        return build.get("dockerfile_inline") or self.run(script, "cannot read the Dockerfile")

    def _compose(self, *arguments: str) -> str:
        """Return the command line for Compose, with the variables that a deployment gives it."""
        variables = {**self.task.variables, **ENVIRONMENT, "HOME": "/root", "PWD": self.directory}
        assignments = (f"{name}={value}" for name, value in variables.items())
        project = f"--project-name={self.task.name}"
        return shlex.join(["env", "-i", *assignments, PROGRAM, project, *arguments])

    def read_project(self) -> Model:
        """Return the project with all variables resolved. A literal ``$`` is doubled."""
        command = self._compose(
            *(f"--file={_FILES}/{name}" for name in self.task.compose_files),
            *(f"--env-file={_FILES}/{name}" for name in self.task.env_files),
            *("config", "--format=json", f"--output={_WORK}/project.json"),
        )
        failure = f"Compose rejects {posixpath.basename(self.task.compose_files[0])}"
        self.run(command, failure)
        project: Model = json.loads(self.run(f"cat {_WORK}/project.json", failure))
        for service in project.setdefault("services", {}).values():
            service.pop("profiles", None)  # Compose has left out the inactive ones
        return project

    def shares(self) -> Shares:
        """Return the storage of other hosts that the machine already has."""
        mounts = map(str.split, self.run("cat /proc/mounts", "cannot list mounts").splitlines())
        mounted = Shares(
            mount_points=[
                path.replace("\\040", " ")
                for _, path, kind, *_ in mounts
                if kind.startswith(_NETWORK_FILE_SYSTEMS) and not path.startswith(_OWN_AUTOMOUNTS)
            ]
        )
        volumes = map(json.loads, self.run(_LIST_VOLUMES, "cannot list volumes").splitlines())
        remote_volumes = [
            volume["Name"]
            for volume in volumes
            if not rules.is_local(volume["Driver"], volume.get("Options") or {}, mounted)
        ]
        return replace(mounted, volumes=remote_volumes)

    def is_pulled(self, service: Model) -> bool:
        """Return whether a service uses its image. Many Compose files come without their source."""
        if (build := service.get("build")) is None:
            return True
        if "image" not in service or service.get("pull_policy") == "always":
            return "image" in service
        dockerfile = posixpath.join(build["context"], build.get("dockerfile", "Dockerfile"))
        if "dockerfile_inline" in build or not posixpath.isabs(dockerfile):
            return False
        script = f"test -e {shlex.quote(dockerfile)} || echo missing"
        return bool(self.run(script, "cannot find the Dockerfile"))

    def pull(self, service: Model) -> None:
        """Pull the image of a service, unless the machine has it."""
        image = service["image"]
        self.report(f"pulling {image}")
        platform = [f"--platform={service['platform']}"] if "platform" in service else []
        inspect = shlex.join(["docker", "image", "inspect", "--", image])
        pull = shlex.join(["docker", "pull", "--quiet", *platform, "--", image])
        try:
            self.run(f"{inspect} >/dev/null 2>&1 || {pull}", f"cannot pull {image}")
        except CopyFailed as error:
            cause = printable(error.output.rpartition("\n")[2])
            raise CopyFailed(f"{error.message}: {cause}", error.output) from None

    def build(self, name: str, service: Model, secrets: Model) -> None:
        self.report(f"building {name}")
        project = json.dumps({"services": {name: service}, "secrets": secrets})
        command = self._compose(f"--file={_WORK}/build.json", "--progress=plain", "build")
        script = f"printf %s {shlex.quote(project)} >{_WORK}/build.json; {command}"
        self.run(script, f"cannot build {name}")

    def erase_secrets(self) -> None:
        """Empty the files that a build context may contain, and that may have secrets."""
        named_files = (f"{self.directory}/{name}" for name in self.task.named_files)
        compose_files = (f"{_FILES}/{name}" for name in self.task.compose_files)
        script = f"""\
{shlex.join(["truncate", "--no-create", "--size=0", *named_files, *compose_files])}
find {_FILES} -type f '(' -name '.env*' -o -name '*.env' ')' -exec truncate --size=0 {{}} +
"""
        self.run(script, "cannot erase the secrets")


def _provide_images(workspace: _Workspace, project: Model, isolation: Isolation) -> list[str]:
    """Let each service use an image that the machine has. Return notes about the builds."""
    services: dict[str, Model] = project["services"]
    own = {name: service for name, service in services.items() if not workspace.is_pulled(service)}
    dockerfiles = {name: workspace.dockerfile(own[name]["build"]) for name in own if len(own) > 1}
    order = build_rules.order(workspace.task.name, own, dockerfiles)
    images = {name: service["image"] for name, service in services.items() if "image" in service}
    images |= {name: f"{_BUILT}:{workspace.task.name}-{name}" for name in own}
    builds: dict[str, Model] = {}
    built: dict[str, str] = {}
    for name in order:
        names = build_rules.names(workspace.task.name, name, own[name])
        builds[name] = {**build_rules.standalone(name, own[name], images), "image": images[name]}
        if name != order[-1]:  # the next builds may start from it
            builds[name]["build"]["tags"] = names
        built |= dict.fromkeys(names, images[name])  # other services may use it by these names
    for name, service in services.items():
        service.pop("build", None)
        if name in builds:
            service["image"] = builds[name]["image"]
        elif (image := build_rules.full_name(service["image"])) in built:
            service["image"] = built[image]
        elif service.get("pull_policy") != "never":
            workspace.pull(service)
        service["pull_policy"] = "never"
    return _build_all(workspace, builds, project.get("secrets", {}), isolation)


def _build_all(
    workspace: _Workspace, builds: Mapping[str, Model], secrets: Model, isolation: Isolation
) -> list[str]:
    """Build images. In isolation, a build has either the secrets or the network, never both."""
    if isolation is Isolation.OFF:
        for name, service in builds.items():
            workspace.build(name, service, secrets)
        return []
    online = {}
    for name, service in builds.items():
        try:
            workspace.build(
                name, service | {"build": rules.offline_build(service["build"])}, secrets
            )
        except CopyFailed:
            online[name] = service | {"build": rules.anonymous_build(service["build"])}
    if online:
        workspace.erase_secrets()
    notes = []
    for name, service in online.items():
        original = builds[name]["build"]
        lacks_input = original.get("args", {}) != service["build"]["args"] or "secrets" in original
        try:
            workspace.build(name, service, {})
        except CopyFailed:
            if not lacks_input:
                raise
            message = f"{name} can be built neither without the network nor without its secrets"
            raise NeedsNetwork(message) from None
        if lacks_input:
            notes.append(f"{name} built without its secrets")
    return notes


def _make_paths_relative(project: Model, directory: str) -> None:
    """Let the paths of unpacked files start in the project's directory, as the owner's do."""
    services = project["services"].values()
    entries = [(mount, "source") for service in services for mount in service.get("volumes", ())]
    for section in ("secrets", "configs"):
        entries += [(entry, "file") for entry in project.get(section, {}).values()]
    for entry, key in entries:
        if f"{entry.get(key)}/".startswith(f"{_FILES}/"):
            entry[key] = f"./{posixpath.relpath(entry[key], directory)}"


def _add_file(source: Path, target: Path, name: str, content: bytes) -> None:
    """Copy an archive, and add a file to it."""
    with tarfile.open(source) as old, tarfile.open(target, "w:gz", compresslevel=1) as new:
        for entry in old:
            new.addfile(entry, old.extractfile(entry) if entry.isfile() else None)
        added = tarfile.TarInfo(name)
        added.mode = 0o600
        added.size = len(content)
        new.addfile(added, io.BytesIO(content))
