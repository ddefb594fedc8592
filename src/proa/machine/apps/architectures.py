"""Check that images fit the processors of the machines."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

from proa.machine.apps import images
from proa.machine.apps.errors import AppError, Reporter
from proa.machine.apps.store import Model
from proa.machine.system import docker
from proa.machine.system.machine import System
from proa.wire.architecture import ARCHITECTURES

_HINT = "use an image for this processor, or let the machine build one with build:"


def check_registry(
    system: System, project: Model, builds: Model, needed: Collection[str], reporter: Reporter
) -> None:
    """Raise :class:`AppError` if a registry lacks an image for one of these architectures."""
    built = {service.get("image") for service in builds["services"].values()}
    services = (service for service in project["services"].values() if "platform" not in service)
    for name in sorted({service.get("image") for service in services} - {None, *built}):
        reporter.progress(f"checking the architectures of {name}")
        if not (offered := _offered(system, name)):
            reporter.note(f"cannot tell whether {name} exists for {' and '.join(needed)}")
        elif missing := sorted({*needed} - offered):
            raise AppError(f"{name} has no image for {' and '.join(missing)}", hint=_HINT)


def check_pulled(system: System, project: Model, image_info: Mapping[str, Model]) -> None:
    """Reject an image for the other architecture. Docker pulls it if a tag has only that one."""
    for name, service in project["services"].items():
        architecture = image_info[name].get("Architecture")
        if (
            architecture in ARCHITECTURES
            and architecture != system.architecture
            and "platform" not in service
        ):
            problem = f"is for {architecture}, but this machine is {system.architecture}"
            raise AppError(f"the image of {name} {problem}", hint=_HINT)


def _offered(system: System, name: str) -> set[str]:
    platforms = images.ask_registry(system, name).get("Platforms") or []
    if not platforms:
        # This uses root's logins, but a rate limit counts each architecture.
        result = docker.run(system, "manifest", "inspect", "--verbose", name)
        answer = json.loads(result.output) if result.code == 0 else []
        entries = answer if isinstance(answer, list) else [answer]
        platforms = [entry["Descriptor"].get("platform", {}) for entry in entries]
    return {platform["architecture"] for platform in platforms if platform.get("os") == "linux"}
