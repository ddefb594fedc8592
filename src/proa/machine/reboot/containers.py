"""Keep Docker's containers running during a quiet update.

Docker leaves its containers alone if its setting ``live-restore`` is on. That is Proa's default,
but an owner can turn it off.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from proa.machine.boot import slot
from proa.machine.reboot import pods, volumes
from proa.machine.system import docker, kubernetes
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

SETTINGS = "/run/proa-docker.json"
"""What Docker reads. /usr/lib/proa/docker-settings writes it when Docker starts."""
LIVE_RESTORE = "/run/proa-quiet/live-restore"
"""Exists during the update, so that Docker also starts with ``live-restore``."""

_RULES = "/run/proa-quiet/rules"
_CHAIN = "PROA-QUIET"
_TO_CHAIN = f"PREROUTING -m addrtype --dst-type LOCAL -j {_CHAIN}"
_FORWARDED = "FORWARD -m conntrack --ctstate DNAT,RELATED,ESTABLISHED -j ACCEPT"

# Stops a unit without stopping its container.
_KEEP = """\
[Service]
ExecStop=
ExecStopPost=
KillSignal=SIGKILL
SuccessExitStatus=SIGKILL
"""
# Attaches to the container after the update. Units of declared containers do this anyway.
_ATTACH = """\
ExecStartPre=
ExecStart=
ExecStart=/usr/bin/docker attach --no-stdin {name}
"""
_RUN_DECLARED = "/usr/lib/proa/run-container"

_ENGINE = ("dockerd", "containerd")
# Early releases do not have this file, and a rollback may return to one.
_RENEWS_VOLUMES = "/usr/lib/systemd/system/proa-quiet-volumes.service"

_CONTROL_GROUPS = "/sys/fs/cgroup"
_RUNTIMES = f"{_CONTROL_GROUPS}/system.slice/containerd.service"
_POD_RUNTIMES = f"{_CONTROL_GROUPS}/system.slice/{kubernetes.CONTAINERD}"
_SURVIVES = "user.survive_final_kill_signal"

# The data disks that have Docker's directory or a part of it.
_DISKS = r"/var/lib(/docker(/[^/]+)?)?"
# What Docker looks for when it starts. It would mount these again over the same files.
_MOUNTS = re.compile(
    rf"{_DISKS}|/var/lib/docker/(overlay2/[^/]+/merged|volumes/[^/]+/_data)|/run/docker/netns/.+"
)


# --- Before the update --------------------------------------------------------------------------


def check(system: System, root: str) -> None:
    """Raise :class:`MachineError` if containers cannot continue with the system at ``root``."""
    if not any(_groups(system)):
        return
    for program in _ENGINE:
        new = system.run(["chroot", root, program, "--version"], 120)
        old_series = series(system.output(program, "--version"))
        new_series = series(new.output)
        if old_series != new_series:
            raise _unsupported(f"{program} changes from {old_series} to {new_series}")
    # These keep their content in containers, but not on the host.
    lost = [path for path in ("/tmp",) if system.path(path).is_mount()]  # noqa: S108
    if not system.path(root + _RENEWS_VOLUMES).exists():
        lost.append("/etc")
    for container in docker.containers(system) if docker.is_active(system) else ():
        for volume in volumes.of(container):
            if any(map(volume.source.is_relative_to, lost)):
                raise _unsupported(f"{container['Name'].removeprefix('/')} uses {volume.source}")
    # Docker would give such a mount to restarted containers, too.
    for mount in mounts(system):
        if mount.endswith("/_data") and _device(system, mount) == _device(system, "/etc"):
            raise _unsupported(f"the volume {Path(mount).parent.name} is a directory of /etc")


def series(version: str) -> str:
    """Return the major and minor version in the output of ``--version``.

    Docker supports ``live-restore`` only between patch releases.
    """
    match = re.search(r"\s+v?(\d+\.\d+)", version)
    return match[1] if match else "none"


def _device(system: System, path: str) -> int:
    return system.path(path).stat().st_dev


def units(system: System) -> Iterator[tuple[str, str, str]]:
    """Yield the units that wait for a container, with its name and a drop-in for the update."""
    running = docker.inspect(system, "containers/json")
    names = [name.removeprefix("/") for container in running for name in container["Names"]]
    show = ("systemctl", "show", "--type=service", "--state=running", "--property=Id,MainPID", "*")
    for block in system.output(*show).split("\n\n"):
        unit = dict(line.split("=", 1) for line in block.splitlines())
        words = system.text(f"/proc/{unit.get('MainPID')}/cmdline").rstrip("\0").split("\0")
        if _RUN_DECLARED in words[:2]:
            yield unit["Id"], words[words.index(_RUN_DECLARED) + 1], _KEEP
        elif name := name_in(words, names):
            yield unit["Id"], name, _KEEP + _ATTACH.format(name=name)


def name_in(command: Sequence[str], names: Collection[str]) -> str:
    """Return the one of the containers ``names`` that a command waits for, or ""."""
    candidates: Sequence[str] = ()
    if Path(command[0]).name == "docker":
        if command[1:2] == ["run"]:
            options = itertools.pairwise(command)
            candidates = [value for option, value in options if option == "--name"]
            candidates += [word[7:] for word in command if word.startswith("--name=")]
        elif command[1:2] in (["start"], ["attach"]):
            candidates = command[-1:]
    return next((name for name in candidates if name in names), "")


def prepare(system: System) -> bool:
    """Let Docker leave its containers alone; return whether the new version has to start it."""
    active = docker.is_active(system)
    if not active and not any(_groups(system)):
        return False
    if active:
        info = docker.inspect(system, "info")
        setup = (info["Driver"], info["CgroupDriver"], info["DockerRootDir"])
        if setup != ("overlay2", "systemd", "/var/lib/docker"):
            raise _unsupported(f"Docker uses {', '.join(setup)}")
        _check_disks(system)
        if info["Swarm"]["LocalNodeState"] != "inactive":
            raise _unsupported("this machine belongs to a Docker swarm")
        if not info["LiveRestoreEnabled"]:
            _set_live_restore(system, on=True)
    system.path(LIVE_RESTORE).touch()
    return True


def _check_disks(system: System) -> None:
    """Reject mounts of Docker's directory that need a service, because all services stop."""
    for mount in mounts(system):
        if re.fullmatch(_DISKS, mount):
            output = system.output("findmnt", "-nr", "-o", "FSTYPE,OPTIONS", "--mountpoint", mount)
            if need := re.search(r"(?m)^(autofs|fuse|nfs|cifs|ceph)|_netdev", output):
                raise _unsupported(f"{mount} is not a plain mount of a local disk ({need[0]})")


