"""Choose the exact Debian packages for a recipe, download them, and write a lock file."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.factory import atomic, locks, recipe
from proa.factory.debian import download, lock, snapshot
from proa.factory.debian.lock import Lock, Locked
from proa.factory.debian.locking import Locker
from proa.factory.debian.resolve import Request
from proa.factory.upstream.fetch import Texts
from proa.factory.upstream.locking import FileLocker, for_debian
from proa.progress import Report
from proa.wire.debian import order
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import Package


@dataclass(frozen=True)
class LockOptions:
    """What to lock, and where."""

    out: Path
    cache: Path
    store: Path
    """The directory that keeps the packages."""
    recipe: Path = recipe.DEFAULT
    extensions: Sequence[str] = ()
    """The extensions to lock besides those that the recipe lists."""
    flavours: Sequence[str] = ()
    """The flavours to lock besides the default one. By default, those of the recipe."""
    refresh: bool = False
    """Whether to ask the mirror for new packages now, instead of once a day."""
    old: Path | None = None
    """The lock file to update. No package gets a lower version unless a hold asks for it."""
    only: Sequence[str] | None = None
    """The source packages to update. All others stay at their versions in ``old``."""
    holds: Sequence[tuple[str, str]] = ()
    """Source packages, each with the version to hold it at, besides those in the recipe."""
    architectures: Sequence[str] = ()
    """By default, those of the recipe."""


@dataclass(frozen=True)
class SourceChange:
    """A source package with other files. A version is empty if that lock lacks the package."""

    source: str
    old: str
    new: str


@dataclass(frozen=True)
class LockResult:
    """The lock that was written."""

    lock: Lock
    changes: tuple[SourceChange, ...] = ()
    """How it differs from the old lock, if there is one."""
    holds: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The versions that the recipe and the options hold, by source package."""
    newer: Mapping[str, Locked] = dataclasses.field(default_factory=dict)
    """Debian's newest package from each held source, if it is newer than the hold."""
    kept_back: tuple[str, ...] = ()
    """The source packages whose update conflicts with a hold or with another package."""


def write(options: LockOptions, report: Report) -> LockResult:
    """Write the lock file, and put its packages into the store.

    The kind of a :class:`UserError` is ``MIRROR`` if the mirror cannot be used now, and ``HOLD``
    if a held or old version is not available.
    """
    request = make_request(options)
    plan = recipe.load(options.recipe)
    files = plan.source_files(plan.chosen_extensions(options.extensions))
    locker = Locker(options.cache, options.store, report)
    file_locker = FileLocker(files, plan.targets(options.architectures), options.store, report)
    texts = Texts(options.cache, report, refresh=options.refresh)
    try:
        make = locker.make_newest if options.refresh else locker.make
        made = make(for_debian(request, files))
        locked = file_locker.add(made.lock, request, texts)
    except snapshot.MirrorError as error:
        raise UserError(error.message, hint=error.hint, kind=ErrorKind.MIRROR) from None
    except download.Gone as error:
        raise UserError(error.message, hint=error.hint, kind=ErrorKind.HOLD) from None
    options.out.absolute().parent.mkdir(parents=True, exist_ok=True)
    atomic.write(options.out.resolve(), lock.dump(locked))
    locker.keep(locked, options.out, options.recipe)
    return LockResult(
        lock=locked,
        changes=_changes(request.old, locked) if request.old else (),
        holds=request.holds,
        newer=locker.newer(locked, request.holds),
        kept_back=made.kept_back,
    )


def make_request(options: LockOptions) -> Request:
    """Return what the resolver must find. Raise :class:`UserError` if the options are invalid."""
    plan = recipe.load(options.recipe)
    extensions = plan.chosen_extensions(options.extensions)
    request = locks.request(plan, extensions, options.flavours, options.architectures)
    holds = dict(request.holds)
    for source, version in options.holds:
        if holds.setdefault(source, version) != version:
            message = f"cannot hold {source} at both {holds[source]} and {version}"
            raise UserError(message, hint="remove one of the holds", kind=ErrorKind.HOLD)
    return dataclasses.replace(
        request,
        holds=dict(sorted(holds.items())),
        old=lock.read(options.old) if options.old else None,
        only=None if options.only is None else tuple(sorted(options.only)),
    )


def _changes(old: Lock, new: Lock) -> tuple[SourceChange, ...]:
    different = set(_contents(old)) ^ set(_contents(new))
    return tuple(
        SourceChange(source, old=_version(old, source), new=_version(new, source))
        for source in sorted({package.source for package in different})
    )


def _contents(content: Lock) -> list[Locked | Package]:
    return [*content.all_tools, *content.software]


def _version(content: Lock, source: str) -> str:
    packages = (package for package in _contents(content) if package.source == source)
    return max((package.source_version for package in packages), key=order, default="")
