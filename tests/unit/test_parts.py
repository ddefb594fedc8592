"""tests/parts.toml has every test and every source file, and agrees with what the tests import."""

import functools
import subprocess
import sys
from pathlib import Path

import pytest

from proa.lab.parts import catalog, changes, imports

CHECKOUT = Path(__file__).parents[2]
PARTS = catalog.load(CHECKOUT)
ENTRIES = [entry for part in PARTS for entry in part.tests]
SINGLE_TESTS = [entry for entry in ENTRIES if "::" in entry]
SPLIT_FILES = {CHECKOUT / test.partition("::")[0] for test in SINGLE_TESTS}


@functools.cache
def code_of(part):
    return imports.of_part(CHECKOUT, part, only_test_code=True)


def files_below(*directories):
    paths = (path for directory in directories for path in (CHECKOUT / directory).rglob("*"))
    files = (path for path in paths if not path.is_dir() and path.suffix != ".pyc")
    return [file.relative_to(CHECKOUT).as_posix() for file in files]


def touched_by(file):
    change = changes.Change("HEAD", (file,), (file,))
    return {part.name for part in changes.touched(CHECKOUT, PARTS, change)}


def test_each_test_file_is_split_or_in_exactly_one_part():
    files = list(SPLIT_FILES)
    for path in (CHECKOUT / entry for entry in ENTRIES if entry not in SINGLE_TESTS):
        files += path.rglob("test_*.py") if path.is_dir() else [path]
    assert sorted(files) == sorted((CHECKOUT / "tests").rglob("test_*.py"))


def test_machine_tests_load_and_each_of_a_split_file_is_in_exactly_one_part():
    """`proa test` loads only a few of them, and would not notice a broken import."""
    collect = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1"]
    files = SPLIT_FILES | set((CHECKOUT / "tests/machine").rglob("test_*.py"))
    result = subprocess.run(
        [*collect, "-p", "no:cacheprovider", *files], text=True, stdout=subprocess.PIPE
    )
    assert result.returncode == 0, result.stdout.partition(" ERRORS ")[2]
    tests = (line for line in result.stdout.splitlines() if "::" in line)
    split = [test for test in tests if CHECKOUT / test.partition("::")[0] in SPLIT_FILES]
    assert sorted(SINGLE_TESTS) == sorted(split)


def test_each_part_lists_what_its_tests_import():
    unlisted = {
        part.name: part.unlisted(imports.of_part(CHECKOUT, part) - code_of(part))
        for part in PARTS
        if not part.always
    }
    assert {name: files for name, files in unlisted.items() if files} == {}


def test_each_source_file_belongs_to_a_part():
    """That every change touches the unit tests does not count."""
    patterns = {pattern for part in PARTS for pattern in part.paths}
    imported = {file for part in PARTS if not part.always for file in code_of(part)}
    imported |= {file for part in PARTS for file in code_of(part) if file.startswith("tests/")}
    others = (file for file in files_below("src", "os", "tests/support") if file not in imported)
    assert [file for file in others if not catalog.matches(file, patterns)] == []


def test_each_path_exists():
    files = [*files_below("src", "os", "tests", "docs"), *(p.name for p in CHECKOUT.iterdir())]
    patterns = {pattern for part in PARTS for pattern in (*part.paths, *part.shared)}
    assert [p for p in patterns if not any(catalog.matches(file, [p]) for file in files)] == []


def test_a_change_of_the_documentation_touches_only_the_unit_tests():
    assert touched_by("docs/code.md") == {"unit"}


def test_a_change_of_the_dashboard_touches_only_the_server():
    file = "src/proa/server/web/dashboard/static/style.css"
    assert touched_by(file) == {"unit", "unit-server", "server"}


def test_a_change_of_kubernetes_touches_only_its_parts():
    own = {part.name for part in PARTS if part.name.startswith("kubernetes")}
    assert touched_by("src/proa/machine/kubernetes/model.py") == {"unit", *own}


@pytest.mark.parametrize(
    ("file", "user", "other"),
    [
        ("src/proa/cli/start/deploy.py", "deploy", "boot"),
        ("tests/support/faulty_cluster.py", "random-faults", "cluster"),
        ("tests/support/postgres.py", "server", "apps"),  # through a fixture of conftest.py
        ("src/proa/lab/tours/data.py", "data-tour", "deploy"),
    ],
)
def test_a_change_touches_the_parts_that_use_the_file(file, user, other):
    assert touched_by(file) & {user, other} == {user}


def test_a_change_of_conftest_touches_all_parts():
    assert touched_by("tests/conftest.py") == {part.name for part in PARTS}
