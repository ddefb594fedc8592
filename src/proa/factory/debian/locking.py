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
from proa.factory.progress import WARNING, Report
from proa.wire.architecture import HOST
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
        self._caches, self._store, self._report = caches, directory, report
        self._architecture = HOST.name
        self._needs_firmware = False
        self._backports: tuple[str, ...] = ()
        self._read_index = functools.lru_cache(maxsize=1)(_read_index)  # each one is large

    def make(
        self, request: Request, *, refresh: bool = False, mirrors: archive.Mirrors | None = None
    ) -> Result:
        """Return the lock for ``request``. Raises :class:`UserError`.

        A cached snapshot can name packages that the mirror no longer has. Then the archive's
        current state is used instead. ``mirrors`` can have more suites than the request needs.
        """
        return self._make_parts(request, lambda part: self._current(part, refresh, mirrors))

    def make_newest(self, request: Request) -> Result:
        """Return the lock for the mirror's state now, or raise :class:`snapshot.MirrorError`.

        Later builds use this state only if all its packages were downloaded.
        """
        return self._make_parts(request, self._newest)

    def _make_parts(self, request: Request, make: Callable[[Request], Result]) -> Result:
        """Lock each architecture with its own package lists, and join the results."""
        locks = {}
        kept_back: set[str] = set()
        for part in multiarch.split(request):
            self._architecture = part.architecture
            self._needs_firmware = bool(part.firmware)
            self._backports = part.backports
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

    def _current(self, request: Request, refresh: bool, given: archive.Mirrors | None) -> Result:
        mirrors = dataclasses.replace(given or self._mirrors(), architecture=request.architecture)
        self._report("reading the package lists")
        state = snapshot.current(mirrors, self._caches, refresh=refresh)
        try:
            return self._make(request, state)
        except snapshot.OutdatedSnapshot:
            newer = snapshot.current(mirrors, self._caches, refresh=True)
            if newer.key == state.key:
                raise
            self._report("the mirror has newer packages: starting again with these")
            return self._make(request, newer)

    def _newest(self, request: Request) -> Result:
        mirrors = self._mirrors()
        self._report("reading the package lists")
        known = snapshot.cached(mirrors, self._caches)
        state = snapshot.fetch(mirrors, self._caches)
        problem = snapshot.went_back(known, state) if known else ""
        if request.old and state.date < request.old.date:
            problem = "the mirror's package lists are older than those of the old lock"
        if problem:
            hint = "try again later, or use another PROA_MIRROR"
            raise snapshot.MirrorError(problem, hint=hint)
        if state.warning and os.environ.get("PROA_ACCEPT_EXPIRED") != "1":
            hint = "check the clock, or use another PROA_MIRROR; PROA_ACCEPT_EXPIRED=1 accepts them"
            raise snapshot.MirrorError(state.warning, hint=hint)
        result = self._make(request, state)
        snapshot.adopt(state, mirrors, self._caches)
        return result

    def provide(self, content: Lock) -> None:
        """Put the packages of a lock into the store. This reads the mirror only to download."""
        with store.opened(self._store):
            for architecture, part in content.parts.items():
                self._architecture = architecture
                self._needs_firmware = bool(part.firmware)
                self._backports = part.backports or ()
                self._fill(part.everything, None)
            store.keep(self._store, content)

    def keep(self, content: Lock, *users: Path) -> None:
        """Keep the packages of a lock while one of ``users`` exists, and remove expired ones."""
        with store.opened(self._store):
            store.keep(self._store, content, users)
            store.prune(self._store)

    def newer(self, holds: Mapping[str, str]) -> dict[str, Locked]:
        """Return a package of the newest version of each held source that the last lists exceed."""
        found = {}
        for architecture in sorted({HOST.name, self._architecture}) if holds else ():
            state = None
            with contextlib.suppress(UserError):  # a build from a lock needs no mirror
                mirrors = dataclasses.replace(self._mirrors(), architecture=architecture)
                state = snapshot.cached(mirrors, self._caches)
            for source, held in holds.items():
                offered = self._index(state.directory).built_from(source) if state else []
                if higher := [one for one in offered if order(one.source_version) > order(held)]:
                    found[source] = max(
                        higher, key=lambda one: (order(one.source_version), one.suite)
                    )
        return found

    def _mirrors(self) -> archive.Mirrors:
        return dataclasses.replace(
            archive.find_mirrors(),
            firmware=self._needs_firmware,
            backports=bool(self._backports),
            architecture=self._architecture,
        )

    def _index(self, directory: Path) -> Index:
        return self._read_index(directory, self._backports)

    def _make(self, request: Request, state: Snapshot) -> Result:
        if state.warning:
            self._report(f"{WARNING}{state.warning}. The release may lack security fixes.")
        with store.opened(self._store):
            result = self._resolve(request, state, self._kept(request, state))
            self._fill(result.lock.everything, state)
            store.keep(self._store, result.lock)
        return result

    def _kept(self, request: Request, state: Snapshot) -> list[Locked]:
        """Return the packages in the store that the lock may need, and that the mirror lacks."""
        if not request.old and not request.holds:
            return []
        index = self._index(state.directory)
        needed, replaced = resolve.dropped(request, index)
        # A hold that lacks a package gets its own error.
        self._fill([one for one in needed if one.source not in request.holds], state)
        with contextlib.suppress(download.Gone):
            self._fill(needed, state)
        found = dict.fromkeys([*needed, *replaced, *store.kept(self._store, request.holds)])
        fitting = (one for one in found if one.architecture in (request.architecture, "all"))
        gone = (one for one in fitting if not index.find(one))
        return [one for one in gone if deb.is_intact(store.path(self._store, one), one)]

    def _resolve(self, request: Request, state: Snapshot, kept: list[Locked]) -> Result:
        key = hashlib.sha256(repr((_REVISION, state.key, request, kept)).encode()).hexdigest()
        cached = self._caches / "locks" / key[:16]
        with contextlib.suppress(UserError, FileNotFoundError):
            return Result(lock.read(cache.used(cached)))
        self._report("choosing the packages")
        with cache.scratch(self._caches) as work:
            stanzas = deb.stanzas({one: store.path(self._store, one) for one in kept})
            index = self._index(state.directory)
            solver = Solver(work, state, [*stanzas, *index.backported])
            resolver = resolve.Resolver(request, index, kept, solver)
            chosen, kept_back = resolver.resolve()
        result = Result(_dated(chosen, request.old, state), tuple(kept_back))
        if not kept_back:
            cached.parent.mkdir(exist_ok=True)
            atomic.write(cached, lock.dump(result.lock))
        return result

    def _fill(self, packages: Iterable[Locked], state: Snapshot | None) -> None:
        def index() -> Index:
            found = state or snapshot.current(self._mirrors(), self._caches, refresh=True)
            return self._index(found.directory)

        download.fill(packages, self._store, self._caches, index, self._report)


def _read_index(directory: Path, backports: tuple[str, ...]) -> Index:
    return Index(snapshot.load(directory), backports)


def _dated(new: Lock, old: Lock | None, state: Snapshot) -> Lock:
    """Return a lock with the snapshot's date, or with that of an old lock with the same files."""
    if old and {*old.everything} == {*new.everything}:
        return dataclasses.replace(new, date=old.date, indices=old.indices)
    date = max(state.date, old.date if old else 0)
    return dataclasses.replace(new, date=date, indices=state.indices)
