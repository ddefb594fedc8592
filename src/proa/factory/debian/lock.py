"""Lock files: the exact Debian packages of a release, and of the tools that build it.

A lock file is JSON with one package per line, so that a diff shows one line for each update.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from proa.wire.architecture import HOST
from proa.wire.errors import UserError
from proa.wire.manifest import Package

FILE = "packages.lock"
FORMAT = "proa-lock/1"

# A lock with 600 packages has about 200 kB.
MAX_BYTES = 8 << 20

NAME = re.compile(r"[a-z0-9][a-z0-9+.-]{1,127}")
VERSION = re.compile(r"[0-9][A-Za-z0-9.+:~-]{0,127}")

_WORD = re.compile(r"[a-z0-9][a-z0-9_-]{0,63}")
_SHA256 = re.compile(r"[0-9a-f]{64}")
# These values become file names, URLs and arguments of apt.
_FIELDS = {
    "name": NAME,
    "version": VERSION,
    "architecture": _WORD,
    "source": NAME,
    "source_version": VERSION,
    "sha256": _SHA256,
    "suite": _WORD,
    "filename": re.compile(r"(?!.*\.\./)([A-Za-z0-9.][A-Za-z0-9._+~:%/-]{0,511})?"),
}
_LISTS = ("packages", "extensions", "tools")
_OPTIONAL_LISTS = ("kernels", "firmware", "binaries")
_FILE_FIELDS = {
    "origin": re.compile(r"[^\x00-\x1f]{1,4096}"),
    "sha256": _SHA256,
    "source": re.compile(f"({NAME.pattern})?"),
    "version": re.compile(f"({VERSION.pattern})?"),
    "architecture": _WORD,
}


@dataclass(frozen=True)
class Locked:
    """A package file. ``size`` is in bytes, and ``filename`` is its path on the mirror."""

    name: str
    version: str
    architecture: str
    source: str
    source_version: str
    sha256: str
    size: int
    suite: str
    filename: str = ""

    @property
    def is_security(self) -> bool:
        """Whether the package is from the security archive."""
        return self.suite.endswith("-security")

    @property
    def is_backport(self) -> bool:
        """Whether the package is from the backports."""
        return self.suite.endswith("-backports")


@dataclass(frozen=True)
class LockedFile:
    """A file that is not from Debian."""

    origin: str
    """Its URL, or its path in the recipe."""
    sha256: str
    size: int
    source: str
    """The series whose newest release Proa has chosen, such as ``kubernetes-1.34``, or ""."""
    version: str
    """That release, or ""."""
    architecture: str

    @property
    def name(self) -> str:
        return self.origin.partition("?")[0].rpartition("/")[2]


@dataclass(frozen=True)
class Lock:
    """The packages of the system, the additional ones of its extensions, and the build tools."""

    packages: tuple[Locked, ...]
    extensions: tuple[Locked, ...] = ()
    tools: tuple[Locked, ...] = ()
    date: int = 0
    """The time stamp of all files in a build, in seconds since 1970."""
    indices: Mapping[str, str] = field(default_factory=dict)
    """The sha256 of the package index of each suite."""
    holds: Mapping[str, str] = field(default_factory=dict)
    """The version of each source package that was held."""
    requested: tuple[str, ...] = ()
    """The packages that the recipe names."""
    requested_extensions: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The packages that the recipe names for each chosen extension."""
    added: tuple[str, ...] = ()
    """The packages of the system that are installed in a second step, after Proa's own."""
    replaced: tuple[str, ...] = ()
    """The packages of the system that conflict with those of the extensions."""
    kernels: tuple[Locked, ...] = ()
    """The additional packages of other flavours than the recipe's."""
    flavours: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The packages in which each of these flavours differs: it adds some, and lacks the others."""
    firmware: tuple[Locked, ...] = ()
    """The packages with microcode and firmware. They are not installed, but files are copied."""
    binaries: tuple[Locked, ...] = ()
    """The packages that are not installed, but whose programs are copied."""
    backports: tuple[str, ...] | None = ()
    """The packages that the recipe takes from the backports. None in a lock of Proa 0.2.0."""
    files: tuple[LockedFile, ...] = ()
    """The files that the recipe and its extensions take from URLs and paths."""
    foreign: Mapping[str, Lock] = field(default_factory=dict)
    """The same for each other architecture. Of its ``tools``, only files are used."""

    @property
    def architecture(self) -> str:
        """The architecture of ``packages``. In a whole lock, it is that of the build machine."""
        names = (package.architecture for package in self.packages)
        return next((name for name in names if name != "all"), HOST.name)

    @property
    def parts(self) -> dict[str, Lock]:
        """A lock for each single architecture."""
        return {self.architecture: replace(self, foreign={}), **self.foreign}

    def system(self, flavour: str) -> list[Locked]:
        """Return the packages to install for the recipe's flavour or one of ``flavours``."""
        differing = self.flavours.get(flavour, ())
        common = (package for package in self.packages if package.name not in differing)
        own = (package for package in self.kernels if package.name in differing)
        return sorted((*common, *own), key=lambda package: package.name)

    @property
    def shipped(self) -> tuple[Locked, ...]:
        """The packages that reach machines."""
        own = (*self.packages, *self.extensions, *self.kernels, *self.firmware, *self.binaries)
        return (*own, *(package for part in self.foreign.values() for package in part.shipped))

    @property
    def all_tools(self) -> tuple[Locked, ...]:
        """The packages of the SDK."""
        foreign = (package for part in self.foreign.values() for package in part.tools)
        return (*self.tools, *foreign)

    @property
    def everything(self) -> tuple[Locked, ...]:
        """All package files, each once."""
        return tuple(dict.fromkeys((*self.shipped, *self.all_tools)))

    @property
    def all_files(self) -> tuple[LockedFile, ...]:
        """The ``files`` of all architectures."""
        return tuple(file for part in self.parts.values() for file in part.files)

    @property
    def software(self) -> tuple[Locked | Package, ...]:
        """All that has a version and reaches machines: ``shipped``, and the series of files."""
        return (*self.shipped, *as_packages(self.all_files))


