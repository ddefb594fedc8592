"""Manage a site: keys, releases, a repository and an update server in one directory.

A site builds and publishes by calling functions. Tours and tests can also run the ``proa`` command
on it in a separate process, like a user.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from proa import paths
from proa.factory import system
from proa.progress import WARNING, Report, within
from proa.testbed import process
from proa.testbed.machines.machine import free_port, port_in_use
from proa.testbed.process import Process
from proa.wire.errors import UserError
from proa.wire.version import parse

if TYPE_CHECKING:
    from proa.release.publish import PublishOptions
    from proa.server.context import RequestContext


class CommandFailed(UserError):
    """A ``proa`` command has ended with the exit status ``status``."""

    def __init__(self, command: str, status: int, errors: Sequence[str]) -> None:
        last = "\n".join("  " + line for line in errors[-20:])
        super().__init__(f"`proa {command}` failed with exit status {status}:\n{last}")
        self.status = status


@dataclass(frozen=True)
class Site:
    """The directories of a site: ``home`` is its PROA_HOME, ``cache`` its PROA_CACHE.

    Its commands get these ``variables`` in their environment.
    """

    home: Path
    cache: Path
    variables: Mapping[str, str] = field(
        default_factory=dict, compare=False, repr=False, kw_only=True
    )

    @property
    def keys(self) -> Path:
        return self.home / "keys"

    @property
    def root(self) -> Path:
        """The TUF root metadata that is built into images."""
        return self.keys / "root.json"

    @property
    def repository(self) -> Path:
        return self.home / "repository"

    @property
    def database(self) -> Path:
        return self.home / "server.db"

    @property
    def machines(self) -> Path:
        return self.home / "machines"

    @property
    def ssh_key(self) -> Path:
        return self.home / "ssh" / "id_ed25519"

    def release(self, version: str) -> Path:
        return self.home / "releases" / version

    def fleet(self, repository: Path | None = None) -> AbstractContextManager[RequestContext]:
        """Open the database of the update server, for its operations."""
        from proa.server import context  # SQLAlchemy would slow down `proa ssh`

        return context.opened(self.database, repository or self.repository)

    # --- releases ---

    def build(
        self,
        version: str,
        out: Path,
        report: Report,
        *,
        recipe: Path = system.RECIPE,
        extensions: Sequence[str] = (),
        refresh: bool = False,
        architectures: Sequence[str] = (),
    ) -> None:
        """Build a release that trusts this site's keys. It replaces the directory ``out``."""
        from proa.factory import build, worker
        from proa.factory.debian import store

        shutil.rmtree(out, ignore_errors=True)
        out.parent.mkdir(parents=True, exist_ok=True)
        options = build.BuildOptions(
            version=parse(version),
            root_json=self.root,
            out=out.absolute(),
            cache=self.cache,
            recipe=recipe,
            refresh=refresh,
            extensions=tuple(extensions),
            architectures=tuple(architectures),
            store=self.home / store.DIRECTORY,
        )
        worker.call_as_root(build.build, options, report, self.variables)

    def publish(
        self,
        release: Path,
        options: PublishOptions,
        report: Report,
        *,
        repository: Path | None = None,
        passphrase_file: Path | None = None,
    ) -> None:
        """Sign a release with this site's keys, and add it to this site's or another repository."""
        from proa.release.keys import Keys
        from proa.release.publish import publish
        from proa.release.repository import DirectoryRepository

        target = DirectoryRepository(repository or self.repository, self.database, self.cache)
        publish(release, target, Keys(self.keys, passphrase_file), options, within(report))

    # --- commands ---

    def proa(self, *arguments: str | Path, report: Report | None = None) -> str:
        """Run ``proa ARGUMENTS`` on this site and return its stdout.

        Its progress is shown through ``report``. Raises :class:`CommandFailed` if it fails.
        If this process is interrupted or killed, the command may clean up first.
        """
        messages: list[str] = []
        # With a pipe for stdout too, the command could block while we read stderr.
        with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
            child = subprocess.Popen(
                ["setpriv", "--pdeathsig", "TERM", "--", *self._command(*arguments)],
                env=self._environment(),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.PIPE,
                encoding="utf-8",
            )
            with process.ended_on_error(child):
                for line in child.stderr or ():
                    messages.append(line.rstrip())
                    if report is not None and line.startswith(("▸", "✓", WARNING)):
                        report(line.strip("▸✓… \n"))
                status = child.wait()
            output.seek(0)
            result = output.read()
        if status:
            shown = " ".join(str(argument) for argument in arguments)
            errors = [line for line in messages if not line.startswith(("▸", "✓", "✗"))]
            raise CommandFailed(shown, status, errors)
        return result

    def start(self, *arguments: str | Path, log: Path, die_with_parent: bool = True) -> Process:
        """Start ``proa ARGUMENTS`` on this site in the background."""
        return process.start(
            self._command(*arguments),
            directory=self.home,
            log=log,
            die_with_parent=die_with_parent,
            environment=self._environment(),
        )

    def serve(
        self,
        *options: str,
        port: int,
        log: Path,
        die_with_parent: bool,
        repository: Path | None = None,
    ) -> Process:
        """Start the update server on the loopback interface and wait until it responds."""
        started = self.start(
            *("serve", "--listen", f"127.0.0.1:{port}", *options),
            *("--repo", repository or self.repository, "--online-keys", self.keys / "online"),
            log=log,
            die_with_parent=die_with_parent,
        )
        with process.stopped_on_error(started):
            end = time.monotonic() + 30
            while not _is_healthy(port):
                if not process.is_running(started) or time.monotonic() > end:
                    tail = "\n".join(log.read_text(errors="replace").splitlines()[-8:])
                    raise UserError(f"the update server did not start on port {port}:\n{tail}")
                time.sleep(0.1)
        return started

    def _command(self, *arguments: str | Path) -> list[str]:
        # -P: files in the current directory must not replace modules.
        return [sys.executable, "-P", "-m", "proa.cli", *(str(argument) for argument in arguments)]

    def _environment(self) -> dict[str, str]:
        return {
            **os.environ,
            "PROA_HOME": str(self.home),
            "PROA_CACHE": str(self.cache),
            # Test releases must never reach the server that the user is logged in to.
            "PROA_SERVER": "local",
            "PROA_DB": "",
            "PROA_FLEET": "",
            "PROA_WEBHOOK": "",
            **self.variables,
            "PYTHONIOENCODING": "utf-8",
            # A relative PYTHONPATH would not work in the server's directory.
            "PYTHONPATH": str(paths.PACKAGE.parent),
        }


def server_port(preferred: int | None = None) -> int:
    """Return a free port for an update server: ``preferred`` if possible."""
    if preferred is not None and not port_in_use(preferred):
        return preferred
    return free_port()


def lacks_dashboard(port: int) -> bool:
    """Return whether a running server is from a version of Proa without a dashboard."""
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/login", timeout=2).close()
    except urllib.error.HTTPError as error:
        with error:
            return error.code == 404
    except OSError:
        pass
    return False


def _is_healthy(port: int) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/healthz", timeout=2) as answer:
            return bool(answer.status == 200)
    except (urllib.error.URLError, OSError):
        return False
