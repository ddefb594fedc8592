"""Relate recipes and locks: what a recipe needs locked, and whether a lock fits it."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence

from proa import paths
from proa.factory import recipe
from proa.factory.debian import sdk
from proa.factory.debian.lock import Lock, Locked
from proa.factory.debian.resolve import Request
from proa.factory.recipe import Recipe
from proa.factory.upstream import locking
from proa.progress import WARNING
from proa.wire.architecture import HOST, Architecture
from proa.wire.errors import ErrorKind, UserError

# Proa's own recipe did not have these packages in version 0.2.0.
_NEW_PACKAGES = ("caddy", "docker-compose", "restic")


def request(
    plan: Recipe,
    extensions: Sequence[str] = (),
    flavours: Sequence[str] = (),
    architectures: Sequence[str] = (),
) -> Request:
    """Return what to lock for a recipe, some of its extensions, and its or these variants.

    The packages for this host are always needed: their scripts run for all architectures.
    """
    tools = list(sdk.PACKAGES)
    foreign = []
    for target in plan.targets(architectures):
        if target != HOST:
            tools += sdk.cross_tools(target)
            foreign.append(_request(plan.translated(target), extensions, flavours))
    own = _request(plan.translated(HOST), extensions, flavours)
    return dataclasses.replace(own, tools=tuple(tools), foreign=tuple(foreign))


def _tools(target: Architecture) -> tuple[str, ...]:
    return sdk.PACKAGES if target == HOST else sdk.target_files(target)


def _request(plan: Recipe, extensions: Sequence[str], flavours: Sequence[str]) -> Request:
    target = plan.architecture
    others = plan.other_flavours(flavours)
    selected = {name: plan.extensions[name] for name in sorted(extensions)}
    default = recipe.load(recipe.DEFAULT).translated(target)
    own = dataclasses.replace(default, kernel=plan.kernel).packages
    return Request(
        plan.packages,
        _tools(target),
        architecture=target.name,
        # Without one of Proa's packages, apt would pick a substitute before it sees the owner's.
        base=own if {*own} <= {*plan.packages} else (),
        extensions={
            name: (*extension.packages, *extension.recommends)
            for name, extension in selected.items()
        },
        holds=dict(sorted(plan.hold.items())),
        flavours={name: recipe.kernel_package(name, target) for name in others},
        firmware=plan.firmware([plan.kernel, *others]),
        binaries=plan.copied_packages,
        backports=_backports(plan, extensions, others),
    )


def _backports(plan: Recipe, extensions: Sequence[str], others: Sequence[str]) -> tuple[str, ...]:
    """Return those of a recipe's backports that are in a release with these parts."""
    used = {*plan.packages, *plan.copied_packages, *plan.firmware([plan.kernel, *others])}
    used.update(recipe.kernel_package(name, plan.architecture) for name in others)
    for name in extensions:
        used.update(plan.extensions[name].packages, plan.extensions[name].recommends)
    return tuple(sorted(used.intersection(plan.backports)))


def adapt(plan: Recipe, lock: Lock) -> Recipe:
    """Return the recipe for a lock. One of Proa 0.2.0 builds without the packages added since."""
    if lock.backports is not None:
        return plan
    lacking = sorted({*_NEW_PACKAGES} & {*plan.packages, *plan.copied_packages} - {*lock.requested})
    warnings = plan.warnings
    if lacking:
        warning = f"the lock is from an earlier Proa, so the release lacks {_names(lacking)}"
        warnings += (f"{warning}; to add them, update it with `{paths.command()} lock --from`",)
    return dataclasses.replace(
        plan,
        exclude=(*plan.exclude, *lacking),
        backports=tuple(name for name in plan.backports if name not in _NEW_PACKAGES),
        warnings=warnings,
    )


