"""Pull and build the images of an application, and pin them."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from proa.machine import apps
from proa.machine.apps import build_cache, cancellation, compose, engine, model
from proa.machine.apps import builds as rules
from proa.machine.apps.errors import AppError, Reporter, Unavailable
from proa.machine.apps.store import App, Model
from proa.machine.containers import deploy, image_cleanup
from proa.machine.containers.images import is_temporary
from proa.machine.system import disk, docker, memory
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.wire.apps import Pin
from proa.wire.text import decode

_LOCAL = "localhost/proa"
"""Names below this keep images that no registry has. Nothing is ever pulled from there."""
_LENT = f"{apps.DIRECTORY}/.image-names.json"
"""Has the names that builds are using, each with the ID of the image that had it before, or ""."""
_BUILD_SECONDS = 3 * 3600
_AT_ONCE = 4
_IF_MISSING = ("missing", "if_not_present")


def describe(system: System, reference: str) -> Model | None:
    """Return Docker's description of an image, or None if this machine lacks it."""
    image: Model | None = engine.inspect(system, f"images/{reference}/json")
    return image


def pin_all(
    app: App, project: Model, builds: Model, chosen: Mapping[str, Pin], reporter: Reporter
) -> dict[str, Pin]:
    """Build or pull the newest image of each service, unless one is ``chosen`` for its name."""
    recorded = build_cache.recording(app) if builds["services"] else contextlib.nullcontext()
    with recorded, _returning_names(app.system):
        pins = _build(app, project, builds, reporter)
    services = {name: entry for name, entry in project["services"].items() if name not in pins}
    # A service may use the image that another one builds, by that one's name.
    built = {
        image: pin
        for name, pin in pins.items()
        for image in rules.names(app.name, name, builds["services"][name])
    }
    used = {entry["image"]: rules.full_name(entry["image"]) for entry in services.values()}
    shared = {**chosen, **{image: built[name] for image, name in used.items() if name in built}}
    service_by_image = {
        entry["image"]: entry for entry in services.values() if entry["image"] not in shared
    }
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        pulled = pool.map(
            lambda service: pin_newest(app, service, reporter), service_by_image.values()
        )
        by_image = shared | dict(zip(service_by_image, pulled, strict=True))
    return pins | {name: by_image[entry["image"]] for name, entry in services.items()}


def pin_newest(app: App, service: Model, reporter: Reporter) -> Pin:
    """Pull the image of a service, unless only this machine has it or its policy forbids that."""
    name = service["image"]
    local = describe(app.system, name)
    policy = service.get("pull_policy", "always")
    is_final = local is not None and (
        policy in _IF_MISSING or "@" in name or not _digest(name, local)
    )
    if policy != "never" and not is_final:
        reporter.progress(f"pulling {name}")
        try:
            _pull(app.system, name, service.get("platform", ""))
        except AppError as error:
            # The tag may have a newer image, and the owner would believe that it runs.
            current = app.current()
            running = [
                pin for pin in (current.images.values() if current else ()) if pin.name == name
            ]
            if running and policy in _IF_MISSING:
                return running[0]
            if running or local is not None:
                instead = f"image: {running[0].reference}" if running else "pull_policy: missing"
                error.hint = f"to deploy with the image that this machine has, write `{instead}`"
            raise
        local = describe(app.system, name)
    if local is None:
        message = f"this machine has no image {name}, and its pull_policy is never"
        raise AppError(message, hint="remove `pull_policy`, or run `sudo docker load` there")
    if digest := _digest(name, local):
        return Pin(name, f"{name.partition('@')[0]}@{digest}", local["Id"])
    return keep(app, name, local["Id"])


def pull_tag(system: System, name: str, platform: str) -> Pin:
    """Return the image that a registry has for a tag now.

    Docker asks for the digest with a HEAD request, which rate limits do not count, and downloads
    nothing if it has that image. It also uses root's logins and the machine's mirrors.
    """
    _pull(system, name, platform)
    image = describe(system, name)
    if image is None or not (digest := _digest(name, image)):
        raise Unavailable(f"the image {name} was removed right after its download")
    return Pin(name, f"{name}@{digest}", image["Id"])


def identified(pins: Mapping[str, Pin], image_info: Mapping[str, Model]) -> dict[str, Pin]:
    """Return the pins of services with this machine's IDs, which depend on its architecture."""
    return {service: replace(pin, id=image_info[service]["Id"]) for service, pin in pins.items()}


def provide(system: System, pins: Mapping[str, Pin], reporter: Reporter) -> dict[str, Model]:
    """Return the description of each service's image. Pull those that are missing."""

    def provide_one(pin: Pin) -> Model:
        image = describe(system, pin.reference)
        if image is None and pin.is_in_registry:
            reporter.progress(f"pulling {pin.name}")
            _pull(system, pin.reference)
            image = describe(system, pin.reference)
        if image is None:
            message = f"the image {pin.name or pin.reference} is no longer on this machine"
            raise AppError(message, hint="deploy the application again")
        return image

    distinct = list(set(pins.values()))
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        image_info = dict(zip(distinct, pool.map(provide_one, distinct), strict=True))
    return {service: image_info[pin] for service, pin in pins.items()}


def newest_digest(system: System, name: str) -> str:
    """Ask the registry for the digest of a tag, without pulling it. Return "" if that fails."""
    return str(ask_registry(system, name).get("Descriptor", {}).get("digest", ""))


def ask_registry(system: System, name: str) -> Model:
    """Return what a registry says about an image without a login, or nothing."""
    try:
        return docker.inspect(system, f"distribution/{name}/json", seconds=30) or {}
    except docker.NoAnswer:
        return {}


