"""A workstation and a server's host, each with its own PROA_HOME, in the process of the test."""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import socket
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from proa.cli import main
from proa.cli.common import runner
from proa.factory.signing.accept import Publisher
from proa.server.run import ServerSettings
from support import server
from support.releases import make_release


@dataclass
class Host:
    """Runs ``proa`` with ``home`` as PROA_HOME."""

    home: Path
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def repository(self) -> Path:
        return self.home / "repository"

    @property
    def environment(self) -> dict[str, str]:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("PROA_")}
        own = {"PROA_HOME": str(self.home), "PROA_CACHE": str(self.home / "cache")}
        return clean | own | {"PYTHONPATH": str(Path(main.__file__).parents[2])} | self.variables

    def run(self, line: str | list[str]) -> SimpleNamespace:
        with (
            mock.patch.dict(os.environ, self.environment, clear=True),
            mock.patch.object(runner, "interruptible"),
            contextlib.redirect_stdout(io.StringIO()) as out,
            contextlib.redirect_stderr(io.StringIO()) as err,
        ):
            status = main.main(line.split() if isinstance(line, str) else line)
        return SimpleNamespace(status=status, out=out.getvalue(), err=err.getvalue())

    def ok(self, line: str) -> SimpleNamespace:
        result = self.run(line)
        assert result.status == 0, result.err
        return result

    def json(self, line: str):
        return json.loads(self.ok(f"{line} --json").out)

    def release(self, name: str, *extensions: str, **options) -> Path:
        """Write a release that has no real images."""
        directory = make_release(self.home / f"release-{name}", name, **options)
        for extension in extensions:
            make_release(directory / "extensions" / extension, name, content=extension.encode())
        return directory

    def publish(self, name: str, *extensions: str, **options) -> SimpleNamespace:
        return self.ok(f"publish {self.release(name, *extensions, **options)} --no-payloads")

    def versions(self) -> list[str]:
        listed = self.json("repo list")["versions"]
        return [one["version"] for one in listed if not one["withdrawn"]]

    def log_in(self, host: Host, url: str, scope: str = "admin") -> None:
        name = f"{self.home.name}-{scope}"
        token = host.json(f"token create {name} --scope {scope}")["token"]
        self.variables |= {"PROA_SERVER": url, "PROA_TOKEN": token}

    @contextlib.contextmanager
    def serving(self, port: int = 0) -> Iterator[str]:
        database = self.variables.get("PROA_DB") or self.home / "server.db"
        publisher = Publisher(self.repository, self.home / "keys/online")
        settings = ServerSettings(self.repository, database, port=port, publisher=publisher)
        with server.running(settings) as url:
            yield url


def with_keys(directory: Path) -> tuple[Host, Host]:
    """Return a workstation with only the offline keys, and a server's host with the online keys."""
    workstation, host = Host(directory / "alice"), Host(directory / "server")
    workstation.ok("keys init")
    shutil.move(workstation.home / "keys/online", host.home / "keys/online")
    return workstation, host


class Relay:
    """Forwards connections on loopback. It counts what clients send, and can cut them off."""

    def __init__(self, url: str) -> None:
        self.sent, self.limit = 0, float("inf")
        self._port = int(url.rpartition(":")[2])
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                threading.Thread(target=self._relay, args=(client,), daemon=True).start()

    def _relay(self, client: socket.socket) -> None:
        with client, socket.create_connection(("127.0.0.1", self._port)) as upstream:
            for end in (client, upstream):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            back = threading.Thread(target=self._copy, args=(upstream, client, False), daemon=True)
            back.start()
            self._copy(client, upstream, True)
            back.join()

    def _copy(self, source: socket.socket, sink: socket.socket, counted: bool) -> None:
        with contextlib.suppress(OSError):
            while self.sent < self.limit and (data := source.recv(1 << 16)):
                self.sent += counted * len(data)
                sink.sendall(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
