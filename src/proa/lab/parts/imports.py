"""Find the files of a checkout that a part's tests import, without running them."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath

from proa.lab.parts.catalog import TEST_CODE, Part, matches

_PYTHON_PATH = ("src", "tests", ".")
_CONFTEST = "conftest.py"


def of_part(checkout: Path, part: Part, *, only_test_code: bool = False) -> set[str]:
    """Return a part's test files, and all files that they and their fixtures import.

    In tests/, imports inside functions count. Elsewhere, only a run shows whether they happen.
    """
    loaded: set[str] = set()
    waiting = [file for test in _test_files(checkout, part) for file in _of_test(checkout, test)]
    while waiting:
        file = waiting.pop()
        if file in loaded or (only_test_code and not matches(file, TEST_CODE)):
            continue
        loaded.add(file)
        waiting += _imported_by(checkout, file)
    return loaded


def _test_files(checkout: Path, part: Part) -> Iterator[str]:
    for test in part.tests:
        path = checkout / test.partition("::")[0]
        for file in path.rglob("test_*.py") if path.is_dir() else [path]:
            yield file.relative_to(checkout).as_posix()


def _of_test(checkout: Path, test: str) -> Iterator[str]:
    """Yield a test file, the conftest.py files above it, and what its fixtures there import."""
    yield test
    fixtures: dict[str, ast.FunctionDef] = {}
    for directory in reversed(PurePosixPath(test).parents):
        conftest = str(directory / _CONFTEST)
        if (checkout / conftest).exists():
            yield conftest
            fixtures |= _functions(_tree(checkout / conftest))
    own = _functions(_tree(checkout / test))
    waiting = [
        *(function for function in fixtures.values() if _is_automatic(function)),
        *filter(_takes_fixtures, (*own.values(), *_methods(checkout, test))),
    ]
    used = set(own)
    while waiting:
        function = waiting.pop()
        yield from _files(checkout, ast.walk(function))
        # A string can name a fixture too: request.getfixturevalue("postgres").
        texts = (node.value for node in ast.walk(function) if isinstance(node, ast.Constant))
        names = {*(argument.arg for argument in function.args.args), *texts}
        requested = (fixtures.keys() & names) - used
        used |= requested
        waiting += [fixtures[name] for name in requested]


def _functions(tree: ast.Module) -> dict[str, ast.FunctionDef]:
    return {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef)}


def _methods(checkout: Path, test: str) -> Iterator[ast.FunctionDef]:
    """Yield the methods of a test file's classes, and of those that it may inherit from."""
    helpers = (file for file in _imported_by(checkout, test) if file.startswith("tests/"))
    for file in (test, *helpers):
        for node in _tree(checkout / file).body:
            if isinstance(node, ast.ClassDef):
                yield from (method for method in node.body if isinstance(method, ast.FunctionDef))


def _is_automatic(function: ast.FunctionDef) -> bool:
    decorators = " ".join(map(ast.unparse, function.decorator_list))
    return function.name.startswith("pytest_") or "autouse=True" in decorators


def _takes_fixtures(function: ast.FunctionDef) -> bool:
    return function.name.startswith("test_") or bool(function.decorator_list)


@functools.cache
def _imported_by(checkout: Path, file: str) -> frozenset[str]:
    tree = _tree(checkout / file)
    if file.startswith("tests/") and not file.endswith(_CONFTEST):
        return frozenset(_files(checkout, ast.walk(tree)))
    return frozenset(_files(checkout, tree.body))


def _files(checkout: Path, nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the files that the import statements among ``nodes`` load, with their packages."""
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                yield from _files_of_module(checkout, package + alias.name)


@functools.cache
def _files_of_module(checkout: Path, module: str) -> tuple[str, ...]:
    names = module.split(".")
    candidates = (
        PurePosixPath(root, "/".join(names[:depth]) + suffix)
        for root in _PYTHON_PATH
        for depth in range(1, len(names) + 1)
        for suffix in (".py", "/__init__.py")
    )
    return tuple(str(file) for file in candidates if (checkout / file).is_file())


@functools.cache
def _tree(file: Path) -> ast.Module:
    """Parse a file. One with a mistake imports nothing here, and fails in the tests."""
    try:
        return ast.parse(file.read_bytes())
    except (FileNotFoundError, SyntaxError):
        return ast.Module([], [])