def check(
    lock: Lock,
    plan: Recipe,
    extensions: Sequence[str],
    flavours: Sequence[str] = (),
    architectures: Sequence[str] = (),
) -> None:
    """Raise :class:`UserError` unless a lock fits this recipe, these extensions and variants."""
    plan = adapt(plan, lock)
    selected = sorted({*extensions, *(plan.extensions.keys() & lock.requested_extensions.keys())})
    more = f" --extensions {' '.join(selected)}" if selected else ""
    more += f" --flavours {' '.join(flavours)}" if flavours else ""
    more += f" --architectures {' '.join(architectures)}" if architectures else ""
    command = f"{paths.command()} lock --recipe RECIPE{more} --from LOCK --only --out LOCK"
    hint = f"use the recipe that it was made for, or update it: {command}"
    if lock.architecture != HOST.name:
        message = f"the lock has the build tools for {lock.architecture}, not for {HOST.name}"
        raise UserError(message, hint=f"update it on this computer: {command}")
    for target in (HOST, *plan.targets(architectures)):
        if problems := "; ".join(_mismatches(lock, plan.translated(target), extensions, flavours)):
            raise UserError(f"the lock does not fit the recipe: {problems}", hint=hint)
    for target in plan.targets(architectures):
        for file in plan.source_files(extensions):
            if locking.find(lock.parts[target.name].files, file, target) is None:
                problem = f"it was made without {file.path}, or with another source for it"
                raise UserError(f"the lock does not fit the recipe: {problem}", hint=hint)
    for package in (*lock.all_tools, *lock.software):
        version = package.source_version
        held = plan.hold.get(package.source, version)
        if held != version:
            problem = f"{package.source} is held at {held}, but the lock has {version}"
            raise UserError(
                f"the lock does not fit the recipe: {problem}", hint=hint, kind=ErrorKind.HOLD
            )


def _mismatches(
    whole: Lock, plan: Recipe, extensions: Sequence[str], flavours: Sequence[str]
) -> list[str]:
    if (lock := whole.parts.get(plan.architecture.name)) is None:
        return [f"it was made without {plan.architecture.name}"]
    differences = [*_differences(lock, plan, extensions), *_lacking(lock, plan, flavours)]
    return differences or [*_other_suites(lock, plan, extensions, flavours)]


def _differences(lock: Lock, plan: Recipe, extensions: Sequence[str]) -> Iterator[str]:
    binaries = {package.name for package in lock.binaries}
    if missing := ({*plan.packages} - {*lock.requested}) | ({*plan.copied_packages} - binaries):
        yield f"it was made without {_names(missing)}"
    surplus = ({*lock.requested} - {*plan.packages}) | (binaries - {*plan.copied_packages})
    if surplus := surplus - missing:
        yield f"the recipe does not include {_names(surplus)}"
    for name in extensions:
        if name not in lock.requested_extensions:
            yield f"it was made without the extension {name}"
            continue
        locked = {*lock.requested_extensions[name]}
        extension = plan.extensions[name]
        if not {*extension.packages} <= locked <= {*extension.packages, *extension.recommends}:
            yield f"the extension {name} had other packages"
    if tools := {*_tools(plan.architecture)} - {package.name for package in lock.tools}:
        yield f"it lacks the build tools {_names(tools)}, which this version of Proa needs"


def _lacking(lock: Lock, plan: Recipe, flavours: Sequence[str]) -> Iterator[str]:
    others = plan.other_flavours(flavours)
    locked_firmware = {package.name for package in lock.firmware}
    if missing := {*others} - lock.flavours.keys():
        yield f"it was made without the flavour {_names(missing)}"
    elif missing := {*plan.firmware([plan.kernel, *others])} - locked_firmware:
        yield f"it was made without {_names(missing)}"


def _other_suites(
    lock: Lock, plan: Recipe, extensions: Sequence[str], flavours: Sequence[str]
) -> Iterator[str]:
    locked = set(lock.backports or ())
    if missing := {*_backports(plan, extensions, plan.other_flavours(flavours))} - locked:
        yield f"it does not take {_names(missing)} from the backports"
    if surplus := locked - {*plan.backports}:
        yield f"the recipe does not take {_names(surplus)} from the backports"


def _names(names: Collection[str]) -> str:
    examples = ", ".join(sorted(names)[:5])
    return f"{examples} and {len(names) - 5} more" if len(names) > 5 else examples


def describe_holds(lock: Lock, holds: Mapping[str, str], newer: Mapping[str, Locked]) -> list[str]:
    """Return a warning for each hold. ``newer`` has the versions that the holds keep out."""
    shipped = {package.source for package in lock.software}
    lines = []
    for source, version in sorted(holds.items()):
        line = f"{WARNING}{source} is held at {version}"
        if source not in shipped:
            line += ", but the release has no package from this source"
        lines.append(
            line + (f"; Debian has {newer[source].source_version}" if source in newer else "")
        )
    return lines