def _unsupported(what: str) -> MachineError:
    return MachineError(Code.UNEXPECTED, f"containers cannot keep running: {what}")


def _set_live_restore(system: System, *, on: bool) -> None:
    """Let Docker read its settings with another value."""
    settings = {**json.loads(system.path(SETTINGS).read_text()), "live-restore": on}
    system.path(SETTINGS).write_text(json.dumps(settings))
    # `systemctl reload` would wait for this program.
    system.output("systemctl", "kill", "--kill-whom=main", "--signal=HUP", "docker.service")
    for _ in range(60):
        if docker.inspect(system, "info")["LiveRestoreEnabled"] == on:
            return
        system.sleep(0.5)
    raise MachineError(Code.UNEXPECTED, "Docker did not reload its settings")


# --- When Docker has stopped --------------------------------------------------------------------


def keep(system: System) -> None:
    """Let containers and their published ports survive a soft reboot."""
    _mark(system, survives=True)
    # Docker removes its rules when it starts, and adds them again later.
    rules = system.output("iptables-save", "-t", "nat").splitlines()
    published = (rule for rule in rules if rule.startswith("-A DOCKER ") and "-j DNAT" in rule)
    ports = [rule.replace("-A DOCKER", f"-A {_CHAIN}") for rule in published]
    nat = ("*nat", f":{_CHAIN} - [0:0]", *ports, f"-A {_TO_CHAIN}", "COMMIT")
    text = "\n".join((*nat, "*filter", f"-A {_FORWARDED}", "COMMIT", ""))
    system.path(_RULES).write_text(text)
    system.output("iptables-restore", "--noflush", _RULES)


