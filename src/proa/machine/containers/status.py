"""Describe the containers of this machine, for ``proactl containers``."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from proa.machine.containers import deploy, engines, images
from proa.machine.containers.container import Container
from proa.machine.system import lingering
from proa.machine.system.assignments import assignments
from proa.machine.system.machine import System

_PORT = re.compile(r"^Port=([a-z]+):([0-9:]+)$", re.MULTILINE)


@dataclass(frozen=True)
class View:
    """What `proactl containers --json` prints for each container. ``memory`` is in bytes."""

    name: str
    engine: str
    state: str
    image: str
    ports: tuple[str, ...] = ()
    health: str = ""
    memory: int | None = None
    declared: bool = False
    failure: str = ""
    """Why it does not run. If an earlier version runs, why the newest one does not."""
    failed_image: str = ""
    """The image of that newest version."""
    user: str = ""
    """The owner of a rootless container."""


def gather(system: System) -> list[View]:
    """Return all containers of Docker, Podman and systemd-nspawn, by name."""
    all_views = [*_of_engines(system), *_machines(system)]
    views = {view.name: view for view in all_views if view.engine != "podman"}
    for name, container in deploy.declared(system).items():
        if name not in views:
            state = _unit_state(system, container)
            views[name] = View(name, container.engine, state, container.image, container.ports)
        views[name] = _with_failure(system, views[name], container)
    of_podman = (view for view in all_views if view.engine == "podman")
    return sorted((*views.values(), *of_podman), key=lambda view: view.name)


def _with_failure(system: System, view: View, container: Container) -> View:
    """Add what is known about a declared container."""
    saved = deploy.state(system, view.name)
    image = (saved.container or container).image
    if saved.failure:
        reason = saved.failure.reason
        failed = saved.failure.image
        return replace(view, declared=True, image=image, failure=reason, failed_image=failed)
    stopped = view.state in ("restarting", "failed")
    reason = deploy.last_output(system, container) if stopped else ""
    return replace(view, declared=True, image=image, failure=reason)


def _of_engines(system: System) -> Iterator[View]:
    users = [
        user for user in lingering.users(system) if system.path(f"/run/user/{user.uid}").exists()
    ]
    for engine in engines.available(system, users):
        for inspected in engine.inspected(system):
            state = inspected["State"]
            ended = state["Status"] == "exited" and state["ExitCode"] != 0
            group = state.get("CgroupPath") or f"/system.slice/docker-{inspected['Id']}.scope"
            yield View(
                engines.name_of(inspected),
                engine.program,
                state["Status"],
                inspected["Config"]["Image"],
                tuple(dict.fromkeys(_published(inspected))),
                (state.get("Health") or {}).get("Status", ""),
                _memory(system, group.removeprefix("/")),
                failure=state["Error"] or (f"exit status {state['ExitCode']}" if ended else ""),
                user=engine.user.name if engine.user else "",
            )


def _published(inspected: Mapping[str, Any]) -> Iterator[str]:
    """Yield the published ports as `docker run --publish` has them."""
    for inner, bindings in sorted((inspected["NetworkSettings"]["Ports"] or {}).items()):
        for binding in bindings or ():
            everywhere = binding["HostIp"] in ("", "0.0.0.0", "::")  # noqa: S104 (nothing binds here)
            address = "" if everywhere else f"{binding['HostIp']}:"
            yield f"{address}{binding['HostPort']}:{inner.removesuffix('/tcp')}"


def _machines(system: System) -> Iterator[View]:
    for path in system.path(images.MACHINES).glob("[!.]*"):
        container = deploy.state(system, path.name).container
        if container is None or not container.has_init:
            container = Container(path.name, str(path), engine="nspawn")
        state = _unit_state(system, container)
        settings = system.text(f"/etc/systemd/nspawn/{path.name}.nspawn")
        yield View(
            path.name,
            "nspawn",
            state,
            container.image,
            tuple(
                f"{p}/{protocol}".removesuffix("/tcp") for protocol, p in _PORT.findall(settings)
            ),
            deploy.check(system, container)[0] if state == "running" else "",
            _memory(system, f"machine.slice/{container.unit}"),
        )


def _memory(system: System, group: str) -> int | None:
    text = system.text(f"/sys/fs/cgroup/{group}/memory.current")
    return int(text) if text else None


def _unit_state(system: System, container: Container) -> str:
    show = ("systemctl", "show", "--property=ActiveState,SubState", container.unit)
    unit = assignments(system.output(*show))
    if unit.get("SubState") == "auto-restart":
        return "restarting"
    states = {"active": "running", "activating": "starting", "failed": "failed"}
    return states.get(unit.get("ActiveState", ""), "stopped")