def as_packages(files: Iterable[LockedFile]) -> tuple[Package, ...]:
    """Return a package for each series among some files, so that releases can be compared."""
    packages = (
        Package(file.source, file.version, file.architecture, file.source, file.version)
        for file in files
        if file.source
    )
    return tuple(dict.fromkeys(packages))


def dump(lock: Lock) -> bytes:
    """Return the content of a lock file."""
    members = {
        "format": json.dumps(FORMAT),
        "date": str(lock.date),
        "indices": _mapping(lock.indices),
        "holds": _mapping(lock.holds),
        "requested": _block("[]", map(json.dumps, lock.requested)),
        "requested_extensions": _mapping(lock.requested_extensions),
        "added": _block("[]", map(json.dumps, lock.added)),
        "replaced": _block("[]", map(json.dumps, lock.replaced)),
    }
    if lock.backports is not None:
        members["backports"] = _block("[]", map(json.dumps, lock.backports))
    if lock.flavours:
        members["flavours"] = _mapping(lock.flavours)
    for name in (*_LISTS, *(name for name in (*_OPTIONAL_LISTS, "files") if getattr(lock, name))):
        members[name] = _block("[]", (json.dumps(asdict(entry)) for entry in getattr(lock, name)))
    if lock.foreign:
        parts = (f'"{name}": {dump(part).decode().strip()}' for name, part in lock.foreign.items())
        members["foreign"] = _block("{}", (part.replace("\n", "\n  ") for part in parts))
    body = ",\n".join(f' "{name}": {text}' for name, text in members.items())
    return f"{{\n{body}\n}}\n".encode()


def _mapping(values: Mapping[str, object]) -> str:
    return _block("{}", (f"{json.dumps(key)}: {json.dumps(values[key])}" for key in sorted(values)))


def _block(brackets: str, lines: Iterable[str]) -> str:
    body = ",\n".join(f"  {line}" for line in lines)
    return f"{brackets[0]}\n{body}\n {brackets[1]}" if body else brackets


def read(path: Path) -> Lock:
    """Read a lock file. Raises :class:`UserError`."""
    try:
        with path.open("rb") as file:
            return load(file.read(MAX_BYTES + 1))
    except OSError as error:
        hint = f"`proa lock` writes lock files, and each release directory has a {FILE}"
        raise UserError(f"cannot read the lock file {path}: {error.strerror}", hint=hint) from None
    except UserError as error:
        raise UserError(f"{path}: {error.message}", hint=error.hint) from None


