"""Pull and build the images of an application, and pin them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from proa.machine.apps import cancellation, compose, engine
from proa.machine.apps.errors import AppError, Reporter, Unavailable
from proa.machine.apps.store import App, Model
from proa.machine.containers.images import is_temporary
from proa.machine.system import docker
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.wire.apps import Pin

_LOCAL = "localhost/proa"
"""Names below this keep images that no registry has. Nothing is ever pulled from there."""
_BUILD_SECONDS = 3 * 3600
_AT_ONCE = 4


def describe(system: System, reference: str) -> Model | None:
    """Return Docker's description of an image, or None if this machine lacks it."""
    image: Model | None = engine.inspect(system, f"images/{reference}/json")
    return image


def pin_all(
    app: App, project: Model, builds: Model, chosen: Mapping[str, Pin], reporter: Reporter
) -> dict[str, Pin]:
    """Build or pull the newest image of each service, unless one is ``chosen`` for its name."""
    pins = _build(app, builds, reporter)
    services = {name: entry for name, entry in project["services"].items() if name not in pins}
    # A service may use the image that another one builds, by that one's name.
    built = {builds["services"][name].get("image"): pin for name, pin in pins.items()}
    shared = {**chosen, **built}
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
        policy in ("missing", "if_not_present") or "@" in name or not _digest(name, local)
    )
    if policy != "never" and not is_final:
        reporter.progress(f"pulling {name}")
        try:
            _pull(app.system, name, service.get("platform", ""))
        except AppError as error:
            # The machine's tag may be older than the image that runs, or have been rejected.
            current = app.current()
            for pin in current.images.values() if current else ():
                if pin.name == name:
                    reporter.note(f"{error.message}; keeping the image that runs")
                    return pin
            if local is None:
                raise
            reporter.note(f"{error.message}; using the copy on this machine")
        local = describe(app.system, name)
    if local is None:
        raise AppError(f"this machine has no image {name}, and its pull_policy is never")
    if digest := _digest(name, local):
        return Pin(name, f"{name.partition('@')[0]}@{digest}", local["Id"])
    return _keep(app, name, local["Id"])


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
    """Let the image cleaner keep the ``needed`` images, and remove the others that were built."""
    references = {pin.reference for pin in needed}
    app.write("images", "".join(f"{reference}\n" for reference in sorted(references)))
    repository = _repository(app)
    listed = engine.inspect(app.system, "images/json", filters={"reference": [repository]})
    tags = {tag for image in listed for tag in image["RepoTags"] or ()}
    own = {tag for tag in tags if tag.startswith(f"{repository}:")}
    if unused := sorted(own - references):
        docker.run(app.system, "image", "rm", *unused, seconds=600)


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


def _build(app: App, builds: Model, reporter: Reporter) -> dict[str, Pin]:
    pins = {}
    temporary = f"{_repository(app)}:building"
    for name, service in builds["services"].items():
        reporter.progress(f"building {name}")
        project = {**builds, "services": {name: {**service, "image": temporary}}}
        with cancellation.killing_programs(app.system):
            result = compose.run(app, project, "--progress=plain", "build", seconds=_BUILD_SECONDS)
        image = describe(app.system, temporary) if result.code == 0 else None
        if image is None:
            raise AppError(f"cannot build {name}", output=result.output)
        pins[name] = _keep(app, "", image["Id"])
    return pins


def _keep(app: App, name: str, image_id: str) -> Pin:
    """Give an image without a digest a name that never moves."""
    reference = f"{_repository(app)}:{image_id.removeprefix('sha256:')[:12]}"
    docker.output(app.system, "tag", image_id, reference)
    return Pin(name, reference, image_id)


def _repository(app: App) -> str:
    """Return the local name of an application's images. It has stricter rules than its own."""
    return f"{_LOCAL}/" + re.sub(r"_|-$", lambda match: f".{ord(match[0]):x}", app.name)
