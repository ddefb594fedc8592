"""Choose the packages of a lock.

apt takes the highest version of each package, among those of the snapshot and of the old lock. To
keep a source package at a version, all its other versions are *banned*. A hold always bans them.
A source that is *frozen* stays at the version in the old lock, unless that makes a conflict.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from proa.factory.debian import archive
from proa.factory.debian.index import Index
from proa.factory.debian.lock import Lock, Locked
from proa.factory.debian.snapshot import NO_FIRMWARE_HINT
from proa.factory.debian.solver import Choice, Conflict, Solver
from proa.wire.architecture import HOST
from proa.wire.debian import order
from proa.wire.errors import ErrorKind, UserError

# These source packages are in a part of Debian that is only read for a request with firmware.
_FIRMWARE = ("amd64-microcode", "firmware-nonfree", "intel-microcode")

Frozen = frozenset[str]

_KERNEL = re.compile(r"linux-(image|binary|modules|base)-.+")


@dataclass(frozen=True)
class Request:
    """The names of the packages to lock, and the rules for their versions.

    Those of ``packages`` that are also in ``base`` are installed first. With ``only``, all other
    source packages stay at their versions in ``old``. ``flavours`` has the kernel package of each
    other flavour. ``firmware`` and ``binaries`` are locked without their dependencies. Only the
    packages in ``backports``, and what they need, may come from that suite.
    """

    packages: tuple[str, ...]
    tools: tuple[str, ...]
    base: tuple[str, ...] = ()
    extensions: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    holds: Mapping[str, str] = field(default_factory=dict)
    old: Lock | None = None
    only: tuple[str, ...] | None = None
    flavours: Mapping[str, str] = field(default_factory=dict)
    firmware: tuple[str, ...] = ()
    binaries: tuple[str, ...] = ()
    backports: tuple[str, ...] = ()
    architecture: str = HOST.name
    foreign: tuple[Request, ...] = ()
    """The requests for other architectures. They get the rules for versions from this one."""

    @functools.cached_property
    def before(self) -> tuple[Locked, ...]:
        """The packages of the old lock, except those that move to the backports or from there."""
        if not self.old:
            return ()
        earlier = set(self.old.backports or ())
        moved = earlier ^ set(self.backports)
        packages = self.old.everything
        sources = {package.source for package in packages if package.name in moved}
        if earlier - set(self.backports):  # their dependencies move, too
            backported = (package for package in packages if package.is_backport)
            sources |= {package.source for package in backported if package.name not in earlier}
        return tuple(package for package in packages if package.source not in sources)

    def allows(self, package: Locked) -> bool:
        """Return whether the holds allow this version."""
        return self.holds.get(package.source, package.source_version) == package.source_version

    def updates(self, source: str) -> bool:
        """Return whether a source package is meant to get its highest version."""
        return self.only is None or source in self.only


def dropped(request: Request, index: Index) -> tuple[list[Locked], list[Locked]]:
    """Return the old packages that the mirror has dropped: the needed ones, and the others."""
    needed: list[Locked] = []
    replaced: list[Locked] = []
    for old in request.before:
        if request.allows(old) and not index.find(old):
            offered = [package.version for package in index.named(old.name)]
            # A package that is gone with its name, such as a kernel, has no version to compare.
            is_higher = offered and all(order(old.version) > order(at) for at in offered)
            stays = old.source in request.holds or not request.updates(old.source)
            (needed if stays or is_higher else replaced).append(old)
    return needed, replaced


class Resolver:
    """Chooses among the packages of ``index`` and ``kept``, which ``solver`` must both know."""

    def __init__(
        self, request: Request, index: Index, kept: Sequence[Locked], solver: Solver
    ) -> None:
        self._request = request
        self._index = index
        self._kept = kept
        self._solver = solver
        self._attempt = functools.cache(self._try)

    def resolve(self) -> tuple[Lock, list[str]]:
        """Return a lock without a date, and the sources whose update a conflict has prevented."""
        request = self._request
        for source, version in request.holds.items():
            if request.firmware or source not in _FIRMWARE:
                self._check_hold(source, version)
        if unknown := [name for name in request.firmware if not self._named(name)]:
            message = f"the Debian mirror has no package {', '.join(unknown)}"
            raise UserError(message, hint=f"check the name; {NO_FIRMWARE_HINT}")
        for name in request.backports:
            self._check_backport(name)
        for source in request.only or ():
            was_locked = any(old.source == source for old in request.before)
            if not was_locked and not self._built_from(source):
                message = f"cannot update {source!r}: there is no such source package"
                raise UserError(
                    message, hint=_source_hint(self._named(source)), kind=ErrorKind.USAGE
                )
        released = {old.source for old in request.before if not request.allows(old)}
        sources = {old.source for old in request.before} - released
        outdated = frozenset(source for source in sources if self._freeze(source))
        requested = frozenset(source for source in outdated if not request.updates(source))
        frozen = requested if self._works(requested) else self._compromise(requested, outdated)
        result = self._attempt(frozen)
        if isinstance(result, Conflict):
            raise self._explain(result)
        return result, sorted(frozen - requested - {*request.holds})

    def _compromise(self, requested: Frozen, outdated: Frozen) -> Frozen:
        """Update all that can be updated, then freeze as much of ``requested`` as possible."""
        frozen: Frozen = frozenset()
        if not self._works(frozen):
            if not self._works(outdated):
                return requested
            frozen = approach(outdated, frozen, self._works)
        return approach(frozen, frozen | requested, self._works)

    def _works(self, frozen: Frozen) -> bool:
        return isinstance(self._attempt(frozen), Lock)

    def _try(self, frozen: Frozen) -> Lock | Conflict:
        banned = {choice for source in frozen for choice in self._freeze(source)}
        for source, version in self._request.holds.items():
            built = self._built_from(source)
            held = [package for package in built if package.source_version == version]
            banned |= self._others(source, held)
        try:
            return self._choose(banned | self._lower())
        except Conflict as conflict:
            return conflict

    def _freeze(self, source: str) -> set[Choice]:
        locked = [old for old in self._request.before if old.source == source]
        return self._others(source, locked)

    def _others(self, source: str, allowed: Collection[Locked]) -> set[Choice]:
        """Return what to ban so that a source package stays at the versions of ``allowed``."""
        at = {package.source_version for package in allowed}
        others = [other for other in self._built_from(source) if other.source_version not in at]
        others += [other for package in allowed for other in self._named(package.name)]
        return _choices(others) - _choices(allowed)

    def _lower(self) -> set[Choice]:
        """Return the versions below those of the old lock. Only a hold can choose one."""
        return _choices(
            package
            for old in self._request.before
            for package in self._named(old.name)
            if self._request.allows(old) and order(package.version) < order(old.version)
            if not old.is_backport  # the build tools need the lower version
        )

    def _backported(self) -> set[Choice]:
        """Return the versions from the backports, except those of held sources."""
        offered = (*self._index.backports(), *self._kept)
        return _choices(
            package
            for package in offered
            if package.is_backport and package.source not in self._request.holds
        )

    def _choose(self, banned: Collection[Choice]) -> Lock:
        request = self._request

        def solve(names: Iterable[str]) -> set[Choice]:
            return self._solver.solve([*self._index.required, *names], banned)

        def extend(lower: set[Choice], named: Sequence[str], more: Sequence[str]) -> set[Choice]:
            if not more:
                return lower
            try:
                return solve([*(name for name, _ in lower), *more])
            except Conflict:
                return solve([*named, *more])

        def flavour(kernel: str) -> set[Choice]:
            # Extensions work on all flavours only if apt picks the same alternatives for them.
            common = (name for name, _ in system if not _KERNEL.fullmatch(name))
            return solve([*common, kernel])

        first = [name for name in request.packages if name in request.base] or request.packages
        base = solve(first)
        system = extend(base, first, [name for name in request.packages if name not in first])
        more = [name for names in request.extensions.values() for name in names]
        everything = extend(system, request.packages, more)
        others = {name: flavour(kernel) for name, kernel in request.flavours.items()}
        firmware = solve(request.firmware) if request.firmware else set()
        binaries = solve(request.binaries) if request.binaries else set()
        tools = self._solver.solve(
            [*self._index.required, *request.tools], {*banned, *self._backported()}
        )
        if request.architecture != HOST.name:  # their programs never run
            tools = {choice for choice in tools if choice[0] in request.tools}
        return Lock(
            self._describe(system),
            self._describe(everything - system),
            self._describe(tools),
            holds=request.holds,
            requested=request.packages,
            requested_extensions=request.extensions,
            added=tuple(sorted(name for name, _ in system - base)) if base <= system else (),
            replaced=tuple(sorted(name for name, _ in system - everything)),
            kernels=self._describe(
                {choice for other in others.values() for choice in other - system}
            ),
            flavours={
                name: tuple(sorted({package for package, _ in other ^ system}))
                for name, other in others.items()
            },
            firmware=self._describe(choice for choice in firmware if choice[0] in request.firmware),
            binaries=self._describe(choice for choice in binaries if choice[0] in request.binaries),
            backports=request.backports,
        )

    def _describe(self, choices: Iterable[Choice]) -> tuple[Locked, ...]:
        # An unchanged package keeps its line, even if Debian has moved it to another suite.
        old = {(package.name, package.version): package for package in self._request.before}
        return tuple(
            old.get((name, at))
            or next(package for package in self._named(name) if package.version == at)
            for name, at in sorted(choices)
        )

    def _named(self, name: str) -> list[Locked]:
        return [
            *self._index.named(name),
            *(package for package in self._kept if package.name == name),
        ]

    def _built_from(self, source: str) -> list[Locked]:
        kept = (package for package in self._kept if package.source == source)
        return [*self._index.built_from(source), *kept]

    def _check_backport(self, name: str) -> None:
        """Raise an error unless the backports have a package, or the old lock has it from there."""
        in_old_lock = any(old.name == name for old in self._request.before)
        if not in_old_lock and not any(package.is_backport for package in self._named(name)):
            hint = "check the name in packages.backports, or add it to packages.exclude"
            raise UserError(f"{archive.BACKPORTS} has no package {name}", hint=hint)

    def _check_hold(self, source: str, version: str) -> None:
        versions = sorted(
            {package.source_version for package in self._built_from(source)}, key=order
        )
        if version in versions:
            return
        problem = "neither the Debian mirror nor the kept packages have this version"
        hint = _version_hint(versions)
        if not versions:
            problem = "there is no such source package"
            hint = _source_hint(self._named(source))
        raise UserError(
            f"cannot hold {source} at {version}: {problem}", hint=hint, kind=ErrorKind.HOLD
        )

    def _explain(self, conflict: Conflict) -> UserError:
        """Return the error for a conflict. It names the holds that cause it."""
        holds = self._request.holds

        def works(kept: Frozen) -> bool:
            fewer = {source: holds[source] for source in kept}
            request = dataclasses.replace(self._request, holds=fewer)
            return Resolver(request, self._index, self._kept, self._solver)._works(frozenset())

        if not holds or not works(frozenset()):
            return conflict
        blamed = sorted({*holds} - approach(frozenset(), frozenset(holds), works)) or sorted(holds)
        names = " and ".join(f"{source} at {holds[source]}" for source in blamed)
        # Debian keeps old kernels for a while, but not the package that recipes name.
        if missing := re.search(r"Package '(\S+)' has no installation candidate", conflict.reason):
            versions = sorted(
                {package.source_version for package in self._named(missing[1])}, key=order
            )
            problem = f"neither the mirror nor the kept packages have {missing[1]} in this version"
            return UserError(
                f"cannot hold {names}: {problem}", hint=_version_hint(versions), kind=ErrorKind.HOLD
            )
        return UserError(
            f"cannot hold {names}: the other packages do not fit this version:\n{conflict.reason}",
            hint="also hold the packages that need another version, or remove the hold",
            kind=ErrorKind.HOLD,
        )


def approach(start: Frozen, goal: Frozen, works: Callable[[Frozen], bool]) -> Frozen:
    """Change the set ``start``, which works, towards ``goal`` as far as it keeps working."""

    def change(current: Frozen, names: Sequence[str]) -> Frozen:
        if works(changed := current ^ frozenset(names)):
            return changed
        half = len(names) // 2
        return change(change(current, names[:half]), names[half:]) if half else current

    # One change can make another possible.
    while (closer := change(start, sorted(start ^ goal))) != start:
        start = closer
    return start


def _version_hint(versions: Sequence[str]) -> str:
    return f"hold one of these source versions, or remove the hold: {', '.join(versions[-8:])}"


def _source_hint(binaries: Sequence[Locked]) -> str:
    """Return the hint for an unknown source package. ``binaries`` are those with its name."""
    if not binaries:
        return "check the name; `source` in packages.lock is the source package of each package"
    binary = binaries[0]
    return f"{binary.name} is a binary package; its source package is {binary.source}"


def _choices(packages: Iterable[Locked]) -> set[Choice]:
    return {(package.name, package.version) for package in packages}