def load(data: bytes) -> Lock:
    """Parse the content of a lock file. Raises :class:`UserError`."""
    try:
        if len(data) > MAX_BYTES:
            raise ValueError(f"it has more than {MAX_BYTES} bytes")
        return _lock(json.loads(data))
    except (ValueError, RecursionError) as error:
        hint = "do not edit or merge lock files; restore this one, or write one with `proa lock`"
        raise UserError(f"invalid lock file: {error}", hint=hint) from None


def _lock(document: Any) -> Lock:
    if not isinstance(document, dict) or document.get("format") != FORMAT:
        raise ValueError(f"its format is not {FORMAT}")
    packages, extensions, tools = (_packages(document.get(name), name) for name in _LISTS)
    requested_extensions = _table(document, "requested_extensions", _WORD)
    optional = {name: _packages(document.get(name, []), name) for name in _OPTIONAL_LISTS}
    flavours = _table(document, "flavours", _WORD) if "flavours" in document else {}
    foreign = _table(document, "foreign", _WORD) if "foreign" in document else {}
    return Lock(
        packages,
        extensions,
        tools,
        date=_number(document.get("date"), "date"),
        indices=_texts(document, "indices", _WORD, _SHA256),
        holds=_texts(document, "holds", NAME, VERSION),
        requested=_names(document.get("requested"), "requested"),
        requested_extensions={
            name: _names(requested_extensions[name], name) for name in requested_extensions
        },
        added=_names(document.get("added"), "added"),
        replaced=_names(document.get("replaced"), "replaced"),
        kernels=optional["kernels"],
        flavours={name: _names(flavours[name], name) for name in flavours},
        firmware=optional["firmware"],
        binaries=optional["binaries"],
        backports=_names(document["backports"], "backports") if "backports" in document else None,
        files=_files(document.get("files", [])),
        foreign={name: _lock(part) for name, part in foreign.items()},
    )


def _packages(value: Any, where: str) -> tuple[Locked, ...]:
    if not isinstance(value, list) or not all(isinstance(entry, dict) for entry in value):
        raise ValueError(f"{where} is not a list of packages")
    packages: dict[str, Locked] = {}
    for number, entry in enumerate(value):
        at = f"{where}[{number}]"
        texts = {key: _text(entry.get(key), form, f"{at}.{key}") for key, form in _FIELDS.items()}
        if texts["name"] in packages:
            raise ValueError(f"{where} lists {texts['name']} twice")
        packages[texts["name"]] = Locked(size=_number(entry.get("size"), f"{at}.size"), **texts)
    return tuple(packages.values())


def _files(value: Any) -> tuple[LockedFile, ...]:
    if not isinstance(value, list) or not all(isinstance(entry, dict) for entry in value):
        raise ValueError("files is not a list of files")
    files = []
    for number, entry in enumerate(value):
        at = f"files[{number}]"
        texts = {
            key: _text(entry.get(key), form, f"{at}.{key}") for key, form in _FILE_FIELDS.items()
        }
        files.append(LockedFile(size=_number(entry.get("size"), f"{at}.size"), **texts))
    return tuple(files)


def _table(document: Mapping[str, Any], name: str, keys: re.Pattern[str]) -> dict[str, Any]:
    if not isinstance(value := document.get(name), dict):
        raise ValueError(f"{name} is not an object")
    return {_text(key, keys, f"a key of {name}"): value[key] for key in value}


def _texts(
    document: Mapping[str, Any], name: str, keys: re.Pattern[str], values: re.Pattern[str]
) -> dict[str, str]:
    table = _table(document, name, keys)
    return {key: _text(table[key], values, f"{name}.{key}") for key in table}


def _names(value: Any, where: str) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise ValueError(f"{where} is not a list of names")
    return tuple(_text(name, NAME, f"a name in {where}") for name in value)


def _text(value: Any, form: re.Pattern[str], where: str) -> str:
    if not isinstance(value, str) or not form.fullmatch(value):
        raise ValueError(f"{where} is missing or invalid")
    return value


def _number(value: Any, where: str) -> int:
    if type(value) is not int or not 0 <= value < 1 << 36:
        raise ValueError(f"{where} is missing or invalid")
    return value
