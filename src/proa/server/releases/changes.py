"""Compare two releases: packages, vulnerabilities, sizes, and whether machines reboot."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from proa.server.repository import contents, metadata
from proa.server.repository.contents import Contents
from proa.server.repository.metadata import Current
from proa.server.vulnerabilities import fixes
from proa.server.vulnerabilities.fixes import Fixes
from proa.server.vulnerabilities.tracker import Tracker
from proa.wire import changelogs, pe, variant
from proa.wire.manifest import (
    MANIFEST,
    PAYLOAD_FILES,
    RECIPE_FILE,
    RECIPE_KEY,
    UKI,
    USR,
    Manifest,
    Package,
)

_OLD_SERVER = Fixes(note="The fixes are unknown: upgrade proa on the server.")
_ENGINES = ("docker.io", "containerd")


@dataclass(frozen=True)
class PackageChange:
    """A package that differs between two releases."""

    name: str
    old: str
    """Its old version, or "" if it was added."""
    new: str
    """Its new version, or "" if it was removed."""


@dataclass(frozen=True)
class Packages:
    """The packages that differ between two releases."""

    added: tuple[PackageChange, ...]
    removed: tuple[PackageChange, ...]
    changed: tuple[PackageChange, ...]

    def without(self, shown: Packages) -> Packages:
        """Return the changes that are not among those ``shown``."""
        return Packages(
            added=tuple(change for change in self.added if change not in shown.added),
            removed=tuple(change for change in self.removed if change not in shown.removed),
            changed=tuple(change for change in self.changed if change not in shown.changed),
        )


@dataclass(frozen=True)
class FileChanges:
    """The paths of the recipe's own files that differ between two releases."""

    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    changed: tuple[str, ...] = ()


@dataclass(frozen=True)
class Sources:
    """What changes besides the packages."""

    recipe: bool = False
    """Whether the recipe changes."""
    keys: tuple[str, ...] = ()
    """The keys of the recipe that differ."""
    files: FileChanges | None = None
    """The recipe's files that differ. It is null if a release does not record them."""
    proa: bool = False
    """Whether Proa's own files change."""


@dataclass(frozen=True)
class Download:
    """What a machine downloads."""

    kind: str
    """`delta`, the `full` payload, or the raw `image`."""
    size: int


@dataclass(frozen=True)
class Start:
    """How machines start the new version."""

    kind: str
    """`quiet`, `reboot` or `unknown`."""
    reason: str


@dataclass(frozen=True)
class Sizes:
    """The size of an image in bytes, before and after. It is None if a release lacks the image."""

    old: int | None = None
    new: int | None = None


@dataclass(frozen=True)
class ExtensionChanges:
    """The changes of an extension."""

    name: str
    packages: Packages
    download: Download | None
    """Null if the new release does not publish the extension."""
    usr: Sizes = Sizes()


@dataclass(frozen=True)
class VariantChanges:
    """The changes of a variant."""

    name: str
    packages: Packages
    download: Download | None
    start: Start | None
    """Null if the old or the new release lacks the variant."""
    usr: Sizes


@dataclass(frozen=True)
class Changes:
    """The differences between two releases, for the default variant of the new one."""

    old: str
    new: str
    packages: Packages
    download: Download | None
    """Null if the new release is not published."""
    start: Start
    extensions: tuple[ExtensionChanges, ...]
    usr: Sizes = Sizes()
    """The size of the compressed /usr."""
    fixes: Fixes = _OLD_SERVER
    """The fixed vulnerabilities, including those in extensions and other variants."""
    variants: tuple[VariantChanges, ...] = ()
    """The changes of the other variants."""
    sources: Sources = Sources()


def compare(repository: Path, old: str, new: str, tracker: Tracker | None = None) -> Changes:
    """Return what changes on a machine that updates from ``old`` to ``new``."""
    parts = metadata.parts(repository)
    return _compare(contents.published(parts, old), contents.published(parts, new), parts, tracker)


def compare_directories(old: Path, new: Path, tracker: Tracker | None = None) -> Changes:
    """Return what changes between two releases that need not be published."""
    return _compare(contents.built(old), contents.built(new), {}, tracker)


def _compare(
    old: Contents, new: Contents, parts: Mapping[str, Current], tracker: Tracker | None
) -> Changes:
    source = old.variants.get(new.system.variant, old)
    before = source.system
    after = new.system
    others = sorted(
        {*old.variants, *new.variants} - {before.variant, after.variant} | {*new.others}
    )
    version = str(after.version)
    names = sorted({*old.extensions, *new.extensions})
    logs = changelogs.merge([old.changelogs(), new.changelogs()])
    return Changes(
        old=str(before.version),
        new=version,
        packages=compare_packages(before.packages, after.packages),
        download=download(parts[""].targets, version, before.root_hash) if parts else None,
        start=start(before, after, _kernel(source, bool(parts)), _kernel(new, bool(parts))),
        extensions=tuple(_extension(name, old, new, parts.get(name)) for name in names),
        usr=Sizes(_size(before), _size(after)),
        fixes=fixes.between(old.shipped, new.shipped, tracker, logs),
        variants=tuple(_variant(name, old, new, parts.get("")) for name in others),
        sources=compare_sources(before, after),
    )


