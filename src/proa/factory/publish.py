"""Make the payloads that are published with a release: a full one, and deltas from old releases.

Patches are kept in ``<repository>/patches``, named by the hashes of both files. An interrupted run
continues with them, and deltas from several versions share them. They are not served. Deleting the
directory is safe; only the next run takes longer.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from proa import paths
from proa.factory.payload import compressor, file
from proa.factory.payload import make as payload
from proa.factory.payload.make import Release
from proa.factory.signing import repository
from proa.factory.signing.repository import Listed
from proa.factory.signing.targets import variant_directory
from proa.progress import Report
from proa.wire import variant
from proa.wire.errors import UserError
from proa.wire.manifest import EXTENSIONS, MANIFEST, PAYLOAD_FILES, load
from proa.wire.version import Version, parse

FULL = ""  # instead of the version that a delta updates


@dataclasses.dataclass(frozen=True)
class Route:
    """A payload from the variant ``source`` of the version ``origin`` to the variant ``target``.

    The default variant of each version is "".
    """

    origin: str
    source: str = ""
    target: str = ""


def listed(repo: Path) -> list[Listed]:
    """Return the versions in a repository, which need not exist yet."""
    return repository.list_versions(repo) if paths.exists(repo / "metadata/timestamp.json") else []


def without_lost_files(
    published: Sequence[Listed], lost: Collection[str], version: str
) -> list[Listed]:
    """Remove the payloads in ``lost``, and the other releases than ``version`` that lack a file."""
    damaged = {path.partition("/")[0] for path in lost if variant.file_of(path) in PAYLOAD_FILES}
    return [
        dataclasses.replace(
            entry,
            payloads=tuple(p for p in entry.payloads if f"{entry.version}/{p.name}" not in lost),
        )
        for entry in published
        if entry.version == version or entry.version not in damaged
    ]


def missing(
    version: Version,
    published: Sequence[Listed],
    deltas: int,
    full: bool,
    also: Collection[str] = (),
) -> list[str]:
    """Return the versions from which ``version`` has no delta yet, latest first.

    These are the ``deltas`` latest older versions and those in ``also``.
    With ``full``, :data:`FULL` is included if there is no full payload.
    """
    versions = sorted((v.version for v in published if not v.withdrawn), key=parse, reverse=True)
    older = [name for name in versions if parse(name) < version]
    origins = {*older[:deltas], *also} - {str(version)}
    payloads = [p for entry in published if entry.version == str(version) for p in entry.payloads]
    origins -= {payload.origin for payload in payloads if payload.source}
    new_origins = [name for name in versions if name in origins]
    return new_origins if not full or any(not p.source for p in payloads) else [FULL, *new_origins]


def routes(
    release: Path,
    repo: Path,
    published: Sequence[Listed],
    deltas: int,
    full: bool,
    also: Collection[str] = (),
) -> Iterator[Route]:
    """Yield the payloads that are :func:`missing` for each variant of a release."""
    contents = load((release / MANIFEST).read_bytes())
    new = [contents.variant, *contents.variants]
    versions = [entry.version for entry in published if not entry.withdrawn]
    old = repository.variants(repo, versions) if versions else {}
    for name in new:
        target = "" if name == new[0] else name
        sources = {version: variant.predecessor(name, old[version], new) for version in old}
        usable = [_of_variant(entry, target) for entry in published if sources.get(entry.version)]
        for origin in missing(contents.version, usable, deltas, full, also):
            is_default = origin == FULL or sources[origin] == old[origin][0]
            yield Route(origin, "" if is_default else sources[origin], target)


def _of_variant(entry: Listed, name: str) -> Listed:
    payloads = tuple(p for p in entry.payloads if variant.split(p.name)[0] == name)
    return dataclasses.replace(entry, payloads=payloads)


def tools(release: Release, store: Path, cache: Path) -> payload.Tools:
    """Return the tools for making a payload that machines with ``release`` can apply."""
    encoder = compressor.of_image(release.usr, release.manifest, cache)
    return payload.Tools(encoder.codec, store, os.cpu_count() or 1, encoder.name)


def extensions(release: Path) -> list[str]:
    """Return the names of the extensions in a release directory."""
    return [path.parent.name for path in paths.glob(release, f"{EXTENSIONS}/*/{MANIFEST}")]


def part(directory: Path, extension: str) -> Path:
    """Return the directory of an extension in a release or a repository."""
    return directory / EXTENSIONS / extension if extension else directory


def kept_file(directory: Path, version: str, route: Route, extension: str = "") -> Path:
    """Return where a payload is kept in the directory of ``proa publish --payloads``."""
    name = f"from-{route.origin}.payload" if route.origin else "full.payload"
    return part(directory / version, extension) / variant.file_name(route.target, name)


def is_usable(path: Path, route: Route, release: Path, repo: Path) -> bool:
    """Return whether a file is an intact payload for a route to ``release``."""
    source = repository.root_hash(repo, route.origin, route.source) if route.origin else ""
    try:
        opened = file.open_payload(path)
        file.compare(
            opened, load((variant_directory(release, route.target) / MANIFEST).read_bytes())
        )
        file.check_blobs(opened)
    except UserError:
        return False
    return opened.source == source


def make_for(
    route: Route,
    release: Path,
    repo: Path,
    scratch: Path,
    cache: Path,
    report: Report,
    extension: str = "",
) -> Path:
    """Make the payload that updates a published version to ``release``.

    With ``extension``, this is that of an extension. Return its file in the directory ``scratch``.
    """
    new = payload.open_release(variant_directory(part(release, extension), route.target))
    origin = route.origin
    old = None
    scratch = variant_directory(scratch, route.target)
    scratch.mkdir(parents=True, exist_ok=True)
    if origin != FULL:
        report("reading the published release")
        published = repository.find_release(
            part(repo, extension), origin, scratch / origin, route.source
        )
        old = payload.open_release(published)
    source = old.manifest.root_hash if old else ""
    out = scratch / file.target_name(source)
    system = old or new
    if extension:  # the machine's compressor is in its /usr
        system = payload.open_release(
            repository.find_release(repo, origin, scratch / f"system-{origin}") if old else release
        )
    payload.make(old, new, out, tools(system, repo / "patches", cache), report)
    return out
