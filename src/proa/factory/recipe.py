"""Read recipes: TOML files that describe an operating system.

A recipe lists the packages in ``/usr``, files to remove, units to start and kernel options. It can
extend another recipe: single values replace those of the base, and lists are added to them.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from proa.factory import needs, recipe_files, system, toml
from proa.factory.debian import lock
from proa.factory.recipe_files import File, SourceFile
from proa.factory.upstream import kubernetes as upstream
from proa.wire import kubernetes
from proa.wire.architecture import AMD64, ARCHITECTURES, HOST, Architecture
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import CHANNEL_NAME, RECIPE_FILE, RECIPE_KEY, SHORT_NAME
from proa.wire.variant import CLOUD, FLAVOURS, GENERIC
from proa.wire.version import VersionError, parse

# Proa's own recipe, which others extend with `extends = "proa"`.
DEFAULT = system.RECIPE

MICROCODE = ("amd64-microcode", "intel-microcode")
SERVER_PACKAGES = (
    "python3-alembic",
    "python3-argon2",
    "python3-authlib",
    "python3-fastapi",
    "python3-httpx",
    "python3-jinja2",
    "python3-joserfc",
    "python3-nacl",
    "python3-prometheus-client",
    "python3-rich",
    "python3-sqlalchemy",
    "python3-tuf",
    "python3-uvicorn",
)
"""The libraries of the update server."""
_APT_NEEDS = re.compile(r"^usr/(lib/apt|lib/.*/libapt-\*|share/dpkg|share/keyrings|bin/sqv)$")
_ON_ARM64 = {
    "linux-image-amd64": ("linux-image-arm64",),
    "linux-image-cloud-amd64": ("linux-image-cloud-arm64",),
    "sha256_ssse3": ("sha256_arm64", "sha2_ce"),
    "console=ttyS0,115200n8": ("console=ttyS0,115200n8", "console=ttyAMA0,115200n8"),
}
_DEVICE_TREES = "usr/lib/linux-image-*"  # with UEFI, the firmware describes the hardware

COMPRESSIONS = ("zstd", "lz4")
ALL = "all"
"""Stands for all extensions that a recipe defines."""


class RecipeError(UserError):
    """An error in a recipe. The message has the file, the line and the key."""


@dataclass(frozen=True)
class Extension:
    """A system extension: packages and files to add to /usr, and units to start.

    It also has those that it ``recommends``, but a system with its ``packages`` does not need it.
    """

    packages: tuple[str, ...] = ()
    units: tuple[str, ...] = ()
    recommends: tuple[str, ...] = ()
    files: tuple[File, ...] = ()


@dataclass(frozen=True)
class Recipe:
    """A recipe, merged with all recipes that it extends.

    An empty ``version`` has to be set on the command line. Releases without ``channels`` can go to
    all channels. ``hold`` has the version at which each of some source packages stays.
    ``kernel`` is the default flavour. Only the generic flavour gets microcode and firmware.
    Of the ``extensions``, each release has the ``built_extensions``. Of the ``binaries``, it has
    only the programs. ``backports`` are the packages that may come from Debian's backports.
    """

    name: str = ""
    version: str = ""
    channels: tuple[str, ...] = ()
    id: str = ""
    home_url: str = ""
    group: str = ""
    server: str = ""
    update_server: bool = field(default=False, repr=False)  # its packages show in ``include``
    architectures: tuple[str, ...] = field(default=(), repr=False)  # they show in the variants
    kubernetes: tuple[str, ...] = field(default=(), repr=False)  # they show in the extensions
    architecture: Architecture = field(default=AMD64, repr=False)
    """The one that its names of packages, paths and modules are for."""
    kernel: str = CLOUD
    flavours: tuple[str, ...] = ()
    microcode: bool = False
    network_firmware: bool = False
    firmware_packages: tuple[str, ...] = ()
    firmware_drivers: tuple[str, ...] = ()
    cmdline: tuple[str, ...] = ()
    initrd_required: tuple[str, ...] = ()
    initrd_drivers: tuple[str, ...] = ()
    compression: str = "zstd"
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    binaries: tuple[str, ...] = ()
    backports: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    enable: tuple[str, ...] = ()
    mask: tuple[str, ...] = ()
    remove_units: tuple[str, ...] = ()
    files: tuple[File, ...] = ()
    extensions: Mapping[str, Extension] = field(default_factory=dict)
    built_extensions: tuple[str, ...] = ()
    hold: Mapping[str, str] = field(default_factory=dict)
    sources: tuple[Path, ...] = field(default=(), repr=False, compare=False)
    """Its file, and those of the recipes that it extends."""
    warnings: tuple[str, ...] = field(default=(), repr=False, compare=False)

    @property
    def kernel_package(self) -> str:
        """The Debian package with the default kernel."""
        return kernel_package(self.kernel, self.architecture)

    @property
    def packages(self) -> tuple[str, ...]:
        """All packages to install, including the kernel, sorted."""
        return tuple(sorted({*self.include, self.kernel_package} - {*self.exclude}))

    @property
    def copied_packages(self) -> tuple[str, ...]:
        """The ``binaries`` that are neither installed nor excluded, sorted."""
        return tuple(sorted({*self.binaries} - {*self.include, *self.exclude}))

    def other_flavours(self, chosen: Iterable[str] = ()) -> list[str]:
        """Return the flavours to build besides the default one. ``chosen`` replaces the list."""
        return sorted(({*chosen} or {*self.flavours}) - {self.kernel})

    def targets(self, chosen: Iterable[str] = ()) -> list[Architecture]:
        """Return the architectures to build, the default first. ``chosen`` replaces the list."""
        names = {*chosen} or {*self.architectures} or {HOST.name}
        return [target for name, target in ARCHITECTURES.items() if name in names]

    def translated(self, target: Architecture) -> Recipe:
        """Return this recipe for an architecture. Recipes use the names of amd64."""
        if target == self.architecture:
            return self

        def translate(words: Iterable[str]) -> tuple[str, ...]:
            translated: list[str] = []
            for word in words:
                translated += _ON_ARM64.get(word, [word])
            return tuple(translated)

        removals = (path.replace(AMD64.triplet, target.triplet) for path in self.remove)
        return dataclasses.replace(
            self,
            architecture=target,
            microcode=False,
            cmdline=translate(self.cmdline),
            initrd_required=translate(self.initrd_required),
            include=translate(self.include),
            exclude=translate(self.exclude),
            backports=translate(self.backports),
            remove=(*removals, _DEVICE_TREES),
        )

    def chosen_extensions(self, more: Iterable[str] = ()) -> tuple[str, ...]:
        """Return the extensions to build: those that the recipe lists, and ``more``.

        Raises :class:`UserError` if the recipe does not define one of them.
        """
        names = {*self.built_extensions, *more}
        if unknown := sorted(names - {ALL, *self.extensions}):
            extension_names = ", ".join(sorted(self.extensions)) or "none"
            message = f"the recipe has no extension {unknown[0]!r}; known: {extension_names}"
            raise UserError(message, kind=ErrorKind.USAGE)
        return tuple(sorted(self.extensions if ALL in names else names))

    def source_files(self, extensions: Iterable[str]) -> list[SourceFile]:
        """Return the files that the system and these extensions take from URLs and paths."""
        files = [
            *self.files,
            *(file for name in extensions for file in self.extensions[name].files),
        ]
        return [file for file in files if isinstance(file, SourceFile)]

    def firmware(self, flavours: Iterable[str]) -> tuple[str, ...]:
        """Return the packages with microcode and firmware that these flavours need, sorted."""
        names = {*MICROCODE} if self.microcode else set()
        if self.network_firmware:
            names |= {*self.firmware_packages} - {*self.include}
        return tuple(sorted(names - {*self.exclude})) if GENERIC in flavours else ()


def kernel_package(flavour: str, target: Architecture = AMD64) -> str:
    """Return the Debian package with the kernel of a flavour."""
    return f"linux-image-cloud-{target.name}" if flavour == CLOUD else f"linux-image-{target.name}"


# The field of Recipe for each key of each table.
_KEYS: Mapping[str, Mapping[str, str]] = {
    "os": {
        "extends": "",
        **{
            key: key for key in ("name", "id", "home_url", "version", "channels", "group", "server")
        },
        "extensions": "built_extensions",
        "update_server": "update_server",
        "architectures": "architectures",
        "kubernetes": "kubernetes",
    },
    "kernel": {
        "flavour": "kernel",
        "flavours": "flavours",
        "cmdline": "cmdline",
        "cmdline_extra": "cmdline",
    },
    "firmware": {
        "microcode": "microcode",
        "network": "network_firmware",
        "packages": "firmware_packages",
        "drivers": "firmware_drivers",
    },
    "initrd": {"required": "initrd_required", "drivers": "initrd_drivers"},
    "image": {"compression": "compression"},
    "packages": {key: key for key in ("include", "exclude", "binaries", "backports", "hold")},
    "remove": {"paths": "remove"},
    "units": {"enable": "enable", "mask": "mask", "remove": "remove_units"},
}
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]+")
_UNIT = re.compile(r"[A-Za-z0-9:_.\\@-]+\.(service|socket|timer|target|mount|automount|path)")
_EXTENSION_KEYS = {"packages": _PACKAGE, "recommends": _PACKAGE, "units": _UNIT}


def load(path: Path) -> Recipe:
    """Read a recipe and those that it extends. Raises :class:`RecipeError`."""
    return _load(path.absolute(), ())


def _load(path: Path, extended_by: tuple[Path, ...]) -> Recipe:
    if os.path.realpath(path) in map(os.path.realpath, extended_by):
        raise RecipeError(f"{path} extends itself")
    try:
        content = path.read_bytes()
    except OSError as error:
        raise RecipeError(f"cannot read the recipe {path}: {error.strerror}") from None
    text = toml.text_of(content)
    try:
        document = toml.parse(text)
    except ValueError as error:
        raise RecipeError(f"{path}: {error}") from None
    source = _Source(path, text)
    base = Recipe()
    extends = document.get("os", {}) if isinstance(document.get("os"), dict) else {}
    if isinstance(parent := extends.get("extends"), str):
        base_path = DEFAULT if parent == "proa" else (path.parent / parent).absolute()
        if parent.strip().lower() in ("proa", "") and not base_path.is_file():
            raise source.error("os", "extends", toml.unknown("recipe", parent, ["proa"]))
        base = _load(base_path, (*extended_by, path))
    recipe = _merge(base, document, source)
    if parent is None and not recipe.id:
        problem = 'extends is missing; start the recipe with the lines [os] and extends = "proa"'
        raise source.error("os", "", problem)
    _check(recipe, source)
    return recipe if extended_by else _complete(recipe, source)


@dataclass(frozen=True)
class _Source:
    """The text of a recipe, for error messages with line numbers."""

    path: Path
    text: str

    def error(self, table: str, key: str, problem: str) -> RecipeError:
        return RecipeError(self.message(table, key, problem))

    def message(self, table: str, key: str, problem: str) -> str:
        line = toml.line_of(self.text, table, key)
        where = f"{table}.{key}" if table and key else (table or key)
        return f"{self.path}, line {line}: {where}: {problem}"


def _merge(base: Recipe, document: Mapping[str, Any], source: _Source) -> Recipe:
    changes: dict[str, Any] = {}
    for table, content in document.items():
        if table == "files":
            changes["files"] = base.files + _files(content, table, source)
            continue
        if table == "extensions":
            changes["extensions"] = {**base.extensions, **_extensions(content, source)}
            continue
        rules = _KEYS.get(table)
        if rules is None:
            if homes := _homes(table):
                raise source.error("", table, f"belongs below {homes}")
            valid_keys = [*_KEYS, "extensions", "files"]
            raise source.error(table, "", toml.unknown("table", table, valid_keys))
        if not isinstance(content, dict):
            raise source.error("", table, "must be a table")
        for key, value in content.items():
            if key not in rules:
                if homes := _homes(key):
                    raise source.error(table, key, f"belongs below {homes}")
                raise source.error(table, key, toml.unknown("key", key, list(rules)))
            field = rules[key]
            if not field:
                if not isinstance(value, str) and "id" not in content:
                    raise source.error(table, key, 'must be a string, such as "proa"')
                continue
            old = changes.get(field, getattr(base, field))
            if field == "hold":
                changes[field] = {**old, **_holds(value, source)}
            elif field == "kubernetes":
                changes[field] = tuple(sorted({*old, *_kubernetes_versions(value, source)}))
            elif isinstance(old, str | bool):
                if type(value) is not type(old):
                    kind = "a string" if isinstance(old, str) else "true or false"
                    raise source.error(table, key, f"must be {kind}")
                changes[field] = value
            elif isinstance(value, list) and all(isinstance(item, str) for item in value):
                changes[field] = tuple(dict.fromkeys((*old, *value)))
            else:
                raise source.error(table, key, "must be a list of strings")
    return dataclasses.replace(base, **changes, sources=(source.path, *base.sources))


def _holds(content: Any, source: _Source) -> dict[str, str]:
    example = 'hold = { openssl = "3.5.1-1" }'
    if not isinstance(content, dict):
        raise source.error("packages", "hold", f"must be a table, such as {example}")
    for name, version in content.items():
        if isinstance(version, dict):
            problem = 'quote names that have a dot: hold = { "docker.io" = "26.1.5+dfsg1-9" }'
        elif not lock.NAME.fullmatch(name):
            problem = f"{name!r} is not the name of a Debian source package"
        elif not isinstance(version, str) or not lock.VERSION.fullmatch(version):
            problem = f"{name} needs an exact version in quotes, such as {example}"
        else:
            continue
        if re.search(r"^\s*\[\s*packages\.hold\s*\]", source.text, re.MULTILINE):
            raise source.error("packages.hold", "", problem)
        raise source.error("packages", "hold", problem)
    return content


def _homes(key: str) -> str:
    """Return the tables that have this key."""
    return " or ".join(f"[{table}]" for table, keys in _KEYS.items() if key in keys)


def _kubernetes_versions(value: Any, source: _Source) -> list[str]:
    versions = value if isinstance(value, list) else [value]
    if not all(isinstance(text, str) and kubernetes.is_version(text) for text in versions):
        raise source.error("os", "kubernetes", f"must be {kubernetes.EXPECTED}, in quotes")
    return versions


def _files(content: Any, table: str, source: _Source) -> tuple[File, ...]:
    error = functools.partial(source.error, table)
    return recipe_files.read(content, table, source.path.parent, error)


def _extensions(content: Any, source: _Source) -> dict[str, Extension]:
    if not isinstance(content, dict):
        raise source.error("", "extensions", "a list of extensions belongs below [os]")
    extensions = {}
    for name, values in content.items():
        table = f"extensions.{name}"
        if not SHORT_NAME.fullmatch(name):
            raise source.error(table, "", "is not a short lower-case word")
        if not isinstance(values, dict):
            problem = "must be a table with packages; os.extensions lists those to build"
            raise source.error("extensions", name, problem)
        lists = {key: words for key, words in values.items() if key != "files"}
        for key, words in lists.items():
            pattern = _EXTENSION_KEYS.get(key)
            if pattern is None:
                raise source.error(
                    table, key, toml.unknown("key", key, [*_EXTENSION_KEYS, "files"])
                )
            if not isinstance(words, list) or not all(
                isinstance(word, str) and pattern.fullmatch(word) for word in words
            ):
                kind = "units" if pattern is _UNIT else "packages"
                raise source.error(table, key, f"must be a list of {kind}")
        files = _files(values.get("files", []), f"{table}.files", source)
        if not values.get("packages") and not files:
            raise source.error(table, "", "needs packages or files")
        extensions[name] = Extension(
            files=files, **{key: tuple(words) for key, words in lists.items()}
        )
    return extensions


def _check(recipe: Recipe, source: _Source) -> None:
    if recipe.kernel not in FLAVOURS:
        raise source.error("kernel", "flavour", f"must be one of {', '.join(FLAVOURS)}")
    if not {*recipe.flavours} <= {*FLAVOURS}:
        raise source.error("kernel", "flavours", f"can only list {', '.join(FLAVOURS)}")
    if not {*recipe.architectures} <= {*ARCHITECTURES}:
        raise source.error("os", "architectures", f"can only list {', '.join(ARCHITECTURES)}")
    for name in recipe.firmware_packages:
        if not _PACKAGE.fullmatch(name):
            raise source.error("firmware", "packages", f"{name!r} is not a Debian package name")
    if recipe.compression not in COMPRESSIONS:
        raise source.error("image", "compression", f"must be one of {', '.join(COMPRESSIONS)}")
    if not SHORT_NAME.fullmatch(recipe.id):
        raise source.error("os", "id", "must be a short lower-case word")
    if recipe.version:
        try:
            parse(recipe.version)
        except VersionError as error:
            raise source.error("os", "version", str(error)) from None
    for name in recipe.channels:
        if not CHANNEL_NAME.fullmatch(name):
            raise source.error("os", "channels", f"{name!r} is not a valid channel name")
    for key in ("include", "exclude", "binaries", "backports"):
        for name in getattr(recipe, key):
            if not _PACKAGE.fullmatch(name):
                raise source.error("packages", key, f"{name!r} is not a Debian package name")
    for key in ("enable", "mask"):
        for name in getattr(recipe, key):
            if not _UNIT.fullmatch(name):
                raise source.error("units", key, f"{name!r} is not a unit name")
    for pattern in recipe.remove:
        if pattern.startswith("/") or ".." in pattern.split("/"):
            raise source.error(
                "remove", "paths", f"{pattern!r} must be relative to / and have no .."
            )
    for option in recipe.cmdline:
        if not option.isprintable() or '"' in option:
            raise source.error("kernel", "cmdline", f"{option!r} is not a valid kernel option")


def _complete(recipe: Recipe, source: _Source) -> Recipe:
    """Return the recipe with its warnings, or reject it if its machines would not work."""
    if recipe.update_server:
        recipe = _with_server(recipe, source)
    for version in recipe.kubernetes:
        recipe = _with_kubernetes(recipe, version, source)
    for name in recipe.built_extensions:
        if name not in (ALL, *recipe.extensions):
            raise source.error("os", "extensions", _unknown_extension(name, recipe))
    for name in sorted({*recipe.backports} - _named_packages(recipe)):
        problem = f"this key only chooses the suite; add {name} to include, too"
        raise source.error("packages", "backports", problem)
    warnings = list(dict.fromkeys(_unmet_needs(recipe, source)))
    if not recipe.initrd_required:
        recipe = _with_own_initrd(recipe)
        problem = 'is missing, so Proa\'s own is used; a recipe with extends = "proa" stays current'
        warnings.append(source.message("initrd", "required", problem))
    return dataclasses.replace(recipe, warnings=tuple(warnings))


def _with_server(recipe: Recipe, source: _Source) -> Recipe:
    """Add the update server's libraries, and keep what the autopilot downloads its tools with."""
    recipe = dataclasses.replace(
        recipe,
        include=tuple(dict.fromkeys((*recipe.include, *SERVER_PACKAGES))),
        remove=tuple(pattern for pattern in recipe.remove if not _APT_NEEDS.search(pattern)),
    )
    for name in sorted({"caddy", *SERVER_PACKAGES} - {*recipe.packages, *recipe.copied_packages}):
        raise source.error("os", "update_server", f"needs the package {name}")
    return recipe


