"""Run `proa serve` as a process on loopback, and use it as machines and operators do."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa import paths
from proa.server import context, operations
from proa.server.accounts import tokens
from proa.server.accounts.tokens import Scope
from proa.server.store import machines, tables
from proa.testbed.machines.machine import free_port
from proa.wire import omaha, report
from support.fleet import app

ROLLED_BACK = omaha.Event(3, 0, 44, error_version="1.1.0", reason="port 80 does not answer")
UPDATED = omaha.Event(3, 2, previous_version="1.0.0")


class Node:
    """A server process. ``http`` has no token, and ``token`` has the scope admin."""

    def __init__(self, database, repo: Path, options: tuple[str, ...], log: Path) -> None:
        self.database, self.repo, self._options, self._log = database, repo, options, log
        # While the server is down, the kernel could give a port of its own choice to another test.
        self.url = f"http://127.0.0.1:{free_port()}"
        self.token, self.wrapper = "", ()
        self.http = httpx.Client(trust_env=False, verify=False, timeout=60)  # noqa: S501 - no TLS
        self.process: subprocess.Popen | None = None

    def start(self) -> None:
        """Start the server, also again after it was killed."""
        places = ["--db", self.database, "--repo", self.repo, "--listen", self.url[7:]]
        command = [*self.wrapper, sys.executable, "-m", "proa.cli", "serve", *places]
        own = {"PYTHONPATH": str(paths.PACKAGE.parent), "PROA_HOME": str(self._log.parent)}
        own["no_proxy"] = "*"
        with self._log.open("a") as log:
            self.process = subprocess.Popen(
                [*command, *self._options], env=os.environ | own, stdout=subprocess.PIPE, stderr=log
            )
        with self.process.stdout as out:
            self.url = out.readline().decode().removeprefix("listening on ").strip()
        assert self.url, self.log

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    @property
    def log(self) -> str:
        return self._log.read_text()

    def opened(self):
        """Open the database, as a command on the server's host does."""
        return context.opened(self.database, self.repo)

    def request(self, method: str, path: str, token: str | None = None, **options):
        """Send a request to the API, by default as the administrator."""
        token = self.token if token is None else token
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        headers |= options.pop("headers", {})
        url = self.url + operations.PREFIX + path
        return self.http.request(method, url, headers=headers, **options)

    def ok(self, method: str, path: str, /, **values):
        """Return the result of an operation."""
        how = {"json": values} if method in ("POST", "PUT") else {"params": values}
        answer = self.request(method, path, **how)
        assert answer.status_code == 200, answer.text
        return answer.json()

    def new_token(self, name: str, scope: str, **options) -> str:
        return self.ok("POST", "/tokens", name=name, scope=scope, **options)["token"]

    def machine(self, name: str) -> dict:
        matching = self.ok("GET", "/machines", query=name)["machines"]
        return next(one for one in matching if one["id"] == name)

    def send(self, body: bytes, header: str = "") -> httpx.Response:
        headers = {report.HEADER: header} if header else {}
        return self.http.post(f"{self.url}/v1/update/", content=body, headers=headers)

    def check(self, name: str, **changes) -> httpx.Response:
        """Send an update check without a signature."""
        return self.send(body_of(name, **changes))

    def start_rollout(self, names: list[str], channel: str = "alpha", **rules) -> dict:
        """Approve machines with 1.0.0, and ship 1.1.0 to them. The first one is the canary."""
        self.ok("PUT", f"/channels/{channel}", version="1.0.0", create=True, force=True)
        for name in names:
            assert self.check(name, track=channel).status_code == 200
        self.ok("POST", "/machines/approve", machines=names)
        rules = {"canaries": names[:1], "healthy_seconds": 0} | rules
        path = f"/rollouts/{channel}/start"
        return self.ok("POST", path, version="1.1.0", rules=rules, force=True)


@contextlib.contextmanager
def running(database, repo: Path, *options: str, token: str = "", wrapper=()) -> Iterator[Node]:
    """Run a server during the ``with`` block. Without a ``token``, create one named alice."""
    with tempfile.TemporaryDirectory(prefix="proa-node-") as directory:
        node = Node(database, repo, options, Path(directory, "log"))
        node.token, node.wrapper = token, wrapper
        if not token:
            with node.opened() as fleet:
                node.token = tokens.create_token(fleet, "alice", Scope.ADMIN).token
        try:
            node.start()
            yield node
        finally:
            node.kill()
            node.http.close()
            print(node.log[-3000:])


@contextlib.contextmanager
def new_database(request: pytest.FixtureRequest, kind: str) -> Iterator[Path | str]:
    """Yield an empty database, like the fixture ``database`` but for any scope."""
    if kind == "sqlite":
        with tempfile.TemporaryDirectory(prefix="proa-node-", dir="/dev/shm") as directory:
            yield Path(directory, "server.db")
    elif Path("/usr/lib/postgresql").is_dir():
        yield request.getfixturevalue("postgres").new_database()
    else:
        pytest.skip("needs PostgreSQL, which `proa test` installs unless it has --quick")


class Signer:
    """A machine that signs its requests, and has an enrolment token."""

    def __init__(self, name: str, token: str = "") -> None:
        self.name, self._key, self._number = name, Ed25519PrivateKey.generate(), 0
        self._proof = token and report.token_proof(token, name, report.public_key(self._key))

    def request(self, **changes) -> tuple[bytes, str]:
        """Return the body and the header of its next request."""
        self._number += 1
        body = body_of(self.name, **changes)
        return body, report.sign(self._key, self._number, body, token=self._proof)


def body_of(name: str, **changes) -> bytes:
    return omaha.dump_request(omaha.Request((replace(app(name), **changes),)))


def assert_counts_are_right(node: Node) -> None:
    """Compare the table ``cell`` with a recount of all machines."""
    with node.opened() as fleet, fleet.store.read() as db:
        counted = Counter(
            machines.from_row(row).bucket for row in db.execute(tables.machine.select())
        )
        assert machines.buckets(db) == counted


def eventually(condition: Callable[[], object], seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
