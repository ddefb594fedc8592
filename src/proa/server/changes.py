"""Compare two published releases: their packages, the download, and whether machines reboot."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from proa.server import metadata
from proa.server.metadata import REPOSITORY_EXIT, Current
from proa.wire import manifest, pe
from proa.wire.errors import UserError
from proa.wire.manifest import MANIFEST, PAYLOAD_FILES, UKI, Manifest, ManifestError, Package
from proa.wire.version import parse

UNKNOWN_EXIT = 7
_ENGINES = ("docker.io", "containerd")


@dataclass(frozen=True)
class PackageChange:
    """A package with its ``old`` and ``new`` version. One of them is "" if it is not installed."""

    name: str
    old: str
    new: str


@dataclass(frozen=True)
class Packages:
    """The packages that differ between two releases."""

    added: tuple[PackageChange, ...]
    removed: tuple[PackageChange, ...]
    changed: tuple[PackageChange, ...]


@dataclass(frozen=True)
class Download:
    """What a machine downloads: a ``delta``, the ``full`` payload or the raw ``image``."""

    kind: str
    size: int


@dataclass(frozen=True)
class Start:
    """How machines start the new version: ``quiet``, ``reboot`` or ``unknown``, and why."""

    kind: str
    reason: str


@dataclass(frozen=True)
class ExtensionChanges:
    """The changes of an extension. ``download`` is None if the new release does not have it."""

    name: str
    packages: Packages
    download: Download | None


@dataclass(frozen=True)
class Changes:
    """The differences between two releases. ``download`` is None if ``new`` is withdrawn."""

    old: str
    new: str
    packages: Packages
    download: Download | None
    start: Start
    extensions: tuple[ExtensionChanges, ...]


def compare(repository: Path, old: str, new: str) -> Changes:
    """Return what changes on a machine that updates from ``old`` to ``new``."""
    parts = metadata.parts(repository)
    system = parts.pop("", None)
    before, after = _require(system, old), _require(system, new)
    assert system is not None  # noqa: S101 - it has both releases
    kernels = [_kernel(_image(system, contents)) for contents in (before, after)]
    found = (_extension(name, part, old, new) for name, part in parts.items())
    return Changes(
        old,
        new,
        compare_packages(before.packages, after.packages),
        download(system.targets, new, before.root_hash),
        start(before, after, *kernels),
        tuple(filter(None, found)),
    )


def compare_packages(old: Iterable[Package], new: Iterable[Package]) -> Packages:
    """Return the packages that were added, removed or changed, by name."""
    before, after = ({one.name: one.version for one in packages} for packages in (old, new))
    names = sorted(name for name in before | after if before.get(name) != after.get(name))
    changes = [PackageChange(name, before.get(name, ""), after.get(name, "")) for name in names]
    return Packages(
        tuple(one for one in changes if not one.old),
        tuple(one for one in changes if not one.new),
        tuple(one for one in changes if one.old and one.new),
    )


def download(targets: Mapping[str, Any], version: str, root_hash: str) -> Download | None:
    """Return the smallest download of ``version`` for a machine that runs ``root_hash``."""
    if f"{version}/{MANIFEST}" not in targets:
        return None
    image = sum(targets[f"{version}/{file}"]["length"] for file in PAYLOAD_FILES)
    names = {"full": f"{version}/full.payload", "delta": f"{version}/from-{root_hash[:16]}.payload"}
    payloads = [Download(kind, targets[n]["length"]) for kind, n in names.items() if n in targets]
    return min([Download("image", image), *payloads], key=lambda one: one.size)


def start(old: Manifest, new: Manifest, before: pe.Kernel | None, after: pe.Kernel | None) -> Start:
    """Return how a machine starts ``new``. A kernel is None if its boot image is unreadable."""
    if old.kernel != new.kernel:
        return Start("reboot", f"the kernel changes from {old.kernel} to {new.kernel}")
    if before is None or after is None:
        name = old.version if before is None else new.version
        return Start("unknown", f"the boot image of {name} is missing or unreadable")
    if before.linux != after.linux:
        return Start("reboot", f"the kernel {new.kernel} is a different build")
    if before.initrd != after.initrd:
        return Start("reboot", "the initrd changes")
    if before != after:
        return Start("reboot", "the kernel command line changes")
    reason = "the kernel, the initrd and the kernel command line are the same"
    for one in compare_packages(old.packages, new.packages).changed:
        if one.name in _ENGINES and _series(one.old) != _series(one.new):
            change = f"{one.name} changes from {_series(one.old)} to {_series(one.new)}"
            return Start("quiet", f"{reason}, but machines that run containers reboot: {change}")
    return Start("quiet", reason)


def _series(version: str) -> str:
    """Return the major and minor version in the version of a Debian package."""
    found = re.search(r"\d+\.\d+", version)
    return found[0] if found else version


def _extension(name: str, part: Current, old: str, new: str) -> ExtensionChanges | None:
    before, after = _manifest(part, old), _manifest(part, new)
    if before is None and after is None:
        return None
    packages = compare_packages(before.packages if before else (), after.packages if after else ())
    root_hash = before.root_hash if before else ""
    return ExtensionChanges(name, packages, download(part.targets, new, root_hash))


def _require(system: Current | None, version: str) -> Manifest:
    if system and (found := _manifest(system, version)):
        return found
    names = sorted({path.partition("/")[0] for path in system.targets}, key=parse) if system else []
    hint = f"Published versions: {', '.join(names)}." if names else "Publish it: `proa publish`."
    raise UserError(f"the version {version!r} is not published", hint=hint, code=UNKNOWN_EXIT)


def _manifest(part: Current, version: str) -> Manifest | None:
    """Return the manifest of a version. Machines may still run one that is withdrawn."""
    path = f"{version}/{MANIFEST}"
    if path not in part.targets and version not in part.withdrawn:
        return None
    file = part.file(path, part.withdrawn.get(version, ""))
    try:
        return manifest.load(file.read_bytes())
    except (OSError, ManifestError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        hint = "Publish the release again."
        raise UserError(f"cannot read {file}: {why}", hint=hint, code=REPOSITORY_EXIT) from None


def _image(system: Current, contents: Manifest) -> Path:
    file = contents.files.get(UKI)
    return system.file(f"{contents.version}/{UKI}", file.sha256 if file else "")


def _kernel(image: Path) -> pe.Kernel | None:
    try:
        return _read_kernel(image)
    except (OSError, KeyError, pe.PeError):
        return None


# The name of an image contains its hash.
_read_kernel = functools.lru_cache(maxsize=256)(pe.kernel)
