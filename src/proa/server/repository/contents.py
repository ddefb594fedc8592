"""Read what a release contains, from a repository or from the directory of its build."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from proa import paths
from proa.server.repository.metadata import REPAIR, Current, Unreadable
from proa.wire import changelogs, manifest, variant
from proa.wire.changelogs import Changelogs, ChangelogsError
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import (
    CHANGELOGS,
    EXTENSIONS,
    MANIFEST,
    VARIANTS,
    Manifest,
    ManifestError,
    Package,
)
from proa.wire.text import printable
from proa.wire.version import parse


@dataclass(frozen=True)
class Contents:
    """What a release contains."""

    system: Manifest
    """The manifest of the system."""
    extensions: Mapping[str, Manifest]
    """The manifests of its extensions, by name."""
    files: Mapping[str, Path]
    """The paths of its files, by name."""
    others: Mapping[str, Contents] = field(default_factory=dict)
    """Its variants besides the default one. They have no extensions."""

    @property
    def variants(self) -> dict[str, Contents]:
        """All variants by name, the default first."""
        return {self.system.variant: self, **self.others}

    @property
    def packages(self) -> tuple[Package, ...]:
        """Return the packages of all variants and extensions."""
        parts = (*(other.system for other in self.variants.values()), *self.extensions.values())
        return tuple(dict.fromkeys(package for part in parts for package in part.packages))

    @property
    def shipped(self) -> tuple[Package, ...]:
        """Return those of the packages whose programs were not deleted."""
        parts = (*(other.system for other in self.variants.values()), *self.extensions.values())
        return tuple(dict.fromkeys(package for part in parts for package in part.shipped))

    def changelogs(self) -> Changelogs:
        """Return the changelogs, or none if they are missing or damaged."""
        try:
            return changelogs.load(self.files[CHANGELOGS].read_bytes())
        except (KeyError, FileNotFoundError, ChangelogsError):
            return Changelogs()
        except OSError as error:
            raise Unreadable(self.files[CHANGELOGS].parent, error, REPAIR) from None


def published(parts: Mapping[str, Current], version: str) -> Contents:
    """Return a release, even a retired one. ``parts`` is the result of ``metadata.parts``."""
    manifests = {
        name: _load(file, "Publish the release again.", ErrorKind.REPOSITORY)
        for name, part in parts.items()
        if (file := manifest_file(part, version))
    }
    if "" not in manifests:
        names = versions(parts)
        hint = (
            f"Published versions: {', '.join(names)}." if names else "Publish it: `proa publish`."
        )
        raise UserError(
            f"the version {version!r} is not published", hint=hint, kind=ErrorKind.NOT_FOUND
        )
    system = manifests.pop("")
    others = {}
    for name, entry in system.variants.items():
        file = parts[""].file(variant.path(version, name, MANIFEST), entry.sha256)
        if paths.exists(file):  # an older Proa publishes only the default variant
            other = _load(file, "Publish the release again.", ErrorKind.REPOSITORY)
            others[name] = Contents(other, {}, _files(parts[""], other, name))
    return Contents(
        system=system, extensions=manifests, files=_files(parts[""], system, ""), others=others
    )


def _files(part: Current, contents: Manifest, other: str) -> dict[str, Path]:
    version = str(contents.version)
    entries = contents.files.items()
    return {
        name: part.file(variant.path(version, other, name), file.sha256) for name, file in entries
    }


def built(directory: Path) -> Contents:
    """Return the release in a directory that ``proa build`` wrote."""
    hint = "Pass the directory that `proa build --out` wrote."
    system = _load(directory / MANIFEST, hint, ErrorKind.NOT_FOUND)
    manifest_files = paths.glob(directory, f"{EXTENSIONS}/*/{MANIFEST}")
    extensions = {
        file.parent.name: _load(file, hint, ErrorKind.NOT_FOUND) for file in manifest_files
    }
    others = {name: built(directory / VARIANTS / name) for name in system.variants}
    return Contents(
        system=system,
        extensions=extensions,
        files={name: directory / name for name in system.files},
        others=others,
    )


def versions(parts: Mapping[str, Current]) -> list[str]:
    """Return the published versions, the oldest first."""
    targets = parts[""].targets if "" in parts else {}
    return sorted({path.partition("/")[0] for path in targets}, key=parse)


def manifest_file(part: Current, version: str) -> Path | None:
    """Return the manifest of a version. Machines may still run one that is withdrawn or removed."""
    path = f"{version}/{MANIFEST}"
    if path not in part.targets and version not in part.retired:
        return None
    return part.file(path, part.retired.get(version, ""))


def _load(file: Path, hint: str, kind: ErrorKind) -> Manifest:
    try:
        return manifest.load(file.read_bytes())
    except (OSError, ManifestError) as error:
        is_damage = isinstance(error, FileNotFoundError | ManifestError)
        if kind is ErrorKind.REPOSITORY and not is_damage:
            raise Unreadable(file.parents[2], error, REPAIR) from None
        why = error.strerror if isinstance(error, OSError) else error
        raise UserError(printable(f"cannot read {file}: {why}"), hint=hint, kind=kind) from None
