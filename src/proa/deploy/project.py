"""Find a Compose project on this computer: its name, its variables, and the paths that it uses."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from proa import paths
from proa.deploy import host_access, variables
from proa.wire.apps import check_name
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import decode

_DEFAULT_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_MAX_FILE = 4 << 20
# These describe this computer, and would mislead the programs of the machine.
_NOT_SENT = re.compile(r"PATH|HOME|PWD|(LD|XDG)_.*|DOCKER_(HOST|CONTEXT|CONFIG|CERT_PATH|TLS.*)")


@dataclass(frozen=True)
class Reference:
    """A file or directory that a project uses."""

    path: Path
    is_writable: bool = False
    """Whether a container may store data in it."""
    dockerfile: Path | None = None
    """Only a build context has one."""


@dataclass(frozen=True)
class Project:
    """A Compose project. Its paths are absolute."""

    name: str
    files: tuple[Path, ...]
    """The Compose files. Relative paths start in the directory of the first."""
    references: tuple[Reference, ...]
    variables: Mapping[str, str] = field(repr=False)
    """Those of the environment that the files use."""
    x_proa: Mapping[str, Any]
    env_files: tuple[Path, ...] = ()
    """The files that replace ``.env``."""
    host_access: str = ""
    """How a container may use the machine's network or control the machine, if one may."""

    @property
    def selection(self) -> tuple[str, ...]:
        """The options that add something to the first file."""
        directory = self.files[0].parent
        profiles = filter(None, self.variables.get("COMPOSE_PROFILES", "").split(","))
        return (
            *(f"-f {os.path.relpath(file, directory)}" for file in self.files[1:]),
            *(f"--env-file {os.path.relpath(file, directory)}" for file in self.env_files),
            *(f"--profile {profile}" for profile in profiles),
        )


def load(
    given: Sequence[Path],
    *,
    name: str = "",
    profiles: Sequence[str] = (),
    env_files: Sequence[Path] = (),
    environment: Mapping[str, str] = os.environ,
) -> Project:
    """Return the project in Compose files, or in a directory as `docker compose` finds it."""
    first = _join(Path.cwd(), str(given[0]))
    directory = first if paths.is_dir(first) else first.parent
    allowed = {key: value for key, value in environment.items() if not _NOT_SENT.fullmatch(key)}
    if profiles:
        allowed["COMPOSE_PROFILES"] = ",".join(profiles)
    env_files = [_join(Path.cwd(), str(path)) for path in env_files]
    for file in env_files:
        if not paths.is_file(file):
            raise UserError(f"there is no file {file}", kind=ErrorKind.USAGE)
    reader = _Reader(env_files or [directory / ".env"], allowed)
    files = _default_files(directory, reader.values) if paths.is_dir(first) else [first]
    files += [_join(Path.cwd(), str(path)) for path in given[1:]]
    documents = [reader.read(file, files[0].parent) for file in files]
    names = [reader.text(document.get("name")) for document in reversed(documents)]
    from_directory = re.sub(r"[^a-z0-9_-]", "", files[0].parent.name.lower()).lstrip("_-")
    explicit_name = next(
        filter(None, (name, reader.values.get("COMPOSE_PROJECT_NAME"), *names)), None
    )
    x_proa: dict[str, Any] = {}
    for document in documents:
        x_proa |= _mapping(document.get("x-proa"))
    if isinstance(x_proa.get("backup"), str):  # its credentials come from this computer
        x_proa["backup"] = reader.text(x_proa["backup"])
    return Project(
        name=check_name(explicit_name or from_directory),
        files=tuple(files),
        references=tuple(dict.fromkeys(reader.references)),
        variables={key: allowed[key] for key in sorted(reader.used & allowed.keys())},
        x_proa=x_proa,
        env_files=tuple(env_files),
        host_access=host_access.describe(reader.merged, reader.text),
    )


