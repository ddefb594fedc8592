"""The repository that a task works on: a directory, or that of a server.

Tasks use only :class:`Repository`, so the differences between the two are all here and in
:mod:`.workspace`. A directory needs a database only for releases that wait for a signature. For
those, :meth:`Repository.served` runs the server's operations in this process.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from pathlib import Path

from proa import paths
from proa.client.http import Client
from proa.client.server import LocalServer, Server, choose_database
from proa.factory import cache
from proa.factory.signing import repository as signed_repository
from proa.factory.signing import storage, sweep
from proa.factory.signing.accept import Publisher
from proa.factory.signing.signer import DEFAULT_LIFETIMES
from proa.release.keys import Keys
from proa.release.transfer import mirror
from proa.release.transfer.directory import DirectoryLink
from proa.release.transfer.mirror import Mirror
from proa.release.transfer.transport import Link, Transport
from proa.release.workspace import InPlace, Workspace
from proa.server import context
from proa.server.context import RequestContext
from proa.server.monitoring import status
from proa.server.releases import maintenance, publications, release_list
from proa.server.repository import listing, metadata
from proa.server.repository.listing import Listing
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import SHORT_NAME
from proa.wire.publication import Destination, Receipt, Revision


class NoDatabase(UserError):
    """No database was named, and the default one does not exist."""


class Repository(ABC):
    """The published releases, and what the fleet's database knows about them."""

    name: str
    """Its server's URL or its path, for messages."""
    url: str | None = None
    """The URL of its server, or None for a directory."""
    link: Transport
    """Transfers its files."""
    cache_dir: Path
    """The directory for temporary files and downloads."""

    @abstractmethod
    def workspace(self, keys: Keys) -> AbstractContextManager[Workspace]:
        """Open the place in which changes are signed."""

    @abstractmethod
    def served(self, keys: Keys) -> AbstractContextManager[ServedRepository]:
        """Open it together with all operations of a server."""

    @abstractmethod
    def list_releases(self) -> Listing:
        """Return its content, which is empty before the first publication."""

    def verified_listing(self) -> Listing:
        """Return its content. A directory must be a repository with valid signatures."""
        return self.list_releases()

    @abstractmethod
    def extensions(self) -> Sequence[str]:
        """Return the names of the published extensions."""

    @abstractmethod
    def running_versions(self) -> list[str]:
        """Return the versions that machines run, as far as they are known."""

    @abstractmethod
    def versions_in_use(self) -> dict[str, list[str]]:
        """Return the versions that the fleet needs, and why. May raise :class:`NoDatabase`."""

    @abstractmethod
    def sweep(self, in_use: Collection[str]) -> int:
        """Delete the files that are no longer needed, and return their size in bytes."""

    @abstractmethod
    def revisions(self) -> Sequence[Revision]:
        """Return the versions of the targets metadata that it still has."""


class DirectoryRepository(Repository):
    """A repository on this computer. The default ``database`` is that of ``proa serve``."""

    def __init__(
        self, path: Path, database: str | Path | None = None, cache_dir: Path | None = None
    ) -> None:
        self.path = path
        self.name = str(path)
        self.link = DirectoryLink(path)
        self.cache_dir = cache_dir or paths.cache_dir()
        self._database = database

    def workspace(self, keys: Keys) -> AbstractContextManager[Workspace]:
        return contextlib.nullcontext(InPlace(self.path, keys.directory))

    @contextlib.contextmanager
    def served(self, keys: Keys) -> Iterator[ServedRepository]:
        path = self.path.absolute()
        publisher = Publisher(path, keys.directory / "online")
        with context.opened(choose_database(self._database), path) as opened:
            server = LocalServer(dataclasses.replace(opened, publisher=publisher))
            yield _ServedDirectory(server, path, self.cache_dir)

    def list_releases(self) -> Listing:
        return listing.read(self.path)

    def verified_listing(self) -> Listing:
        content = self.list_releases()
        only_waiting = content.waiting and not content.expires
        if not only_waiting:
            signed_repository.signatures(self.path)  # verifies them
        return content

    def extensions(self) -> list[str]:
        return metadata.extensions(self.path)

    def running_versions(self) -> list[str]:
        try:
            with self._read_database() as opened:
                return list(status.fleet_status(opened).versions)
        except UserError:  # publishing needs no database
            return []

    def versions_in_use(self) -> dict[str, list[str]]:
        storage.current_state(self.path)  # raises an error if there is no repository
        database = choose_database(self._database)
        is_default = not (self._database or os.environ.get("PROA_DB"))
        if is_default and not paths.exists(Path(database)):
            raise NoDatabase(
                f"cannot tell which releases are in use: there is no database {database}",
                hint="Pass --server or --db. To keep only the newest releases, pass --keep N.",
                kind=ErrorKind.USAGE,
            )
        with self._read_database() as opened:
            return maintenance.versions_in_use(opened)

    def sweep(self, in_use: Collection[str]) -> int:
        return sweep.sweep(self.path, in_use, datetime.now(UTC))

    def revisions(self) -> list[Revision]:
        return sweep.revisions(self.path)

    def _read_database(self) -> AbstractContextManager[RequestContext]:
        database = choose_database(self._database)
        return context.opened(database, self.path, create=False, reading=True)