def _with_kubernetes(recipe: Recipe, version: str, source: _Source) -> Recipe:
    """Add the extension for a minor version, and build it with each release."""
    name = kubernetes.extension(version)
    if name in recipe.extensions:
        raise source.error("os", "kubernetes", f"defines the extension {name}; rename yours")
    for package in sorted({*upstream.SYSTEM_PACKAGES} - {*recipe.packages}):
        raise source.error("os", "kubernetes", f"needs the package {package}")
    extension = Extension(upstream.PACKAGES, upstream.UNITS, files=upstream.files(version))
    return dataclasses.replace(
        recipe,
        extensions={**recipe.extensions, name: extension},
        built_extensions=(*recipe.built_extensions, name),
    )


def _named_packages(recipe: Recipe) -> set[str]:
    names = {*recipe.include, *recipe.exclude, *recipe.binaries, *recipe.firmware_packages}
    names.update(MICROCODE, map(kernel_package, FLAVOURS))
    for extension in recipe.extensions.values():
        names.update(extension.packages, extension.recommends)
    return names


def _unknown_extension(name: str, recipe: Recipe) -> str:
    if not recipe.extensions:
        return f"{name!r}: no such extension; define it in [extensions.NAME]"
    return f"{name!r}: {toml.unknown('extension', name, sorted(recipe.extensions))}"