def _default_files(directory: Path, values: Mapping[str, str]) -> list[Path]:
    if listed := values.get("COMPOSE_FILE"):
        return [_join(directory, name) for name in listed.split(os.pathsep)]
    for name in _DEFAULT_NAMES:
        if paths.exists(file := directory / name):
            overrides = (file.with_suffix(f".override.{suffix}") for suffix in ("yaml", "yml"))
            return [file, *[path for path in overrides if paths.exists(path)][:1]]
    raise UserError(f"{directory} has no compose.yaml", kind=ErrorKind.USAGE)


class _Loader(yaml.SafeLoader):
    """Accepts Compose's tags, such as ``!reset`` and ``!override``."""

    def untagged(self, _tag: str, node: yaml.Node) -> Any:
        if isinstance(node, yaml.MappingNode):
            return self.construct_mapping(node, deep=True)
        if isinstance(node, yaml.SequenceNode):
            return self.construct_sequence(node, deep=True)
        return node.value


_Loader.add_multi_constructor("", _Loader.untagged)


class _Reader:
    """Collects the paths and the variables of Compose files."""

    def __init__(self, env_files: Sequence[Path], environment: Mapping[str, str]) -> None:
        self.references: list[Reference] = []
        self.merged: dict[str, dict[str, dict[str, Any]]] = {}
        """The services, networks and volumes of all files. Later keys win, and lists add up."""
        self.used = {"COMPOSE_PROFILES"}
        self.values = {**environment, "PWD": "."}
        self._seen: set[tuple[Path, str]] = set()
        for file in reversed(env_files):  # the last one wins
            self._read_env_file(file)

    def text(self, value: object) -> str:
        return "" if value is None else variables.substitute(str(value), self.values)

    def read(self, file: Path, base: Path, only_service: str = "") -> Mapping[str, Any]:
        """Read a Compose file whose relative paths start in ``base``, and return it."""
        if (file, only_service) in self._seen:
            return {}
        self._seen.add((file, only_service))
        document = self._parse(file)
        for section in ("networks", "volumes"):
            for name, entry in _mapping(document.get(section)).items():
                own_name = {"name": name} if _mapping(entry).get("external") else {}
                self._merge(section, name, {**own_name, **_mapping(entry)})
        for name, service in _mapping(document.get("services")).items():
            if only_service in ("", name):
                self._read_service(name, _mapping(service), file, base)
        for section in ("secrets", "configs"):
            for entry in map(_mapping, _mapping(document.get(section)).values()):
                self._add(base, entry.get("file"))
                self.used.add(str(entry.get("environment")))
        for entry in _entries(document.get("include")):
            self._read_include(entry if isinstance(entry, dict) else {"path": entry}, base)
        return document

    def _merge(self, section: str, name: str, entry: Mapping[str, Any]) -> None:
        merged = self.merged.setdefault(section, {}).setdefault(name, {})
        for key, value in entry.items():
            merged[key] = _entries(merged.get(key)) + value if isinstance(value, list) else value

    def _parse(self, file: Path) -> Mapping[str, Any]:
        with file.open("rb") as stream:
            content = stream.read(_MAX_FILE + 1)
        if len(content) > _MAX_FILE:
            raise UserError(f"{file} is too large for a Compose file", kind=ErrorKind.USAGE)
        text = decode(content)
        try:
            # Unlike PyYAML, Compose accepts tabs between values.
            document = yaml.load(text.replace("\t", " "), _Loader)  # noqa: S506 (a SafeLoader)
        except yaml.MarkedYAMLError as error:
            line = error.problem_mark.line + 1 if error.problem_mark else 1
            raise UserError(f"{file}:{line}: {error.problem}", kind=ErrorKind.USAGE) from None
        except (yaml.YAMLError, ValueError, RecursionError):
            document = None
        if not isinstance(document, dict):
            raise UserError(f"{file} is not a Compose file", kind=ErrorKind.USAGE)
        self.references.append(Reference(file))
        self.used |= variables.used(re.sub(r"(?m)^\s*#.*", "", text))
        return document

    def _read_env_file(self, file: Path) -> None:
        if paths.is_file(file):
            content = file.read_bytes()
            self.references.append(Reference(file))
            self.values = variables.read_env_file(content, self.values)
            self.used |= variables.used(decode(content))

    def _read_include(self, entry: Mapping[str, Any], base: Path) -> None:
        files = [_join(base, self.text(path)) for path in _entries(entry.get("path"))]
        if not files or not all(paths.is_file(file) for file in files):
            return  # the machine's Compose says what is missing
        own = self.text(entry.get("project_directory"))
        directory = _join(base, own) if own else files[0].parent
        env_files = [_join(base, self.text(path)) for path in _entries(entry.get("env_file"))]
        outer = self.values
        for env_file in env_files or [directory / ".env"]:
            self._read_env_file(env_file)
        for file in files:
            self.read(file, directory)
        self.values = outer

    def _read_service(self, name: str, service: Mapping[str, Any], file: Path, base: Path) -> None:
        profiles = {self.text(profile) for profile in _entries(service.get("profiles"))}
        active = set(self.values.get("COMPOSE_PROFILES", "").split(","))
        if profiles and not (profiles & active or "*" in active):
            return
        for entry in (*_entries(service.get("env_file")), *_entries(service.get("label_file"))):
            self._add(base, entry.get("path") if isinstance(entry, dict) else entry)
        for entry in _entries(service.get("volumes")):
            self._read_mount(entry, base)
        for option in map(self.text, _entries(service.get("security_opt"))):
            if profile := re.fullmatch(r"seccomp[=:](?!unconfined$)(.+)", option):
                self._add(base, profile[1])
        if (build := service.get("build")) is not None:
            self._read_build(build if isinstance(build, dict) else {"context": build}, base)
        self.used.update(_without_value(service.get("environment")))
        extends = service.get("extends")
        if isinstance(extends, dict) and "file" in extends:
            other = _join(base, self.text(extends["file"]))
            if paths.is_file(other):
                self.read(other, other.parent, str(extends.get("service")))
        elif extends is not None:
            self.read(file, base, str(_mapping(extends).get("service", extends)))
        self._merge("services", name, service)  # after the service that it extends

    def _read_mount(self, mount: object, base: Path) -> None:
        if isinstance(mount, dict):
            is_writable = self.text(mount.get("read_only")).lower() != "true"
            if mount.get("type") == "bind":
                self._add(base, mount.get("source"), is_writable=is_writable)
            return
        source, *rest = self.text(mount).split(":")
        if rest and source.startswith("."):
            is_writable = len(rest) == 1 or "ro" not in rest[-1].split(",")
            self.references.append(Reference(_join(base, source), is_writable))

    def _read_build(self, build: Mapping[str, Any], base: Path) -> None:
        self.used.update(_without_value(build.get("args")))
        context = self.text(build.get("context")) or "."
        more = build.get("additional_contexts")
        others = more.values() if isinstance(more, dict) else map(_after_equals, _entries(more))
        for text in filter(_is_relative, (context, *map(self.text, others))):
            directory = _join(base, text)
            dockerfile = _join(directory, self.text(build.get("dockerfile")) or "Dockerfile")
            if text != context or paths.exists(dockerfile) or "dockerfile_inline" in build:
                self.references.append(Reference(directory, dockerfile=dockerfile))

    def _add(self, base: Path, value: object, *, is_writable: bool = False) -> None:
        if _is_relative(text := self.text(value)):
            self.references.append(Reference(_join(base, text), is_writable))


def _is_relative(text: str) -> bool:
    """Return whether a path is on this computer. Absolute paths are on the machine."""
    return text != "" and not text.startswith(("/", "~")) and ":" not in text


def _join(base: Path, relative: str) -> Path:
    """Return a path without ``..``. Like Compose, this follows no links."""
    return Path(os.path.normpath(base / relative))


def _mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _entries(value: object) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _after_equals(entry: object) -> str:
    return str(entry).partition("=")[2]


def _without_value(variables_of_service: object) -> Iterator[str]:
    """Yield the variables that a service takes from the environment."""
    if isinstance(variables_of_service, dict):
        yield from (name for name, value in variables_of_service.items() if value is None)
    else:
        yield from (str(entry) for entry in _entries(variables_of_service) if "=" not in str(entry))
