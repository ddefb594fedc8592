"""Install conda-forge's builds of programs that Debian lacks."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from proa.factory.debian import apt
from proa.wire.errors import ErrorKind, UserError


def install(packages: Sequence[str], target: Path, work: Path, *options: str) -> None:
    """Install packages in the new directory ``target``, with more options for micromamba.

    The downloads stay in ``work``.
    """
    if not shutil.which("micromamba"):
        message = f"the lab gets {packages[0]} from conda-forge, and needs micromamba for that"
        raise UserError(message, kind=ErrorKind.MISSING_PACKAGE)
    places = [f"--root-prefix={work}/conda", f"--prefix={target}"]
    command = ["micromamba", "create", "--yes", "--quiet", "--channel=conda-forge", *places]
    result = subprocess.run(
        [*command, *options, *packages], capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        raise UserError(f"cannot download {packages[0]}:\n{apt.tail(result.stderr)}")
