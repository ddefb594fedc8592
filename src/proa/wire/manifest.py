"""The release manifest, ``manifest.json``.

A manifest lists the files of a release with their sizes and hashes, its packages, its architecture,
and the verity root hash, which determines the partition UUIDs. It is signed as a TUF target.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from proa.wire import variant
from proa.wire.version import Version, VersionError, parse

FORMAT = "proa-release/1"

# The files of a release that machines install.
USR = "usr.erofs"
USR_VERITY = "usr.verity"
UKI = "proa.efi"
PAYLOAD_FILES = (USR, USR_VERITY, UKI)
MANIFEST = "manifest.json"
# What an installer also needs: everything on the disk image but /usr. It is a tar archive, and the
# name of each file is its position on the disk in bytes.
BOOT = "boot.tar"
# A copy of the boot image's microcode, if it has any. It is not published.
MICROCODE = "microcode.cpio"
# The vulnerabilities that the changelogs of the packages name. Machines do not download it.
CHANGELOGS = "changelogs.json"

# The directory of extensions, in a release and in a repository. Each is like a release of its own,
# with an empty boot image.
EXTENSIONS = "extensions"
# The directory of a release with its other variants. Each is like a release of its own.
VARIANTS = "variants"
# Names of extensions, and the ID of a recipe.
SHORT_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")

# How the names of those inputs begin that are the hash of one key or one file of the recipe.
RECIPE_KEY = "recipe key "
RECIPE_FILE = "recipe file "

# The file systems of the partition ROOT.
EXT4 = "ext4"
XFS = "xfs"

# A manifest with 300 packages has about 60 kB.
MAX_BYTES = 4 << 20

CHANNEL_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")

_PACKAGE = ("name", "version", "architecture", "source", "source_version")
_SHA256 = re.compile(r"[0-9a-f]{64}")
_FILE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,127}")


class ManifestError(ValueError):
    """An invalid manifest. The message names the field."""


@dataclass(frozen=True)
class File:
    """A file of a release. ``size`` is in bytes, ``sha256`` in lower-case hex digits."""

    size: int
    sha256: str


@dataclass(frozen=True)
class Package:
    """A Debian package in ``/usr``.

    ``built_using`` has the other source packages that are compiled into it, as sorted pairs of name
    and version.
    """

    name: str
    version: str
    architecture: str
    source: str
    source_version: str
    built_using: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class Manifest:
    """The contents of a release. ``root_hash`` is the dm-verity root hash of ``usr.erofs``.

    ``channels`` are the channels that it was built for; empty means any. The default variant lists
    the manifests of the other ``variants``, so its hash identifies them all.
    """

    version: Version
    architecture: str
    source_date_epoch: int
    root_hash: str
    kernel: str
    files: Mapping[str, File]
    packages: tuple[Package, ...] = ()
    inputs: Mapping[str, str] = field(default_factory=dict)
    channels: tuple[str, ...] = ()
    variants: Mapping[str, File] = field(default_factory=dict)
    deleted: tuple[str, ...] = ()
    """The packages whose programs and libraries the build has deleted. Old releases list none."""
    root_filesystems: tuple[str, ...] = (EXT4,)
    """The root file systems that it can start from. Releases up to 0.3.0 have only ext4."""

    @property
    def shipped(self) -> tuple[Package, ...]:
        """The packages that were not deleted."""
        return tuple(package for package in self.packages if package.name not in self.deleted)

    @property
    def variant(self) -> str:
        """The variant that this manifest describes."""
        return variant.of(self.architecture, self.kernel)

    @property
    def cannot_sign(self) -> bool:
        """Whether it was built by a Proa before 0.2.0, whose machines do not sign their reports."""
        return "trusted root" in self.inputs and "update server" not in self.inputs

    def has_variant(self, name: str, other: Manifest) -> bool:
        """Return whether ``other`` is the variant ``name`` of the same build."""
        is_same = (other.version, other.inputs) == (self.version, self.inputs)
        return is_same and other.variant == name != self.variant


def dump(manifest: Manifest) -> bytes:
    """Return the manifest as JSON with sorted keys."""
    document = {
        "format": FORMAT,
        "version": str(manifest.version),
        "architecture": manifest.architecture,
        "source_date_epoch": manifest.source_date_epoch,
        "usr": {"root_hash": manifest.root_hash},
        "kernel": manifest.kernel,
        "files": {name: asdict(file) for name, file in manifest.files.items()},
        "packages": [
            {key: getattr(package, key) for key in _PACKAGE} for package in manifest.packages
        ],
        "inputs": dict(manifest.inputs),
        "channels": list(manifest.channels),
    }
    if manifest.variants:
        document["variants"] = {name: asdict(file) for name, file in manifest.variants.items()}
    if manifest.deleted:
        document["deleted"] = " ".join(manifest.deleted)
    if manifest.root_filesystems != (EXT4,):
        document["root_filesystems"] = " ".join(manifest.root_filesystems)
    if built_using := _dump_built_using(manifest.packages):
        document["built_using"] = built_using
    return (json.dumps(document, indent=1, sort_keys=True) + "\n").encode()


def _dump_built_using(packages: Iterable[Package]) -> dict[str, str]:
    """Return ``{"PACKAGE …": "SOURCE=VERSION …"}``. Go programs share most of their libraries."""
    users: dict[str, list[str]] = {}
    for package in packages:
        for source, version in package.built_using:
            users.setdefault(f"{source}={version}", []).append(package.name)
    shared: dict[str, list[str]] = {}
    for source, names in sorted(users.items()):
        shared.setdefault(" ".join(names), []).append(source)
    return {names: " ".join(sources) for names, sources in shared.items()}


def load(data: bytes) -> Manifest:
    """Parse a manifest, or raise :class:`ManifestError`."""
    if len(data) > MAX_BYTES:
        raise ManifestError(f"the manifest has {len(data)} bytes; at most {MAX_BYTES} are allowed")
    try:
        document = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise ManifestError(f"the manifest is not JSON: {error}") from None
    top = _Object(document, "manifest")
    if (got := top.text("format")) != FORMAT:
        raise ManifestError(f"format {got!r} is not supported; expected {FORMAT!r}")
    try:
        version = parse(top.text("version"))
    except VersionError as error:
        raise ManifestError(f"version: {error}") from None
    root_hash = _sha256(top.object("usr").text("root_hash"), "usr.root_hash")
    files = top.object("files")
    packages = top.list("packages")
    used = _built_using(top)
    return Manifest(
        version=version,
        architecture=top.text("architecture"),
        source_date_epoch=top.number("source_date_epoch"),
        root_hash=root_hash,
        kernel=top.text("kernel"),
        files={name: _file(files, name) for name in files.names()},
        packages=tuple(_package(p, f"packages[{i}]", used) for i, p in enumerate(packages)),
        inputs={name: top.object("inputs").text(name) for name in top.object("inputs").names()},
        channels=_channels(top),
        variants=_variants(top),
        deleted=top.words("deleted"),
        root_filesystems=top.words("root_filesystems") or (EXT4,),
    )


class _Object:
    """A JSON object with type-checked access to its members."""

    def __init__(self, value: Any, where: str) -> None:
        if not isinstance(value, dict):
            raise ManifestError(f"{where} is not an object")
        self._value: dict[str, Any] = value
        self._where = where

    def names(self) -> list[str]:
        return sorted(self._value)

    def _get(self, key: str, kind: type, what: str) -> Any:
        value = self._value.get(key)
        # In Python, bool is a subclass of int.
        if not isinstance(value, kind) or isinstance(value, bool):
            raise ManifestError(f"{self._where}.{key} is not {what}")
        return value

    def text(self, key: str) -> str:
        return str(self._get(key, str, "a string"))

    def words(self, key: str) -> tuple[str, ...]:
        """Return the words of an optional string."""
        return tuple(self.text(key).split()) if key in self._value else ()

    def number(self, key: str) -> int:
        value = int(self._get(key, int, "a whole number"))
        if not 0 <= value < 1 << 63:
            raise ManifestError(f"{self._where}.{key} is out of range")
        return value

    def object(self, key: str) -> _Object:
        return _Object(self._get(key, dict, "an object"), f"{self._where}.{key}")

    def list(self, key: str) -> list[Any]:
        value: list[Any] = self._get(key, list, "a list")
        return value


def _sha256(text: str, where: str) -> str:
    if not _SHA256.fullmatch(text):
        raise ManifestError(f"{where} is not 64 lower-case hex digits")
    return text


def _file(files: _Object, name: str) -> File:
    if not _FILE_NAME.fullmatch(name):
        raise ManifestError(f"files: {name!r} is not a plain file name")
    entry = files.object(name)
    return File(entry.number("size"), _sha256(entry.text("sha256"), f"files.{name}.sha256"))


def _channels(top: _Object) -> tuple[str, ...]:
    # Old releases do not have this member.
    names = top.list("channels") if "channels" in top.names() else []
    for name in names:
        if not isinstance(name, str) or not CHANNEL_NAME.fullmatch(name):
            raise ManifestError(f"channels: {name!r} cannot name a channel")
    return tuple(names)


def _variants(top: _Object) -> dict[str, File]:
    if "variants" not in top.names():
        return {}
    table = top.object("variants")
    for name in table.names():
        if not variant.NAME.fullmatch(name):
            raise ManifestError(f"variants: {name!r} cannot name a variant")
    return {name: _file(table, name) for name in table.names()}


def _built_using(top: _Object) -> dict[str, list[tuple[str, str]]]:
    # Old releases do not have this member.
    if "built_using" not in top.names():
        return {}
    table = top.object("built_using")
    used: dict[str, list[tuple[str, str]]] = {}
    for names in table.names():
        pairs = [pair.partition("=")[::2] for pair in table.text(names).split()]
        for name in names.split():
            used.setdefault(name, []).extend(pairs)
    return used


def _package(value: Any, where: str, used: Mapping[str, list[tuple[str, str]]]) -> Package:
    entry = _Object(value, where)
    texts = {key: entry.text(key) for key in _PACKAGE}
    return Package(**texts, built_using=tuple(sorted(used.get(texts["name"], ()))))