def compare_sources(old: Manifest, new: Manifest) -> Sources:
    """Return which files and keys of the recipe differ."""

    def differs(name: str) -> bool:
        return old.inputs.get(name) != new.inputs.get(name)

    def names(contents: Manifest, prefix: str) -> set[str]:
        return {name.removeprefix(prefix) for name in contents.inputs if name.startswith(prefix)}

    shared = names(old, RECIPE_KEY) & names(new, RECIPE_KEY)
    if not shared:
        return Sources(differs("recipe"), proa=differs("system files"))
    keys = tuple(sorted(key for key in shared if differs(RECIPE_KEY + key)))
    had = names(old, RECIPE_FILE)
    has = names(new, RECIPE_FILE)
    changed = {path for path in had & has if differs(RECIPE_FILE + path)}
    files = FileChanges(
        added=tuple(sorted(has - had)),
        removed=tuple(sorted(had - has)),
        changed=tuple(sorted(changed)),
    )
    return Sources(
        recipe=bool(keys) or files != FileChanges(),
        keys=keys,
        files=files,
        proa=differs("system files"),
    )


def _variant(name: str, old: Contents, new: Contents, part: Current | None) -> VariantChanges:
    had = old.variants.get(name)
    has = new.variants.get(name)
    before = had.system if had else None
    after = has.system if has else None
    root_hash = before.root_hash if before else ""
    version = str(new.system.version)
    size = download(part.targets, version, root_hash, name) if part else None
    packages = Packages((), (), ())
    how = None
    if had and has:
        packages = compare_packages(had.system.packages, has.system.packages)
        how = start(had.system, has.system, _kernel(had, bool(part)), _kernel(has, bool(part)))
    return VariantChanges(
        name=name,
        packages=packages,
        download=size,
        start=how,
        usr=Sizes(_size(before), _size(after)),
    )


def compare_packages(old: Iterable[Package], new: Iterable[Package]) -> Packages:
    """Return the packages that were added, removed or changed, by name."""
    before = {package.name: package.version for package in old}
    after = {package.name: package.version for package in new}
    names = sorted(name for name in before | after if before.get(name) != after.get(name))
    changes = [PackageChange(name, before.get(name, ""), after.get(name, "")) for name in names]
    return Packages(
        tuple(change for change in changes if not change.old),
        tuple(change for change in changes if not change.new),
        tuple(change for change in changes if change.old and change.new),
    )


def download(
    targets: Mapping[str, Any], version: str, root_hash: str, other: str = ""
) -> Download | None:
    """Return the smallest download of a version, or its ``other`` variant, from ``root_hash``."""
    path = functools.partial(variant.path, version, other)
    if path(MANIFEST) not in targets:
        return None
    image = sum(targets[path(file)]["length"] for file in PAYLOAD_FILES)
    names = {"full": path("full.payload"), "delta": path(f"from-{root_hash[:16]}.payload")}
    payloads = [
        Download(kind, targets[name]["length"]) for kind, name in names.items() if name in targets
    ]
    return min([Download("image", image), *payloads], key=lambda choice: choice.size)


def start(
    old: Manifest,
    new: Manifest,
    before: pe.Kernel | None,
    after: pe.Kernel | None,
    *,
    knows_options: bool = True,
) -> Start:
    """Return how a machine starts ``new``.

    A kernel is None if its boot image is unreadable. ``knows_options`` is False if the kernel
    command line may have changed without showing in the kernels.
    """
    if old.kernel != new.kernel:
        return Start("reboot", f"the kernel changes from {old.kernel} to {new.kernel}")
    if before is None or after is None:
        name = old.version if before is None else new.version
        return Start("unknown", f"the boot image of {name} is missing or unreadable")
    if before.linux != after.linux:
        return Start("reboot", f"the kernel {new.kernel} is a different build")
    if before.initrd != after.initrd:
        return Start("reboot", "the initrd changes")
    if before.microcode != after.microcode:
        return Start("reboot", "the microcode changes")
    if before != after:
        return Start("reboot", "the kernel command line changes")
    reason = "the kernel, the initrd and the kernel command line are the same"
    if not knows_options:
        reason = "the kernel and the initrd are the same (new kernel options would need a reboot)"
    for package in compare_packages(old.packages, new.packages).changed:
        if restarts_containers(package.name, package.old, package.new):
            change = f"{package.name} changes from {_series(package.old)} to {_series(package.new)}"
            return Start("quiet", f"{reason}, but machines that run containers reboot: {change}")
    return Start("quiet", reason)


def restarts_containers(package: str, old: str, new: str) -> bool:
    """Return whether machines with containers must reboot for an update of this package."""
    return package in _ENGINES and _series(old) != _series(new)


def _series(version: str) -> str:
    """Return the major and minor version in the version of a Debian package."""
    match = re.search(r"\d+\.\d+", version)
    return match[0] if match else version


def _extension(name: str, old: Contents, new: Contents, part: Current | None) -> ExtensionChanges:
    before = old.extensions.get(name)
    after = new.extensions.get(name)
    packages = compare_packages(before.packages if before else (), after.packages if after else ())
    root_hash = before.root_hash if before else ""
    size = download(part.targets, str(new.system.version), root_hash) if part else None
    return ExtensionChanges(
        name=name, packages=packages, download=size, usr=Sizes(_size(before), _size(after))
    )


def _size(part: Manifest | None) -> int | None:
    return part.files[USR].size if part and USR in part.files else None


def _kernel(release: Contents, is_published: bool) -> pe.Kernel | None:
    try:
        return (_read_kernel if is_published else pe.kernel)(release.files[UKI])
    except (OSError, KeyError, pe.PeError):
        return None


# The name of a published image contains its hash.
_read_kernel = functools.lru_cache(maxsize=256)(pe.kernel)
