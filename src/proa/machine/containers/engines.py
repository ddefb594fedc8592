"""Ask Docker and Podman about their containers, with one interface."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from proa.machine.containers import docker
from proa.machine.system import lingering
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.lingering import User
from proa.machine.system.machine import Completed, System

Inspected = Mapping[str, Any]
"""A container, as `docker inspect` and `podman inspect` describe it."""

_PODMAN = "/usr/bin/podman"
# Any command of Podman would create its directories, and a process that stays.
_IF_USED = (
    '[ -d "$1" ] || [ -d "${XDG_RUNTIME_DIR:-/run}/libpod" ] || exit 0; shift; exec podman "$@"'
)
_ACTIONS = ("attach", "start", "kill", "stop", "die", "died")
_SIGHUP = "1"


@dataclass(frozen=True)
class Exit:
    """The last end of a container. ``requested`` is True after a command such as `docker stop`."""

    id: str
    name: str
    image: str
    labels: Mapping[str, str]
    started: float
    time: float
    status: int
    requested: bool
    attached: bool


@dataclass(frozen=True)
class Engine:
    """Docker, or the Podman of root or of a ``user``."""

    program: str
    user: User | None = None

    @property
    def suffix(self) -> str:
        """What follows the name of a container, to distinguish it from those of other engines."""
        if self == DOCKER:
            return ""
        return f" (Podman, user {self.user.name})" if self.user else " (Podman)"

    def run(self, system: System, *arguments: str, seconds: float = 120) -> Completed:
        """Run a command of this engine's client."""
        if self == DOCKER:
            return system.run(["docker", *arguments], seconds)
        data = f"{self.user.home}/.local/share" if self.user else "/var/lib"
        command = ["sh", "-c", _IF_USED, "sh", f"{data}/containers/storage", *arguments]
        return system.run(lingering.unconfined(command, self.user), seconds)

    def inspected(self, system: System) -> list[Inspected]:
        """Return all containers, or raise :class:`MachineError`."""
        if self == DOCKER:
            return docker.inspected(system)
        listed = self.run(system, "ps", "--all", "--quiet", "--no-trunc")
        if listed.code != 0:
            raise MachineError(Code.UNEXPECTED, listed.output.strip().rpartition("\n")[2])
        ids = [line for line in listed.output.splitlines() if line.isalnum()]  # not its warnings
        if not ids:
            return []
        shown = self.run(system, "container", "inspect", "--format", "{{json .}}", *ids)
        return [found for found in _objects(shown.output) if not found.get("IsInfra")]

    def exits(self, system: System, since: float) -> dict[str, Exit]:
        """Return the containers that have ended, by ID. Docker remembers only its last events."""
        end = f"--until={system.now():.6f}" if self == DOCKER else "--stream=false"
        filters = (f"--filter=event={action}" for action in _ACTIONS)
        options = (f"--since={since:.0f}", end, "--filter=type=container", *filters)
        output = self.run(system, "events", *options, "--format={{json .}}", seconds=30).output
        return exits(list(_objects(output)))

    def is_stopped_on_request(self, system: System, container: Inspected) -> bool:
        """Return whether a command such as `docker stop` has ended a container."""
        if self != DOCKER:
            return bool(container["State"].get("StoppedByUser"))
        # The API does not have this flag, by which Docker itself decides what to restart.
        directory = container["HostnamePath"].rpartition("/")[0]
        settings = json.loads(system.text(f"{directory}/config.v2.json") or "{}")
        return bool(settings.get("HasBeenManuallyStopped"))


DOCKER = Engine("docker")


def available(system: System, users: Sequence[User]) -> list[Engine]:
    """Return the engines that can be asked now. ``users`` are those whose services run."""
    found = [DOCKER] if docker.is_active(system) else []
    if system.path(_PODMAN).exists():
        found += [Engine("podman", user) for user in (None, *users)]
    return found


def name_of(container: Inspected) -> str:
    return str(container["Name"]).removeprefix("/")


def exits(events: Sequence[Mapping[str, Any]]) -> dict[str, Exit]:
    """Return the last end of each container in the events of Docker or Podman."""
    history: dict[str, list[tuple[str, float, Mapping[str, Any]]]] = {}
    for event in events:
        if "Actor" in event:
            container, action = event["Actor"]["ID"], event["Action"]
            details = event["Actor"]["Attributes"]
        else:
            container, action = event["ID"], event["Status"].replace("died", "die")
            details = {"name": event["Name"], "image": event["Image"]}
            details |= {**(event.get("Attributes") or {})}
            details["exitCode"] = event.get("ContainerExitCode", 0)
        if details.get("signal") != _SIGHUP:
            history.setdefault(container, []).append((action, event["timeNano"] / 1e9, details))
    ended = ((container, _last_exit(container, steps)) for container, steps in history.items())
    return {container: found for container, found in ended if found}


def _last_exit(
    container: str, steps: Sequence[tuple[str, float, Mapping[str, Any]]]
) -> Exit | None:
    deaths = [(time, details) for action, time, details in steps if action == "die"]
    if not deaths:
        return None
    time, details = deaths[-1]
    starts = [at for action, at, _ in steps if action == "start"]
    started = max((at for at in starts if at <= time), default=0.0)
    actions = {action for action, at, _ in steps if at >= started}
    return Exit(
        container,
        details["name"],
        details["image"],
        details,
        started,
        time,
        int(details["exitCode"]),
        requested=bool(actions & {"kill", "stop"}),
        attached=any(action == "attach" for action, _, _ in steps),
    )


def _objects(output: str) -> Iterator[Mapping[str, Any]]:
    """Yield the lines that are JSON. Others are warnings, or say that a container has just gone."""
    for line in output.split("\n"):
        if line.startswith("{"):
            yield json.loads(line)
