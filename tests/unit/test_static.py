"""The checkout passes all static checks."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from proa import paths

CHECKOUT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    "command",
    [
        ("-m", "mypy", f"--cache-dir={paths.cache_dir()}/mypy"),
        ("-m", "ruff", "check", "--no-cache", ".", "proa"),
        ("-m", "ruff", "format", "--no-cache", "--check", ".", "proa"),
        ("-c", "from importlinter.cli import lint_imports_command as c; c()", "--no-cache"),
    ],
    ids=("mypy", "ruff check", "ruff format", "import-linter"),
)
def test_check(command: tuple[str, ...]) -> None:
    done = subprocess.run(
        [sys.executable, *command], cwd=CHECKOUT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)


@pytest.mark.parametrize(
    ("package", "pattern", "modules"),
    [
        (
            "",
            r"fcntl\.(flock|lockf)|from fcntl import",
            # The last one runs in a container, without Proa.
            {"file_locks.py", "machine/system/file_locks.py", "lab/services/ledger/app/files.py"},
        ),
        ("", r"\nReport\b.*= Callable", {"progress.py", "machine/system/progress.py"}),
        (
            "machine",
            r'docker\.sock\b|(\[|output\(|\*\()\s*("--", )?"docker", (?!"docker-)',
            {"machine/system/docker.py"},
        ),
    ],
    ids=("file locks", "progress", "Docker"),
)
def test_each_side_has_one_module_for(package: str, pattern: str, modules: set[str]) -> None:
    files = (paths.PACKAGE / package).rglob("*.py")
    users = (file for file in files if re.search(pattern, file.read_text()))
    assert {str(file.relative_to(paths.PACKAGE)) for file in users} == modules
