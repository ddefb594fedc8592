"""Call Docker's command-line client."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from typing import Any

from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import Completed, System

DOWNLOAD_SECONDS = 3600.0

# In percent of the disk: images are removed above the first limit, until it is below the second.
_FULL = 85
_ENOUGH = 75
# In percent of the disk: unused images that take less are not the reason why it is full.
_WORTH_DOWNLOADING = 1
_WORTH_LOSING = 10

# The exit statuses of `systemctl is-active` for an inactive and for a missing unit.
_NOT_ACTIVE = (3, 4)

_LOGIN = "if the registry needs a login, run 'sudo docker login': only root's logins are used"
_REFUSALS = ("no basic auth", "unauthorized", "denied", "forbidden")
_HINTS = {
    ":53: bind: address already in use": (
        "systemd-resolved uses this port on 127.0.0.53, so publish it as ADDRESS:53:53/udp"
    ),
    "no chain/target/match": "if the firewall was flushed, run 'sudo systemctl restart docker'",
}


def docker(system: System, *arguments: str, seconds: float = 120.0) -> str:
    """Return the output of ``docker``, or raise :class:`MachineError` with its last line."""
    return output_of(system.run(["docker", *arguments], seconds))


def output_of(result: Completed) -> str:
    """Return the output of a command, or raise :class:`MachineError` if it has failed."""
    if result.code != 0:
        raise _error(result)
    return result.output.strip()


def _error(result: Completed) -> MachineError:
    last = result.output.strip().rpartition("\n")[2] or f"exit status {result.code}"
    return MachineError(Code.UNEXPECTED, last.removeprefix("Error response from daemon: "))


def pull(system: System, name: str, platform: str = "") -> None:
    """Download an image, or raise :class:`MachineError`."""
    options = ("--quiet", f"--platform={platform}") if platform else ("--quiet",)
    try:
        docker(system, "pull", *options, name, seconds=DOWNLOAD_SECONDS)
    except MachineError as error:
        if any(words in error.message.lower() for words in _REFUSALS):
            raise MachineError(Code.UNEXPECTED, f"{error.message}; {_LOGIN}") from None
        raise


def hint(output: str) -> str:
    """Return what to do about the error with which a container did not start, or ""."""
    return next((text for words, text in _HINTS.items() if words in output.lower()), "")


def has_image(system: System, name: str) -> bool:
    return system.run(["docker", "image", "inspect", "--format", "{{.Id}}", name], 120).code == 0


def is_active(system: System) -> bool:
    """Return whether Docker runs. Any command of its client would start it."""
    result = system.run(["systemctl", "is-active", "--quiet", "docker.service"], 60)
    if result.code != 0 and result.code not in _NOT_ACTIVE:
        raise MachineError(Code.UNEXPECTED, f"cannot ask systemd about Docker: {_error(result)}")
    return result.code == 0


def inspected(system: System) -> list[Mapping[str, Any]]:
    """Return Docker's description of all containers, or raise :class:`MachineError`."""
    return inspect_all(lambda *arguments: system.run(["docker", *arguments], 120))


def inspect_all(client: Callable[..., Completed]) -> list[Mapping[str, Any]]:
    """Describe all containers. ``client`` runs a command of Docker or Podman."""

    def listed() -> list[str]:
        lines = output_of(client("ps", "--all", "--quiet", "--no-trunc")).splitlines()
        return [line for line in lines if line.isalnum()]  # not the warnings

    ids = listed()
    while ids:
        shown = client("container", "inspect", "--format", "{{json .}}", *ids)
        if shown.code == 0:
            return json_lines(shown.output)
        # The command also fails if a container has just been removed.
        existing = listed()
        if set(ids) <= set(existing):
            raise _error(shown)
        ids = [container for container in ids if container in existing]
    return []


def json_lines(output: str) -> list[Mapping[str, Any]]:
    """Return the objects that a client has printed, without its warnings."""
    return [json.loads(line) for line in output.split("\n") if line.startswith("{")]


def remove_unused_images(system: System, needed: Collection[str], *, now: bool = False) -> None:
    """Remove images while they fill the disk, and print their names.

    Images of containers and those with the names ``needed`` stay. With ``now``, all others that
    can be downloaded again are removed, even if the disk is not nearly full.
    """
    import shutil

    root = docker(system, "info", "--format", "{{.DockerRootDir}}").rpartition("\n")[2]

    def used() -> float:
        usage = shutil.disk_usage(system.path(root))
        return 100 * usage.used / (usage.used + usage.free)

    if used() < _FULL and not now:
        return
    percent = shutil.disk_usage(system.path(root)).total / 100
    unused = _unused_images(system, needed)
    replaceable = [image for image in unused if not _is_only_copy(image)]
    if now or sum(image["Size"] for image in replaceable) >= _WORTH_DOWNLOADING * percent:
        for image in sorted(replaceable, key=lambda image: image["Created"]):
            if now or used() >= _ENOUGH:
                _remove_image(system, image)
    only_copies = sorted(filter(_is_only_copy, unused), key=_own_size)
    while used() >= _FULL and sum(map(_own_size, only_copies)) >= _WORTH_LOSING * percent:
        _remove_image(system, only_copies.pop())
    if used() >= _FULL:
        print(f"the disk of {root} is {used():.0f} % full, but not with unused images", flush=True)


def _unused_images(system: System, needed: Collection[str]) -> list[Mapping[str, Any]]:
    kept = {container["Image"] for container in inspected(system)}
    for name in needed:
        if has_image(system, name):
            kept.add(docker(system, "image", "inspect", "--format", "{{.Id}}", name))
    # The client shows shared sizes only after it has measured all volumes.
    api = ("--unix-socket", "/run/docker.sock", "http://docker/images/json?shared-size=1")
    output = system.output("curl", "--fail", "--silent", "--show-error", "--noproxy", "*", *api)
    return [image for image in json.loads(output) if image["Id"] not in kept]


def _is_only_copy(image: Mapping[str, Any]) -> bool:
    """Return whether the owner has built or imported an image, and no registry has it."""
    has_tag = any(not tag.startswith("archive:") for tag in image["RepoTags"] or ())
    return has_tag and not image["RepoDigests"]


def _own_size(image: Mapping[str, Any]) -> int:
    return int(image["Size"] - max(image["SharedSize"], 0))


def _remove_image(system: System, image: Mapping[str, Any]) -> None:
    if system.run(["docker", "image", "rm", "--force", image["Id"]], 600).code == 0:
        names = ", ".join(image["RepoTags"] or image["RepoDigests"] or [image["Id"]])
        print(f"the disk is nearly full: removed the unused image {names}", flush=True)
