"""The part that ``proa.apps`` has in an attempt to apply a group's configuration."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict

from proa.machine import apps
from proa.machine.apps import declaration, declared, declared_state
from proa.machine.apps.declared_state import Status
from proa.machine.apps.store import App
from proa.machine.cloudconfig.changes import GROUP_DOCUMENT, Change, WriteFile
from proa.machine.cluster import app_images
from proa.machine.cluster.group import Outcome, Version
from proa.machine.system.machine import System
from proa.wire.health import Verdict

IMAGES = declaration.images_path(GROUP_DOCUMENT)
"""It is on trial with the configuration."""

_MAX_SECONDS = 3600


def fingerprints(system: System) -> dict[str, str]:
    """Return the fingerprint of each declaration of the group."""
    declarations = declaration.of_document(system, GROUP_DOCUMENT)
    return {app.name: app.fingerprint for app in declarations}


def use_same_images(system: System, version: Version, changes: Sequence[Change]) -> None:
    """Let the applications of a version use the images of the machines that have applied it."""
    file = system.path(IMAGES)
    written = (change.path for change in changes if isinstance(change, WriteFile))
    if declaration.path(GROUP_DOCUMENT) not in written:
        system.files.remove(file)
        return
    images = {
        name: {tag: asdict(pin) for tag, pin in pins.items()}
        for name, pins in app_images.of_version(system, version).items()
    }
    file.parent.mkdir(parents=True, exist_ok=True)
    system.files.replace(file, json.dumps(images), 0o600)


def wait(system: System) -> None:
    """Wait until the machine has followed the declarations."""
    if system.path(apps.DIRECTORY).exists() or system.path(apps.DECLARED).exists():
        system.run(["systemctl", "start", apps.SERVICE], _MAX_SECONDS)


def outcome(system: System, before: dict[str, str]) -> Outcome:
    """Judge the declarations that have changed. ``before`` are the earlier :func:`fingerprints`."""
    for name, fingerprint in fingerprints(system).items():
        if before.get(name) == fingerprint:
            continue
        wait(system)
        app = App(system, name)
        progress = declared_state.read(app)
        status = progress.status if progress.fingerprint == fingerprint else Status.INTERRUPTED
        verdict = verdict_for(status, is_running=app.state().current != 0)
        if verdict is not Verdict.GOOD:
            reason = progress.reason or f"see `journalctl -u {apps.SERVICE}`"
            return Outcome(verdict, f"application {name}: {reason}")
    return Outcome(Verdict.GOOD)


def verdict_for(status: Status, *, is_running: bool) -> Verdict:
    """Return what the status of a declaration means for the configuration."""
    # A new machine may need the rest of the configuration before its owner can send secrets.
    if status is Status.DONE or (status is Status.WAITING and not is_running):
        return Verdict.GOOD
    return Verdict.BAD if status in (Status.BAD, Status.REFUSED) else Verdict.INCONCLUSIVE


def share_images(system: System, version: Version) -> None:
    """Share the images that the declarations use here with the next machines."""
    images = {}
    for name, fingerprint in fingerprints(system).items():
        current = App(system, name).current()
        if current is not None and current.is_from(fingerprint):
            images[name] = declared.registry_pins(current)
    if images:
        app_images.publish(system, version, images)
