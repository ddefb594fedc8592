"""Share the images of applications in a cluster, so that all machines run the same ones.

The values are signed, because every local user can write to etcd, and an image runs as root.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, replace
from typing import Any

from proa.machine.apps import updates
from proa.machine.apps.store import Revision
from proa.machine.apps.updates import Verdicts
from proa.machine.cluster import access, group, joining
from proa.machine.cluster.etcd import Etcd, KeyValue
from proa.machine.cluster.group import Version
from proa.machine.system.errors import MachineError
from proa.machine.system.machine import System
from proa.wire.apps import Pin, load_pins

APPS = "/proa/apps/"
"""Has the :class:`Verdicts` of each application with automatic updates."""

Images = Mapping[str, Mapping[str, Pin]]
"""The images of each application, by their names in the Compose file."""


def exchange(system: System, name: str, own: Verdicts, current: Revision) -> Verdicts:
    """Add this machine's verdicts to those of its cluster, and return all.

    Raises :class:`EtcdError` if the cluster does not answer.
    """
    joined = joining.joined(system)
    if joined is None:
        return updates.merge(own, Verdicts(), current)
    key = f"{APPS}{name}"

    async def work(etcd: Etcd) -> Verdicts:
        while True:
            entry = await etcd.get(key)
            shared = updates.load_verdicts(_opened(system, key, entry))
            merged = updates.merge(own, shared, current)
            rejected = {
                image: replace(rejection, machine=rejection.machine or joined.name)
                for image, rejection in merged.rejected.items()
            }
            with_rejected = replace(merged, rejected=rejected)
            if _facts(with_rejected) == _facts(shared) or not joining.may_sign(system):
                return merged
            signed = joining.sign(system, {"key": key, **asdict(with_rejected)})
            if await etcd.replace(key, signed, entry.changed if entry else 0):
                return merged

    return _connected(system, work)


def _facts(verdicts: Verdicts) -> object:
    return verdicts.good, verdicts.rejected.keys()


def of_version(system: System, version: Version) -> Images:
    """Return the images that earlier machines run with a version of the group's configuration."""
    key = _key(version)

    async def work(etcd: Etcd) -> Images:
        stored = _opened(system, key, await etcd.get(key))
        if stored.get("pushed") != version.time:  # a restored cluster may use a number again
            return {}
        images = {}
        for name, entry in stored["apps"].items():
            verdicts = _opened(system, f"{APPS}{name}", await etcd.get(f"{APPS}{name}"))
            pins = load_pins(entry["images"])
            images[name] = _updated(pins, entry["time"], updates.load_verdicts(verdicts))
        return images

    return _connected(system, work)


def _updated(pins: Mapping[str, Pin], time: float, verdicts: Verdicts) -> dict[str, Pin]:
    """Return images with the automatic updates since a time, for a machine that comes late."""
    later = {
        name: choice.pin
        for name, choice in verdicts.good.items()
        if name in pins and choice.time > time and choice.pin.id not in verdicts.rejected
    }
    return {**pins, **later}


def publish(system: System, version: Version, images: Images) -> None:
    """Store the images of the applications for which no other machine has done so."""
    key = _key(version)
    own = {
        name: {"time": system.now(), "images": {tag: asdict(pin) for tag, pin in pins.items()}}
        for name, pins in images.items()
    }

    async def work(etcd: Etcd) -> None:
        while True:
            entry = await etcd.get(key)
            stored = _opened(system, key, entry)
            stored_apps = stored["apps"] if stored.get("pushed") == version.time else {}
            if own.keys() <= stored_apps.keys() or not joining.may_sign(system):
                return
            document = {"key": key, "pushed": version.time, "apps": {**own, **stored_apps}}
            signed = joining.sign(system, document)
            if await etcd.replace(key, signed, entry.changed if entry else 0):
                return

    _connected(system, work)


def _key(version: Version) -> str:
    return f"{group.GROUPS}{version.group}/images/{version.number}"


def _opened(system: System, key: str, entry: KeyValue | None) -> Mapping[str, Any]:
    """Return the document that a machine has signed for this key, or an empty one."""
    with contextlib.suppress(MachineError, ValueError, TypeError):
        document = dict(joining.verify(system, entry.value)) if entry else {}
        if document.get("key") == key:
            return document
    return {}


def _connected[T](system: System, work: Callable[[Etcd], Awaitable[T]]) -> T:
    async def run() -> T:
        etcd_access = access.find(system)
        with contextlib.closing(Etcd(etcd_access.urls, etcd_access.context)) as etcd:
            return await work(etcd)

    return asyncio.run(run())
