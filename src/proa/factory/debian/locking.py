"""Make a lock from the mirror's packages, and put all its packages into the store."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from proa.factory import atomic, cache
from proa.factory.debian import archive, deb, download, lock, multiarch, resolve, snapshot, store
from proa.factory.debian.index import Index
from proa.factory.debian.lock import Lock, Locked
from proa.factory.debian.resolve import Request
from proa.factory.debian.snapshot import Snapshot
from proa.factory.debian.solver import Solver
from proa.progress import WARNING, Report
from proa.wire.debian import order
from proa.wire.errors import UserError

# Increase this when the same request and snapshot give another lock.
_REVISION = 2


@dataclass(frozen=True)
class Result:
    """A lock. ``kept_back`` are the source packages whose update a conflict has prevented."""

    lock: Lock
    kept_back: tuple[str, ...] = ()


class Locker:
    """Makes locks with the cache ``caches`` and the store ``directory``."""

    def __init__(self, caches: Path, directory: Path, report: Report) -> None:
        self._caches = caches
        self._store = directory
        self._report = report
        self._read_index = functools.lru_cache(maxsize=1)(_read_index)  # each one is large

    def make(
        self, request: Request, *, refresh: bool = False, mirrors: archive.Mirrors | None = None
    ) -> Result:
        """Return the lock for ``request``. Raises :class:`UserError`.

        A cached snapshot can name packages that the mirror no longer has. Then the archive's
        current state is used instead. ``mirrors`` can have more suites than the request needs.
        """
        return _join(request, lambda part: self._for(part).make_current(part, refresh, mirrors))

    def make_newest(self, request: Request) -> Result:
        """Return the lock for the mirror's state now, or raise :class:`snapshot.MirrorError`.

        Later builds use this state only if all its packages were downloaded.
        """
        return _join(request, lambda part: self._for(part).make_newest(part))

    def provide(self, content: Lock) -> None:
        """Put the packages of a lock into the store. This reads the mirror only to download."""
        with store.opened(self._store):
            for part in content.parts.values():
                self._for(part).fill(part.everything, None)
            store.keep(self._store, content)

    def keep(self, content: Lock, *users: Path) -> None:
        """Keep the packages of a lock while one of ``users`` exists, and remove expired ones."""
        with store.opened(self._store):
            store.keep(self._store, content, users)
            store.prune(self._store)

    def newer(self, content: Lock, holds: Mapping[str, str]) -> dict[str, Locked]:
        """Return a package of the newest version of each held source that the last lists exceed."""
        upgrades: dict[str, Locked] = {}
        if holds:
            for part in content.parts.values():
                upgrades |= self._for(part).newer(holds)
        return upgrades

    def _for(self, part: Request | Lock) -> _ArchitectureLocker:
        return _ArchitectureLocker(
            architecture=part.architecture,
            needs_firmware=bool(part.firmware),
            backports=part.backports or (),
            caches=self._caches,
            store=self._store,
            report=self._report,
            read_index=self._read_index,
        )


def _join(request: Request, make: Callable[[Request], Result]) -> Result:
    """Lock each architecture with its own package lists, and join the results."""
    locks = {}
    kept_back: set[str] = set()
    for part in multiarch.split(request):
        try:
            result = make(part)
        except UserError as error:
            if request.foreign:
                error.message = f"{part.architecture}: {error.message}"
            raise
        locks[part.architecture] = result.lock
        kept_back.update(result.kept_back)
    own = locks.pop(request.architecture)
    whole = dataclasses.replace(own, holds=request.holds, foreign=locks)
    return Result(whole, tuple(sorted(kept_back)))


@dataclass(frozen=True, kw_only=True)
class _ArchitectureLocker:
    """Does the work of a :class:`Locker` with the package lists of one architecture."""

    architecture: str
    needs_firmware: bool
    backports: tuple[str, ...]
    caches: Path
    store: Path
    report: Report
    read_index: Callable[[Path, tuple[str, ...]], Index]

    def make_current(
        self, request: Request, refresh: bool, given: archive.Mirrors | None
    ) -> Result:
        mirrors = dataclasses.replace(given or self._mirrors(), architecture=self.architecture)
        self.report("reading the package lists")
        state = snapshot.current(mirrors, self.caches, refresh=refresh)
        try:
            return self._make(request, state)
        except snapshot.OutdatedSnapshot:
            newer = snapshot.current(mirrors, self.caches, refresh=True)
            if newer.key == state.key:
                raise
            self.report("the mirror has newer packages: starting again with these")
            return self._make(request, newer)

    def make_newest(self, request: Request) -> Result:
        mirrors = self._mirrors()
        self.report("reading the package lists")
        cached_state = snapshot.cached(mirrors, self.caches)
        state = snapshot.fetch(mirrors, self.caches)
        problem = snapshot.regression(cached_state, state) if cached_state else ""
        if request.old and state.date < request.old.date:
            problem = "the mirror's package lists are older than those of the old lock"
        if problem:
            hint = "try again later, or use another PROA_MIRROR"
            raise snapshot.MirrorError(problem, hint=hint)
        if state.warning and os.environ.get("PROA_ACCEPT_EXPIRED") != "1":
            hint = "check the clock, or use another PROA_MIRROR; PROA_ACCEPT_EXPIRED=1 accepts them"
            raise snapshot.MirrorError(state.warning, hint=hint)
        result = self._make(request, state)
        snapshot.adopt(state, mirrors, self.caches)
        return result

    def newer(self, holds: Mapping[str, str]) -> dict[str, Locked]:
        try:
            state = snapshot.cached(self._mirrors(), self.caches)
        except UserError:  # a build from a lock needs no mirror
            state = None
        if state is None:
            return {}
        upgrades = {}
        for source, held in holds.items():
            offered = self._index(state.directory).built_from(source)
            higher = [package for package in offered if order(package.source_version) > order(held)]
            higher.sort(key=lambda package: (order(package.source_version), package.suite))
            if higher:
                upgrades[source] = higher[-1]
        return upgrades

    def _mirrors(self) -> archive.Mirrors:
        return dataclasses.replace(
            archive.find_mirrors(),
            firmware=self.needs_firmware,
            backports=bool(self.backports),
            architecture=self.architecture,
        )

    def _index(self, directory: Path) -> Index:
        return self.read_index(directory, self.backports)

    def _make(self, request: Request, state: Snapshot) -> Result:
        if state.warning:
            self.report(f"{WARNING}{state.warning}. The release may lack security fixes.")
        with store.opened(self.store):
            result = self._resolve(request, state, self._kept(request, state))
            self.fill(result.lock.everything, state)
            store.keep(self.store, result.lock)
        return result

    def _kept(self, request: Request, state: Snapshot) -> list[Locked]:
        """Return the packages in the store that the lock may need, and that the mirror lacks."""
        if not request.old and not request.holds:
            return []
        index = self._index(state.directory)
        needed, replaced = resolve.dropped(request, index)
        # A hold that lacks a package gets its own error.
        self.fill([package for package in needed if package.source not in request.holds], state)
        with contextlib.suppress(download.Gone):
            self.fill(needed, state)
        candidates = dict.fromkeys([*needed, *replaced, *store.kept(self.store, request.holds)])
        return [
            package
            for package in candidates
            if package.architecture in (self.architecture, "all")
            and not index.find(package)
            and deb.is_intact(store.path(self.store, package), package)
        ]

    def _resolve(self, request: Request, state: Snapshot, kept: list[Locked]) -> Result:
        key = hashlib.sha256(repr((_REVISION, state.key, request, kept)).encode()).hexdigest()
        cached = self.caches / "locks" / key[:16]
        with contextlib.suppress(UserError, FileNotFoundError):
            return Result(lock.read(cache.used(cached)))
        self.report("choosing the packages")
        with cache.scratch(self.caches) as work:
            stanzas = deb.stanzas({package: store.path(self.store, package) for package in kept})
            index = self._index(state.directory)
            solver = Solver(work, state, [*stanzas, *index.backported])
            resolver = resolve.Resolver(request, index, kept, solver)
            selected, kept_back = resolver.resolve()
        result = Result(_dated(selected, request.old, state), tuple(kept_back))
        if not kept_back:
            cached.parent.mkdir(exist_ok=True)
            atomic.write(cached, lock.dump(result.lock))
        return result

    def fill(self, packages: Iterable[Locked], state: Snapshot | None) -> None:
        def index() -> Index:
            archive_state = state or snapshot.current(self._mirrors(), self.caches, refresh=True)
            return self._index(archive_state.directory)

        download.fill(packages, self.store, self.caches, index, self.report)


def _read_index(directory: Path, backports: tuple[str, ...]) -> Index:
    return Index(snapshot.load(directory), backports)


def _dated(new: Lock, old: Lock | None, state: Snapshot) -> Lock:
    """Return a lock with the snapshot's date, or with that of an old lock with the same files."""
    if old and {*old.everything} == {*new.everything}:
        return dataclasses.replace(new, date=old.date, indices=old.indices)
    date = max(state.date, old.date if old else 0)
    return dataclasses.replace(new, date=date, indices=state.indices)
