"""The checkout passes all static checks."""

from __future__ import annotations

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