def release(app: App, needed: Iterable[Pin]) -> None:
    """Let the image cleaner keep the ``needed`` images, and remove those of earlier revisions.

    Pulled images outlast a removal of the application, because it may be deployed again.
    """
    references = {pin.reference for pin in needed}
    earlier = set((disk.read(app.directory / "images") or b"").decode().split())
    app.write("images", "".join(f"{reference}\n" for reference in sorted(references)))
    repository = _repository(app)
    listed = engine.inspect(app.system, "images/json", filters={"reference": [repository]})
    tags = {tag for image in listed for tag in image["RepoTags"] or ()}
    own = {tag for tag in tags if tag.startswith(f"{repository}:")}
    if unused := sorted(own - references):
        docker.run(app.system, "image", "rm", *unused, seconds=600)
    if not app.revisions():
        build_cache.forget_removed(app.system)
    elif pulled := {reference for reference in earlier - references if "@" in reference}:
        image_cleanup.remove_replaced(app.system, pulled, deploy.image_names(app.system))


def _pull(system: System, name: str, platform: str = "") -> None:
    try:
        with cancellation.killing_programs(system):
            docker.pull(system, name, platform)
    except MachineError as error:
        kind = Unavailable if is_temporary(error.message, name) else AppError
        raise kind(f"cannot pull {name}: {error.message}") from None


def _digest(name: str, image: Model) -> str:
    """Return the digest under which the registry of ``name`` has an image, or ""."""
    if "@" in name:
        return name.partition("@")[2]
    head, _, last = name.rpartition("/")
    repository = f"{head}/{last.partition(':')[0]}".removeprefix("/")
    # Docker leaves out its default registry.
    repository = repository.removeprefix("index.").removeprefix("docker.io/")
    repository = repository.removeprefix("library/")
    for entry in image.get("RepoDigests") or ():
        if entry.partition("@")[0] in (repository, f"index.{repository}"):
            return str(entry.partition("@")[2])
    return ""


def _build(app: App, project: Model, builds: Model, reporter: Reporter) -> dict[str, Pin]:
    by_need = sorted(builds["services"], key=lambda name: len(model.dependencies(project, [name])))
    services = {name: builds["services"][name] for name in by_need}
    dockerfiles = {name: _dockerfile(service["build"]) for name, service in services.items()}
    order = rules.order(app.name, services, dockerfiles)
    # The services that are not built can be the context of a build, too.
    pulled = {
        name: entry["image"] for name, entry in project["services"].items() if "image" in entry
    }
    pins: dict[str, Pin] = {}
    by_definition: dict[str, Pin] = {}
    for name in order:
        references = pulled | {other: pin.reference for other, pin in pins.items()}
        service = rules.standalone(name, services[name], references)
        definition = json.dumps(service, sort_keys=True)
        if definition not in by_definition:
            reporter.progress(f"building {name}")
            by_definition[definition] = _build_one(app, name, service, builds)
        pins[name] = by_definition[definition]
        if name != order[-1]:
            for image in rules.names(app.name, name, services[name]):
                _lend_name(app.system, image, pins[name])
    return pins


def _dockerfile(build: Model) -> str:
    file = Path(build["context"], build.get("dockerfile", "Dockerfile"))
    return build.get("dockerfile_inline") or (decode(file.read_bytes()) if file.is_file() else "")


def _build_one(app: App, name: str, service: Model, builds: Model) -> Pin:
    temporary = f"{_repository(app)}:building"
    project = {**builds, "services": {name: {**service, "image": temporary}}}
    earlier = memory.last_kill(app.system)
    with cancellation.killing_programs(app.system):
        result = compose.run(app, project, "--progress=plain", "build", seconds=_BUILD_SECONDS)
    image = describe(app.system, temporary) if result.code == 0 else None
    if image is None and any(kill.is_of_build for kill in memory.kills(app.system, earlier)):
        hint = "build it elsewhere and name it with `image:`, or give the machine more memory"
        raise AppError(f"cannot build {name}: out of memory", hint=hint, output=result.output)
    if image is None:
        raise AppError(f"cannot build {name}", output=result.output)
    return keep(app, "", image["Id"])


def _lend_name(system: System, name: str, pin: Pin) -> None:
    """Let the next builds find an image under the owner's name for it."""
    lent = json.loads(disk.read(system.path(_LENT)) or "{}")
    lent.setdefault(name, (describe(system, name) or {}).get("Id", ""))
    system.files.replace(system.path(_LENT), json.dumps(lent), 0o600)
    docker.output(system, "tag", pin.id, name)


@contextlib.contextmanager
def _returning_names(system: System) -> Iterator[None]:
    """Undo :func:`_lend_name`, also after a power cut. Other applications may use those names."""

    def give_back() -> None:
        if (content := disk.read(system.path(_LENT))) is not None:
            for name, before in json.loads(content).items():
                if not before or docker.run(system, "tag", before, name).code != 0:
                    docker.run(system, "image", "rm", "--no-prune", name)
            system.files.remove(system.path(_LENT))

    give_back()
    try:
        yield
    finally:
        give_back()


def keep(app: App, name: str, image_id: str) -> Pin:
    """Give an image without a digest a name that never moves."""
    reference = f"{_repository(app)}:{image_id.removeprefix('sha256:')[:12]}"
    docker.output(app.system, "tag", image_id, reference)
    return Pin(name, reference, image_id)


def _repository(app: App) -> str:
    """Return the local name of an application's images. It has stricter rules than its own."""
    return f"{_LOCAL}/" + re.sub(r"_|-$", lambda match: f".{ord(match[0]):x}", app.name)
