"""Stream the dump of a database server into the repository, and make a data directory from it."""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, cast

from proa.machine.apps import trees
from proa.machine.apps.backup import mariadb, postgresql, restic
from proa.machine.apps.backup.restic import Repository
from proa.machine.apps.backup.servers import Engine, Server
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App, Model
from proa.machine.system import disk

_ENGINES = {Engine.POSTGRESQL: postgresql, Engine.MARIADB: mariadb}
_NEW = ".proa-new"
_SCRATCH = "/proa-scratch"

# `docker exec` can end with status 0 if Docker restarts, so the dump must also end properly.
_IF_COMPLETE = '{ "$@" | tee /dev/fd/3 | tail -c 400 | grep -aF "$0" > /dev/null; } 3>&1'


@dataclass(frozen=True, kw_only=True)
class Dump:
    """The dump of a server, with all that is needed to load it."""

    engine: str
    """A value of :class:`Engine`."""
    snapshot: str
    file: str
    """Its path in that snapshot."""
    path: str
    """The data directory on the machine that has made the dump."""
    container: str
    program: str
    directory: str
    uid: int
    gid: int
    """These five are as in :class:`Server`."""
    facts: Mapping[str, str] = field(repr=False)


def save(repository: Repository, server: Server, options: Sequence[str]) -> Dump:
    """Dump a server into a snapshot with these options. Restic discards it if the dump fails."""
    plan = _ENGINES[server.engine].plan(server)
    file = f"/{server.container}.sql"
    command = ("bash", "-o", "pipefail", "-c", _IF_COMPLETE, plan.last_words, *plan.command)
    printed = repository.write(
        *("backup", "--json", *options, f"--stdin-filename={file}", "--stdin-from-command"),
        *("--", *command),
        failure=f"the database in {server.container} cannot be dumped",
        variables=plan.variables,
    )
    return Dump(
        engine=server.engine,
        snapshot=restic.snapshot_id(printed),
        file=file,
        path=str(server.path),
        container=server.container,
        program=server.program,
        directory=server.directory,
        uid=server.uid,
        gid=server.gid,
        facts=plan.facts,
    )


def excludes(dump: Dump) -> list[str]:
    """Return restic's options that leave out the files which a dump replaces."""
    engine = _ENGINES[Engine(dump.engine)]
    directory = restic.literal(dump.path)
    excluded = [f"--exclude={directory}/{pattern}" for pattern in engine.EXCLUDED]
    return [*excluded, *(f"--exclude=!{directory}/{pattern}" for pattern in engine.KEPT)]


def stop_loading(app: App) -> None:
    """Remove the container of a load that was interrupted."""
    app.system.run(["docker", "rm", "--force", _loader(app)], 600)


def load(repository: Repository, dump: Dump, container: Model, path: Path) -> None:
    """Fill the data directory at ``path``, which the stopped ``container`` mounts.

    A server of its own loads the dump, without a network and without the image's entrypoint.
    """
    app = repository.app
    engine = _ENGINES[Engine(dump.engine)]
    # The server needs its account, which many images add only in their entrypoint.
    users = app.directory / "backup-passwd"
    own_user = f"database:x:{dump.uid}:{dump.gid}::{_SCRATCH}:/bin/sh"
    app.system.files.replace(users, f"root:x:0:0::/root:/bin/sh\n{own_user}\n")
    script = 'PATH="${SERVER%/*}:$PATH"\n' + engine.load_script(dump.facts)
    command = [
        *("docker", "run", "--rm", "--interactive", f"--name={_loader(app)}", "--pull=never"),
        *("--network=none", "--no-healthcheck", "--log-driver=none", "--shm-size=1g"),
        *(f"--volumes-from={container['Id']}", f"--volume={users}:/etc/passwd:ro"),
        *(f"--user={dump.uid}:{dump.gid}", f"--tmpfs={_SCRATCH}:mode=1777", "--workdir=/"),
        *(f"--env=SCRATCH={_SCRATCH}", f"--env=SERVER={dump.program}"),
        f"--env=NEW={dump.directory}/{_NEW}",
        *("--entrypoint=sh", container["Image"], "-ec", script),
    ]
    with repository.stream(dump.snapshot, dump.file) as lines:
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
