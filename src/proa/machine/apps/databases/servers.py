"""Find the database servers in an application's containers, and run programs beside them.

A server is recognised by its process and by the files in its working directory, so the name of
the image does not matter.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path, PurePosixPath

from proa.machine.apps.data import data_paths
from proa.machine.apps.store import App, Model
from proa.machine.system import disk, docker
from proa.machine.system.machine import System

_PROGRAMS = re.compile("postgres|postmaster|mariadbd|mysqld")  # also such as .postgres-wrapped
_OWNER = "PROA_STARTED_BY"
_DEEPEST = 4  # such as ./volumes/db/18/docker
_SECONDS = 120
CHECK_SECONDS = 6 * 3600


class Engine(StrEnum):
    POSTGRESQL = "PostgreSQL"
    MARIADB = "MariaDB"  # or MySQL


@dataclass(frozen=True, kw_only=True)
class Server:
    """A running database server."""

    engine: Engine
    container: str
    """A name of ``data_paths.numbered``."""
    container_id: str
    program: str
    """The server's executable, in the container."""
    arguments: tuple[str, ...] = field(default=(), repr=False)
    directory: str
    """Its data directory, in the container."""
    path: Path
    """The same directory on the machine."""
    uid: int
    gid: int
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Those of its container."""

    def command(self, *words: str, variables: Mapping[str, str], user: str = "") -> list[str]:
        """Return the command that runs a program in the container.

        It has only the names of the ``variables``. Docker takes their values from its environment.
        """
        options = (f"--user={user or f'{self.uid}:{self.gid}'}", "--workdir=/")
        names = [f"--env={name}" for name in variables] + [f"--env={_OWNER}={os.getpid()}"]
        shell = ("sh", "-c", 'PATH="${0%/*}:$PATH" && exec "$@"', self.program)
        return docker.command("exec", *options, *names, self.container_id, *shell, *words)

    def run(
        self, *words: str, variables: Mapping[str, str], user: str = "", seconds: float = _SECONDS
    ) -> subprocess.CompletedProcess[str]:
        command = self.command(*words, variables=variables, user=user)
        try:
            return subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                env={**os.environ, **variables},
                timeout=seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, 124, "", f"{words[0]} does not answer")

    def settings(self, *names: str) -> list[str]:
        """Return the values of these variables, and of the files that NAME_FILE names."""
        values = []
        for name in names:
            values.append(self.variables.get(name, ""))
            if file := self.variables.get(f"{name}_FILE"):
                values.append(self.run("cat", file, variables={}, user="0").stdout.rstrip("\n"))
        return list(dict.fromkeys(filter(None, values)))


@dataclass(frozen=True, kw_only=True)
class Plan:
    """How to dump a server, and how to load that dump into a new one."""

    command: Sequence[str]
    """Prints the dump."""
    variables: Mapping[str, str] = field(repr=False)
    """The environment that the command needs."""
    end_marker: str
    """What a complete dump has in its last lines."""
    facts: Mapping[str, str] = field(repr=False)
    """What a new server must know, and the dump lacks."""


def end_abandoned_commands(system: System) -> None:
    """End what this process, or one that has died, has started beside a server.

    A dump whose reader is gone would otherwise keep its transaction open for ever.
    """
    for process in disk.listing(system.path("/proc"), "[0-9]*"):
        with contextlib.suppress(OSError):  # it may have ended
            variables = (process / "environ").read_bytes().decode(errors="replace").split("\0")
            owner = dict(entry.partition("=")[::2] for entry in variables).get(_OWNER)
            if owner and (owner == str(os.getpid()) or not (process.parent / owner).exists()):
                os.kill(int(process.name), signal.SIGKILL)


def engine_of(directory: Path) -> Engine | None:
    """Return whose data directory this is, if any."""
    if (directory / "PG_VERSION").is_file() and (directory / "global").is_dir():
        return Engine.POSTGRESQL
    has_tables = any((directory / name).is_file() for name in ("ibdata1", "aria_log_control"))
    return Engine.MARIADB if has_tables and (directory / "mysql").is_dir() else None


def find(app: App, containers: Mapping[str, Model]) -> list[Server]:
    """Return the servers whose data is in a mount."""
    servers: dict[Path, Server] = {}
    for name, container in containers.items():
        if container["State"]["Status"] != "running" or not container["Mounts"]:
            continue
        listing = docker.run(app.system, "top", container["Id"], "-o", "pid,comm", seconds=_SECONDS)
        if listing.code != 0:
            continue  # it has just stopped; if its files change meanwhile, the backup fails
        for row in map(str.split, listing.output.strip().splitlines()):
            if _PROGRAMS.search(row[-1]) and (server := _server(app, name, container, row[0])):
                servers.setdefault(server.path, server)
    return list(servers.values())


def _server(app: App, name: str, container: Model, pid: str) -> Server | None:
    process = app.system.path(f"/proc/{pid}")
    try:
        directory = PurePosixPath((process / "cwd").readlink())
        program = (process / "exe").readlink()
        arguments = (process / "cmdline").read_bytes().decode(errors="replace").split("\0")
        status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
    except (FileNotFoundError, ProcessLookupError):
        return None
    path = data_paths.behind(app, container, directory)
    if path is None or (engine := engine_of(path)) is None:
        return None
    return Server(
        engine=engine,
        container=name,
        container_id=container["Id"],
        program=str(program),
        arguments=tuple(arguments),
        directory=str(directory),
        path=path,
        uid=int(status["Uid"].split()[0]),
        gid=int(status["Gid"].split()[0]),
        variables=dict(entry.partition("=")[::2] for entry in container["Config"]["Env"] or ()),
    )


def data_directories(path: Path, depth: int = _DEEPEST) -> Iterator[Path]:
    """Yield the data directories of databases at or below a path."""
    if engine_of(path):
        yield path
    elif depth:
        try:
            with os.scandir(path) as entries:
                children = [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
        except (FileNotFoundError, NotADirectoryError):
            return
        for child in children:
            yield from data_directories(Path(child), depth - 1)
