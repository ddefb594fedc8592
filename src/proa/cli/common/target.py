"""The options ``--server`` and ``--db``, which choose where a command's operations run."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Concatenate

from proa import paths
from proa.cli.common import options, whereabouts
from proa.client import logins
from proa.client.logins import LOCAL as LOCAL
from proa.client.server import LocalServer, choose_database
from proa.server import context
from proa.server.context import RequestContext
from proa.server.store.database import Location
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

if TYPE_CHECKING:
    from proa.client.http import Client


@dataclass(frozen=True)
class Target:
    """Either a ``fleet`` on this host or the ``client`` of a server. ``name`` says which."""

    name: str
    as_json: bool
    fleet: RequestContext | None = None
    client: Client | None = None

    def call[**P, R](
        self,
        operation: Callable[Concatenate[RequestContext, P], R],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Return the result of an operation of ``server.operations``."""
        if self.client:
            return self.client.call(operation, *args, **kwargs)
        assert self.fleet  # noqa: S101
        return LocalServer(self.fleet).call(operation, *args, **kwargs)

    def changed(self, result: object, text: str) -> None:
        """Print the result of a change, and say which server has it."""
        if self.as_json:
            options.show_json(result)
        else:
            print(*map(printable, text.splitlines()), sep="\n", flush=True)
        print(f"Changed {self.name}.", file=sys.stderr)


def add_options(
    parser: argparse.ArgumentParser, *, repo: bool = True, inherited: bool = False
) -> None:
    """Add the options that choose the target, and ``--json``."""
    names = ("--server", "--db", *(("--repo",) if repo else ()), "--json")
    options.add(parser, *names, inherited=inherited)


@contextlib.contextmanager
def connect(
    args: argparse.Namespace, *, create: bool = True, reading: bool = False
) -> Iterator[Target]:
    """Yield the target of a command. ``create`` and ``reading`` are for a database on this host."""
    if url := server_url(args):
        with contextlib.closing(log_in(url)) as client:
            yield Target(f"the server {url}", args.json, client=client)
        return
    repository = getattr(args, "repo", paths.data_dir() / "repository")
    with context.opened(database(args), repository, create=create, reading=reading) as fleet:
        if not (args.db or args.server):
            whereabouts.warn_if_elsewhere()
        path = fleet.store.path
        name = f"{path.absolute()} on {os.uname().nodename}" if path else fleet.store.name
        yield Target(f"the database {name}", args.json, fleet=fleet)
        if fleet.reader.ignored:
            print(f"warning: {printable(fleet.reader.ignored)}", file=sys.stderr)


def log_in(url: str) -> Client:
    """Return the client of a server. The libraries for that take long to import."""
    if paths.fleet_file():
        from proa.fleet import access

        return access.client(url)
    from proa.client import http

    return http.log_in(url)


def database(args: argparse.Namespace) -> Location:
    """Return the database that a command uses on this host."""
    return choose_database(args.db)


def server_url(args: argparse.Namespace) -> str:
    """Return the URL of the server that a command is for, or "" for this host."""
    if getattr(args, "db", None):
        if args.server not in (None, LOCAL):
            raise UserError("--db and --server exclude each other", kind=ErrorKind.USAGE)
        return ""
    return logins.choose_server(args.server)
