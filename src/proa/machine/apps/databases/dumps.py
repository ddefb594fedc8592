"""Dump a database server, and make a data directory from a dump."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO, cast

from proa.machine.apps import trees
from proa.machine.apps.databases import mariadb, postgresql
from proa.machine.apps.databases.servers import Engine, Plan, Server
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App, Model
from proa.machine.health.containers import HELPER
from proa.machine.system import disk, docker

ENGINES = {Engine.POSTGRESQL: postgresql, Engine.MARIADB: mariadb}
_NEW = "proa-new"  # MySQL does not start in a directory whose name begins with a dot
_SCRATCH = "/proa-scratch"

# `docker exec` can end with status 0 if Docker restarts, so the dump must also end properly.
_IF_COMPLETE = '{ "$@" | tee /dev/fd/3 | tail -c 400 | grep -aF "$0" > /dev/null; } 3>&1'


@dataclass(frozen=True, kw_only=True)
class Dump:
    """The dump of a server, with all that is needed to load it."""

    engine: str
    """A value of :class:`Engine`."""
    snapshot: str = ""
    file: str = ""
    """Its part of a backup, and its path in that part."""
    path: str
    """The data directory on the machine that has made the dump."""
    container: str
    program: str
    directory: str
    uid: int
    gid: int
    """These five are as in :class:`Server`."""
    facts: Mapping[str, str] = field(repr=False)


def plan(server: Server) -> tuple[Plan, Dump]:
    """Return how to dump a server. The command fails unless it prints the whole dump."""
    dump_plan = ENGINES[server.engine].plan(server)
    command = (
        "bash",
        "-o",
        "pipefail",
        "-c",
        _IF_COMPLETE,
        dump_plan.end_marker,
        *dump_plan.command,
    )
    dump = Dump(
        engine=server.engine,
        path=str(server.path),
        container=server.container,
        program=server.program,
        directory=server.directory,
        uid=server.uid,
        gid=server.gid,
        facts=dump_plan.facts,
    )
    return replace(dump_plan, command=command), dump


def write(server: Server, file: Path) -> Dump:
    """Dump a server into a compressed file, or raise :class:`AppError`."""
    dump_plan, dump = plan(server)
    compressed = ("bash", "-o", "pipefail", "-c", '"$@" | zstd -q -1 > "$0"', str(file))
    result = subprocess.run(
        [*compressed, *dump_plan.command],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env={**os.environ, **dump_plan.variables},
        check=False,
    )
    if result.returncode != 0:
        output = result.stderr.decode(errors="replace")
        raise AppError(f"the database in {server.container} cannot be dumped", output=output)
    return dump


def replaced_files(dump: Dump) -> list[Path]:
    """Return what a dump replaces in its data directory."""
    engine = ENGINES[Engine(dump.engine)]
    return [
        path
        for path in disk.listing(Path(dump.path))
        if any(map(path.match, engine.EXCLUDED)) and not any(map(path.match, engine.KEPT))
    ]


def stop_loading(app: App) -> None:
    """Remove the container of a load that was interrupted."""
    docker.run(app.system, "rm", "--force", _loader(app), seconds=600)


def load(app: App, dump: Dump, lines: Iterable[bytes], container: Model, path: Path) -> None:
    """Fill the data directory at ``path``, which the stopped ``container`` mounts.

    A server of its own loads the dump, without a network and without the image's entrypoint.
    """
    engine = ENGINES[Engine(dump.engine)]
    if (path / _NEW).resolve() == path / _NEW:
        trees.remove(path / _NEW)  # from a load that has failed
    # The server needs its account, which many images add only in their entrypoint.
    users = app.system.run_dir / f"apps-passwd-{app.name}"
    own_user = f"database:x:{dump.uid}:{dump.gid}::{_SCRATCH}:/bin/sh"
    app.system.files.replace(users, f"root:x:0:0::/root:/bin/sh\n{own_user}\n")
    script = 'PATH="${SERVER%/*}:$PATH"\n' + engine.load_script(dump.facts)
    command = [
        *docker.command("run", "--rm", "--interactive", f"--name={_loader(app)}", "--pull=never"),
        f"--label={HELPER}",
        *("--network=none", "--no-healthcheck", "--log-driver=none", "--shm-size=1g"),
        *(f"--volumes-from={container['Id']}", f"--volume={users}:/etc/passwd:ro"),
        *(f"--user={dump.uid}:{dump.gid}", f"--tmpfs={_SCRATCH}:mode=1777", "--workdir=/"),
        *(f"--env=SCRATCH={_SCRATCH}", f"--env=SERVER={dump.program}"),
        f"--env=NEW={dump.directory}/{_NEW}",
        *("--entrypoint=sh", container["Image"], "-ec", script),
    ]
    failure = f"the dump of {dump.container} cannot be loaded"
    feed(command, engine.statements(lines, dump.facts), failure)
    new = path / _NEW
    if new.resolve() != new:
        raise AppError(f"the data directory of {dump.container} is a link")
    for entry in disk.listing(new):
        if not (path / entry.name).exists():
            entry.rename(path / entry.name)
    trees.remove(new)


def feed(command: Sequence[str], content: Iterable[bytes], failure: str) -> None:
    """Run a command with this input, or raise :class:`AppError` with the message ``failure``."""
    with tempfile.TemporaryFile() as output:
        program = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output)
        is_complete = False
        with contextlib.suppress(BrokenPipeError), cast(IO[bytes], program.stdin) as stream:
            stream.writelines(content)
            stream.flush()
            is_complete = True
        if program.wait() != 0 or not is_complete:
            output.seek(0)
            raise AppError(failure, output=output.read().decode(errors="replace"))


def _loader(app: App) -> str:
    return f"proa-restore-{app.name}"
