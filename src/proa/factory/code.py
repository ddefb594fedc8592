"""Find the files of Proa's code that a release contains, and those that build it.

The lists follow the imports, also those inside functions. A module that is loaded or started by its
name must be in one of the packages that the search starts with, or appear in quotes with its full
name. Each ``proa up`` and each run of the autopilot asks for the lists, so they come from regular
expressions, which are much faster than a parser.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from proa import paths

_FROM = re.compile(r"from (proa[\w.]*) import (\([^)]*\)|.*)")
_IMPORT = re.compile(r"import (proa[\w.]*)")
_QUOTED = re.compile(r'"(proa\.\w+\.[\w.]+)"')  # "proa.install" is a kernel argument

_UNUSED_IMPORTS = {
    "proa.cli.common.target": ("proa.fleet",),
    "proa.cli.watching.machines": ("proa.fleet", "proa.cli.watching.machine_empty"),
}
"""Modules, and what each imports only in a fleet's directory."""


def of_machine() -> set[Path]:
    """Return the code that each release contains."""
    return _with_imports(_package("machine")) - of_kubernetes()


def of_kubernetes() -> set[Path]:
    """Return the code that the extensions with Kubernetes add."""
    return _package("machine/kubernetes")


def of_server() -> set[Path]:
    """Return the code that a release with the update server adds, with the dashboard's files."""
    files = _with_imports(_package("builtin_server")) | _data_files("server")
    return files - of_machine() - of_kubernetes()


def of_tasks() -> set[Path]:
    """Return the code that performs a workstation's tasks on a machine."""
    return _with_imports(_package("machine/tasks"))


def of_build() -> set[Path]:
    """Return the code that builds a release. It names the release's programs without using them."""
    modules = _with_imports({paths.PACKAGE / "factory/build.py"}, follow_names=False)
    return modules | _data_files("factory")


def files(names: Iterable[str]) -> list[Path]:
    """Return the files of these modules and packages of Proa, without caches and hidden files."""
    tops = [paths.PACKAGE / name for name in names]
    candidates = [*tops, *(path for top in tops for path in top.rglob("[!.]*"))]
    sources = (path for path in candidates if path.parent.name != "__pycache__")
    return sorted(path for path in sources if path.suffix != ".pyc" and path.is_file())


def _package(name: str) -> set[Path]:
    return set(files([name]))


def _data_files(package: str) -> set[Path]:
    return {file for file in _package(package) if file.suffix != ".py"}


def _with_imports(start: set[Path], *, follow_names: bool = True) -> set[Path]:
    """Return some files together with all modules of Proa that they need."""
    needed = set(start)
    unread = [file for file in start if file.suffix == ".py"]
    seen: set[str] = set()
    while unread:
        names = set(_imported_names(unread.pop(), follow_names)) - seen
        seen |= names
        modules = {file for file in map(_file_of, names) if file} - needed
        needed |= modules
        unread += modules
    return needed


def _imported_names(file: Path, follow_names: bool) -> Iterator[str]:
    """Yield the names that a module imports, and its package. Not all of them are modules."""
    parts = file.relative_to(paths.PACKAGE).with_suffix("").parts
    module = ".".join(("proa", *parts)).removesuffix(".__init__")
    text = file.read_text(encoding="utf-8")
    yield module.rpartition(".")[0] or module
    yield from _IMPORT.findall(text)
    if follow_names:
        yield from _QUOTED.findall(text)
    unused = _UNUSED_IMPORTS.get(module)
    for package, names in _FROM.findall(text):
        if not (unused and package.startswith(unused)):
            yield package
            yield from (f"{package}.{name}" for name in re.findall(r"\w+", names))


def _file_of(name: str) -> Path | None:
    path = paths.PACKAGE.joinpath(*name.split(".")[1:])
    candidates = (path / "__init__.py", path.with_name(f"{path.name}.py"))
    return next(filter(paths.is_file, candidates), None)
