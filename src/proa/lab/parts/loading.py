"""Find the files of a checkout that a run has imported, in pytest and in the programs it started.

Python saves the bytecode of each module that it imports below PYTHONPYCACHEPREFIX. A run gets an
empty directory for that, so no program needs a hook. Test machines are not covered: they have
their own, precompiled copy of the code.
"""

from __future__ import annotations

import sys
import sysconfig
from pathlib import Path


def prepare(bytecode: Path, checkout: Path) -> dict[str, str]:
    """Return the environment in which Python saves the checkout's bytecode below ``bytecode``."""
    libraries = {Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib")}
    for library in libraries if sys.pycache_prefix else ():
        # To compile these again would take longer than some parts.
        is_nested = not libraries.isdisjoint(library.parents)
        if not is_nested and not library.is_relative_to(checkout):
            usual = _below(Path(sys.pycache_prefix or ""), library)
            usual.mkdir(parents=True, exist_ok=True)
            _below(bytecode, library).parent.mkdir(parents=True, exist_ok=True)
            _below(bytecode, library).symlink_to(usual)
    return {"PYTHONPYCACHEPREFIX": str(bytecode), "PYTHONDONTWRITEBYTECODE": ""}


def loaded(bytecode: Path, checkout: Path) -> list[str]:
    """Return the files that were imported in that environment."""
    top = _below(bytecode, checkout)
    sources = {
        file.relative_to(top).with_name(f"{file.name.partition('.')[0]}.py").as_posix()
        for directory in ("src", "tests", "benchmarks")
        for file in (top / directory).rglob("*.pyc")
    }
    return sorted(sources)


def _below(prefix: Path, path: Path) -> Path:
    return prefix / path.relative_to("/")
