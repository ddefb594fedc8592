"""Decide what the owner sees before signing. This runs on the computer that has the key."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from proa.server.releases import changes
from proa.server.releases.changes import Download, Packages, Start
from proa.server.vulnerabilities import fixes
from proa.server.vulnerabilities.fixes import Fixes
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import debian, pe, variant, words
from proa.wire.candidate import Candidate
from proa.wire.changelogs import Changelogs
from proa.wire.manifest import MICROCODE, Manifest, Package

_KERNEL_INPUTS = ("recipe", "system files")
# Entries of a manifest's inputs, with what a change means.
_SENSITIVE = {
    "trusted root": "The trusted root changes. It decides whose releases machines install.",
    "update server": "The update server changes. Machines will ask another one, or none.",
    "Secure Boot": "The Secure Boot key changes. Machines that enforce the old one will not boot.",
    "recipe": "The recipe changes. It can add files, units and kernel options.",
    "system files": "Proa's own files change. Another version of Proa has built this release.",
}


@dataclass(frozen=True)
class PartReview:
    """The changes of the system or an extension."""

    name: str
    packages: Packages
    downgraded: tuple[str, ...]
    download: Download | None
    """None if the extension is removed."""


@dataclass(frozen=True)
class VariantReview(PartReview):
    """The changes of another variant, without those of the default one. A new one has no start."""

    start: Start | None


@dataclass(frozen=True)
class Review:
    """What a candidate changes."""

    old: str
    """The signed version that it is compared with, or "" if there is none."""
    system: PartReview
    extensions: tuple[PartReview, ...]
    start: Start | None
    fixes: Fixes | None
    warnings: tuple[str, ...]
    variants: tuple[VariantReview, ...] = ()


def compare(
    candidate: Candidate,
    old: Mapping[str, Manifest],
    new: Mapping[str, Manifest],
    own_roots: Collection[str],
    logs: Changelogs | None = None,
    tracker: Tracker | None = None,
    others: tuple[Collection[Manifest], Collection[Manifest]] = ((), ()),
) -> Review:
    """Compare manifests by extension; "" is the system. ``own_roots`` are sha256 of root files.

    ``others`` has the old and the new variants besides the default ones.
    """
    old_others, new_others = others
    had_variants = {
        manifest.variant: manifest for manifest in (*filter(None, [old.get("")]), *old_others)
    }
    if source := had_variants.get(new[""].variant):
        old = {**old, "": source}
    names = sorted({*old, *new})
    system, *extensions = (_part(candidate, name, old.get(name), new.get(name)) for name in names)
    before = old.get("")
    after = new[""]
    warnings = [*_input_warnings(before, after, own_roots)]
    variants = [
        _variant(candidate, had_variants.get(manifest.variant), manifest, system)
        for manifest in new_others
    ]
    fixed = None
    if before:
        warnings += _release_warnings(before, after, [system, *extensions], old)
        warnings += _variant_warnings(had_variants, [after.variant, *after.variants], variants)
        had = _packages([*old.values(), *had_variants.values()])
        has = _packages([*new.values(), *new_others])
        if (fixed := fixes.between(had, has, tracker, logs)).undone:
            warnings.append(f"Fixes are undone: {_some({fix.id for fix in fixed.undone})}.")
    return Review(
        old=str(before.version) if before else "",
        system=system,
        extensions=tuple(extensions),
        start=_start(before, after) if before else None,
        fixes=fixed,
        warnings=tuple(warnings),
        variants=tuple(variants),
    )


def _packages(manifests: Collection[Manifest]) -> list[Package]:
    """Return the packages in some manifests, each once."""
    return list(dict.fromkeys(package for manifest in manifests for package in manifest.packages))


def _variant(
    candidate: Candidate, old: Manifest | None, new: Manifest, system: PartReview
) -> VariantReview:
    part = _part(candidate, "", old, new, new.variant)
    own = part.packages.without(system.packages)
    lower = tuple(name for name in part.downgraded if name not in system.downgraded)
    return VariantReview(
        name=new.variant,
        packages=own,
        downgraded=lower,
        download=part.download,
        start=_start(old, new) if old else None,
    )


def _variant_warnings(
    old: Collection[str], new: Collection[str], parts: Collection[VariantReview]
) -> Iterator[str]:
    if lost := [name for name in old if not variant.choose(name, new)]:
        yield f"Machines with the variant {', '.join(lost)} cannot update to this release."
    if downgraded := {name for part in parts for name in part.downgraded}:
        yield f"Packages of other variants are downgraded: {_some(downgraded)}."


def _part(
    candidate: Candidate, name: str, old: Manifest | None, new: Manifest | None, other: str = ""
) -> PartReview:
    packages = changes.compare_packages(old.packages if old else (), new.packages if new else ())
    lower = (
        package.name
        for package in packages.changed
        if debian.order(package.new) < debian.order(package.old)
    )
    files = candidate.part(name).values()
    targets = {f"{candidate.version}/{file.name}": {"length": file.size} for file in files}
    download = changes.download(targets, candidate.version, old.root_hash if old else "", other)
    return PartReview(name=name, packages=packages, downgraded=tuple(lower), download=download)


def _input_warnings(
    old: Manifest | None, new: Manifest, own_roots: Collection[str]
) -> Iterator[str]:
    root = new.inputs.get("trusted root")
    for name, text in _SENSITIVE.items():
        if name == "trusted root" and root and root not in own_roots:
            yield "The trusted root is NOT ONE OF YOURS. You would lose control of your machines."
        elif old and name == "update server" and name not in old.inputs:
            yield f"{old.version} does not record its update server, so a change would not show."
        elif old and old.inputs.get(name) != new.inputs.get(name):
            is_own = name == "trusted root" and root
            yield f"{text} The new one is in your key directory." if is_own else text


def _release_warnings(
    old: Manifest, new: Manifest, parts: Collection[PartReview], had: Collection[str]
) -> Iterator[str]:
    if new.version <= old.version:
        yield f"{new.version} is not newer than {old.version}."
    if new.architecture != old.architecture:
        yield f"The architecture changes from {old.architecture} to {new.architecture}."
    for kind, paths in vars(
        changes.compare_sources(old, new).files or changes.FileChanges()
    ).items():
        if paths:
            yield f"Files of the recipe are {kind}: {_some(paths)}."
    if downgraded := {name for part in parts for name in part.downgraded}:
        yield f"Packages are downgraded: {_some(downgraded)}."
    if removed := [part.name for part in parts if part.download is None]:
        yield f"Extensions are removed: {', '.join(removed)}."
    if added := [part.name for part in parts if part.name not in had]:
        yield f"Extensions are added: {', '.join(added)}."


def _some(names: Collection[str]) -> str:
    return words.some([name[:100] for name in sorted(names)])


def _start(old: Manifest, new: Manifest) -> Start:
    # The kernel command line is not in the manifest, but only these inputs can change it.
    may_change_options = any(
        old.inputs.get(name) != new.inputs.get(name) for name in _KERNEL_INPUTS
    )
    start = changes.start(
        old, new, _kernel(old), _kernel(new), knows_options=not may_change_options
    )
    if start.kind == "unknown":
        return Start("unknown", "a manifest does not list its kernel and initrd")
    return start


def _kernel(contents: Manifest) -> pe.Kernel | None:
    linux = contents.files.get("vmlinuz")
    initrd = contents.files.get("initrd")
    microcode = contents.files[MICROCODE].sha256 if MICROCODE in contents.files else ""
    return (
        pe.Kernel(linux=linux.sha256, initrd=initrd.sha256, options=(), microcode=microcode)
        if linux and initrd
        else None
    )
