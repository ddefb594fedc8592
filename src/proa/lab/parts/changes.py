"""Find what has changed in a checkout, and the parts that this touches."""

from __future__ import annotations

import hashlib
import subprocess
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa.lab import prose
from proa.lab.parts import imports
from proa.lab.parts.catalog import Part, matches
from proa.wire.errors import ErrorKind, UserError

_DEFAULT_BASES = ("origin/main", "main", "HEAD")


@dataclass(frozen=True)
class Change:
    """How the working tree differs from the commit ``base``."""

    base: str
    files: tuple[str, ...]
    code: tuple[str, ...]
    """Those of the files that differ in more than comments, docstrings and layout."""


def since(checkout: Path, commit: str = "") -> Change:
    """Return what has changed since HEAD branched off ``commit``, by default off the main branch.

    Files that git does not track count, unless it ignores them.
    """
    base = _merge_base(checkout, commit)
    tracked = _listed(checkout, "diff", "-z", "--name-only", "--no-renames", base)
    files = sorted({*tracked, *_listed(checkout, "ls-files", "-z", "-o", "--exclude-standard")})
    code = [file for file in files if not _differs_only_in_prose(checkout, base, file)]
    return Change(base, tuple(files), tuple(code))


def touched(checkout: Path, parts: Sequence[Part], change: Change) -> list[Part]:
    """Return the parts that should run after a change."""
    return [
        part
        for part in parts
        if exercises_any(checkout, part, change.files if part.always else change.code)
    ]


def exercises_any(checkout: Path, part: Part, files: Collection[str]) -> bool:
    """Return whether a part lists one of these files, or has it in its test code."""
    if not files:
        return False
    if part.always or any(matches(file, part.paths) for file in files):
        return True
    return not imports.of_part(checkout, part, only_test_code=True).isdisjoint(files)


def digests(checkout: Path) -> dict[str, str]:
    """Return a digest of each file in the working tree. Without git, return none."""
    try:
        files = _listed(checkout, "ls-files", "-z", "-c", "-o", "--exclude-standard")
    except UserError:
        return {}
    existing = (
        file for file in files if (checkout / file).is_symlink() or (checkout / file).is_file()
    )
    return {file: _digest(checkout / file) for file in existing}


def _digest(path: Path) -> str:
    content = bytes(path.readlink()) if path.is_symlink() else path.read_bytes()
    return hashlib.sha256(b"%o %s" % (path.lstat().st_mode, content)).hexdigest()[:16]


def _merge_base(checkout: Path, commit: str) -> str:
    for candidate in [commit] if commit else _DEFAULT_BASES:
        answer = _git(checkout, "merge-base", "--end-of-options", candidate, "HEAD")
        if answer.returncode == 0:
            return answer.stdout.decode().strip()
    reason = answer.stderr.decode(errors="replace").strip() or "they have no common history"
    raise UserError(
        f"cannot compare this checkout with {candidate}: {reason}",
        hint="Name a commit or a branch after --changed, or choose parts with --part.",
        kind=ErrorKind.USAGE,
    )


def _differs_only_in_prose(checkout: Path, base: str, file: str) -> bool:
    if not file.endswith(".py") or not (checkout / file).is_file():
        return False
    old = _git(checkout, "cat-file", "blob", f"{base}:{file}")
    new = prose.digest_without(file, (checkout / file).read_bytes())
    return old.returncode == 0 and prose.digest_without(file, old.stdout) == new


def _listed(checkout: Path, *arguments: str) -> list[str]:
    answer = _git(checkout, *arguments)
    if answer.returncode:
        raise UserError(f"git {arguments[0]} failed: {answer.stderr.decode(errors='replace')}")
    return answer.stdout.decode(errors="surrogateescape").split("\0")[:-1]


def _git(checkout: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    # The tests run as root, in the checkout of another user.
    command = ["git", "-c", f"safe.directory={checkout}", "-C", str(checkout), *arguments]
    try:
        return subprocess.run(command, capture_output=True, check=False)
    except FileNotFoundError:
        raise UserError(
            "git is not installed", hint="Install it.", kind=ErrorKind.MISSING_PACKAGE
        ) from None