def _unmet_needs(recipe: Recipe, source: _Source) -> Iterator[str]:
    """Yield a warning for each thing that Proa's programs lack. Raise if one is essential."""
    packages = recipe.packages
    for need in needs.of(packages):
        if not need.is_installed(packages):
            key = "exclude" if need.package in recipe.exclude else "include"
            place = ("packages", key)
            lacking = need.package
        elif needs.is_removed(need, recipe.remove):
            place = ("remove", "paths")
            lacking = f"/{need.path}"
        else:
            continue
        if need.essential:
            advice = f"keep it, or also exclude {need.beside}" if need.beside else "keep it"
            raise source.error(*place, f"Proa needs {lacking} to {need.purpose}; {advice}")
        yield source.message(*place, f"without {lacking}, machines cannot {need.purpose}")


def _with_own_initrd(recipe: Recipe) -> Recipe:
    """Add the modules of Proa's initrd, and remove the units that would repeat its work.

    Copies of Proa's first recipe have no table [initrd].
    """
    own = load(DEFAULT)
    generators = [path for path in own.remove if "/system-generators/" in path]
    return dataclasses.replace(
        recipe,
        initrd_required=own.initrd_required,
        initrd_drivers=(*own.initrd_drivers, *recipe.initrd_drivers),
        remove=(*recipe.remove, *generators),
        remove_units=(*recipe.remove_units, *own.remove_units),
        enable=(*recipe.enable, "proa-coldplug.timer"),
    )


def fingerprints(recipe: Recipe) -> dict[str, str]:
    """Return a hash of each file and each key, so that two releases show what differs."""
    values: dict[str, object] = {
        f"{RECIPE_KEY}{table}.{key}": getattr(recipe, name)
        for table, keys in _KEYS.items()
        for key, name in keys.items()
        if name not in ("", "version", "update_server", "architectures", "kubernetes")
        if key != "cmdline_extra"
    }
    values[f"{RECIPE_KEY}extensions"] = recipe.extensions
    values |= {f"{RECIPE_FILE}{file.path}": file for file in recipe.files}
    return {
        key: hashlib.sha256(repr(value).encode()).hexdigest()[:32] for key, value in values.items()
    }