def _mark(system: System, *, survives: bool) -> None:
    runtimes = map(system.path, (_RUNTIMES, _POD_RUNTIMES))
    for top in (*_groups(system), *kubernetes.containers(system), *runtimes):
        for path, _, _ in os.walk(top):
            with contextlib.suppress(FileNotFoundError):  # the container has ended
                if survives:
                    os.setxattr(path, _SURVIVES, b"1")
                elif _SURVIVES in os.listxattr(path):
                    os.removexattr(path, _SURVIVES)


def _groups(system: System) -> Iterator[Path]:
    """Return the control groups of containers."""
    return system.path(_CONTROL_GROUPS).rglob("docker-*.scope")


def mounts(system: System) -> list[str]:
    """Return the file systems and network namespaces that containers use, parents first."""
    points = {line.split()[4] for line in system.text("/proc/self/mountinfo").splitlines()}
    mount_points = set(filter(_MOUNTS.fullmatch, points))
    if kubernetes.is_enabled(system):
        mount_points.update(point for point in points if re.fullmatch(pods.MOUNTS, point))
    return sorted(mount_points)


# --- After the update ---------------------------------------------------------------------------


def end_keeping(system: System) -> None:
    """Undo :func:`keep`."""
    _mark(system, survives=False)
    for change in (f"-t nat -D {_TO_CHAIN}", f"-t nat -F {_CHAIN}", f"-t nat -X {_CHAIN}"):
        system.run(["iptables", *change.split()], 60)
    system.run(["iptables", "-D", *_FORWARDED.split()], 60)


def end_live_restore(system: System) -> None:
    """Undo :func:`prepare`."""
    if system.path(LIVE_RESTORE).exists():
        system.path(LIVE_RESTORE).unlink()
        if docker.is_active(system):
            system.output("systemctl", "reload", "docker.service")


def renew_volumes(system: System) -> None:
    """Give containers the current files of the host, and restart those that need it for that."""
    if not docker.is_active(system):
        return
    names = [
        container["Name"].removeprefix("/")
        for container in docker.containers(system)
        if not volumes.renew(system, container["State"]["Pid"], list(volumes.of(container)))
    ]
    owners = {name: unit for unit, name, _ in units(system)} if names else {}
    for name in names:
        print(f"restarting {name}: it uses files of the host that the update has replaced")
        unit = owners.get(name)
        command = ["systemctl", "restart", unit] if unit else docker.command("restart", name)
        if (result := system.run(command, 120)).code != 0:
            print(f"cannot restart {name}: {result.output.strip()}")


def outdated(system: System) -> tuple[str, ...]:
    """Return the containers that still use the container runtime of an earlier version."""
    usr = slot.usr_device(system)
    names = []
    for pid in system.text(f"{_RUNTIMES}/cgroup.procs").split():
        arguments = system.text(f"/proc/{pid}/cmdline").split("\0")
        with contextlib.suppress(OSError, ValueError, KeyError):  # it has ended
            if "-id" not in arguments:
                continue  # containerd itself
            device = system.path(f"/proc/{pid}/exe").stat().st_dev
            # With extensions, files of /usr have a device number without a disk.
            if os.major(device) and f"{os.major(device)}:{os.minor(device)}" != usr:
                container = arguments[arguments.index("-id") + 1]
                settings = system.text(f"/var/lib/docker/containers/{container}/config.v2.json")
                names.append(json.loads(settings)["Name"].removeprefix("/"))
    return tuple(sorted(names))