class ServedRepository(Repository):
    """A repository behind the operations of a server, which has the online keys."""

    server: Server
    """Runs the operations."""
    location: str
    """The URL or the path of its files."""

    @abstractmethod
    def workspace(self, keys: Keys) -> AbstractContextManager[Mirror]:
        """Open the mirror in which drafts are signed."""

    def served(self, keys: Keys) -> AbstractContextManager[ServedRepository]:
        return contextlib.nullcontext(self)

    def list_releases(self) -> Listing:
        return self.server.call(release_list.list_releases)

    def extensions(self) -> list[str]:
        content = self.list_releases()
        names = set(content.extensions)
        # Older servers name extensions only with their releases.
        for release in content.versions:
            names.update(release.extensions)
        return sorted(filter(SHORT_NAME.fullmatch, names))

    def running_versions(self) -> list[str]:
        return list(self.server.call(status.fleet_status).versions)

    def versions_in_use(self) -> dict[str, list[str]]:
        return self.server.call(maintenance.versions_in_use)

    def sweep(self, in_use: Collection[str]) -> int:
        # A server does not let its callers say what is in use.
        return self.server.call(maintenance.sweep_repository).freed

    def revisions(self) -> list[Revision]:
        return self.server.call(maintenance.list_revisions)

    def destination(self) -> Destination:
        """Return what a mirror must know before it signs a draft."""
        return self.server.call(publications.destination)

    def submit_draft(self, extension: str, draft: str) -> Receipt:
        """Ask the server to publish the uploaded draft with this sha256."""
        return self.server.call(publications.submit_draft, draft, extension)


class ServerRepository(ServedRepository):
    """The repository of a server, reached through its API."""

    def __init__(self, client: Client, cache_dir: Path | None = None) -> None:
        self.server = client
        self.name = client.url
        self.url = client.url
        self.location = f"{client.url}/repository"
        self.link = Link(client.url, client.http, client.check)
        self.cache_dir = cache_dir or paths.cache_dir()

    def workspace(self, keys: Keys) -> AbstractContextManager[Mirror]:
        for role in ("snapshot", "timestamp"):
            if getattr(keys.lifetimes, role) != getattr(DEFAULT_LIFETIMES, role):
                message = f"--expires-{role} needs --repo: a server signs the {role} itself"
                raise UserError(message, kind=ErrorKind.USAGE)
        local = paths.data_dir() / "repository"
        return mirror.opened(self, keys.directory, self.cache_dir, local)


class _ServedDirectory(ServedRepository):
    """A directory whose server runs in this process."""

    def __init__(self, server: LocalServer, path: Path, cache_dir: Path) -> None:
        self.server = server
        self.name = str(path)
        self.location = str(path)
        self.link = DirectoryLink(path)
        self.cache_dir = cache_dir
        self._path = path

    @contextlib.contextmanager
    def workspace(self, keys: Keys) -> Iterator[Mirror]:
        # Nothing is downloaded, so the mirror is not worth keeping.
        with (
            cache.scratch(self.cache_dir) as scratch,
            mirror.opened(self, keys.directory, scratch, self._path) as opened,
        ):
            yield opened
