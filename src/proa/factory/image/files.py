"""Write the files of a recipe into the tree of a system or of an extension."""

from __future__ import annotations

import fnmatch
import lzma
import shutil
import tarfile
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, cast

from proa.factory.debian import store
from proa.factory.debian.lock import LockedFile
from proa.factory.recipe_files import ExtraFile, File, SourceFile, fill_in
from proa.factory.upstream import fetch, locking
from proa.wire.architecture import Architecture
from proa.wire.errors import UserError


@dataclass(frozen=True)
class Sources:
    """The locked files for one architecture, and the store that has them."""

    target: Architecture
    locked: Sequence[LockedFile] = ()
    store: Path = Path()

    def entries(self, files: Iterable[File]) -> list[LockedFile]:
        """Return the entries of the lock that some files come from."""
        file_entries = (self._entry(file) for file in files if isinstance(file, SourceFile))
        return list(dict.fromkeys(file_entries))

    def write(self, files: Iterable[File], tree: Path) -> None:
        for file in files:
            path = tree / file.path.lstrip("/")
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.is_symlink():  # it may lead to a file of the build machine
                path.unlink()
            if isinstance(file, ExtraFile):
                path.write_text(file.content)
            else:
                self._copy(file, path)
            path.chmod(file.mode)

    def _entry(self, file: SourceFile) -> LockedFile:
        entry = locking.find(self.locked, file, self.target)
        if entry is None:
            raise UserError(f"the lock was made without {file.path}")
        return entry

    def _copy(self, file: SourceFile, path: Path) -> None:
        entry = self._entry(file)
        kept = store.file_path(self.store, entry.sha256)
        if not file.member:
            shutil.copyfile(kept, path)
            return
        try:
            _extract(kept, fill_in(file.member, self.target), path)
        except (tarfile.TarError, lzma.LZMAError, zlib.error, EOFError):
            raise UserError(f"{entry.origin} is not a tar archive, or is damaged") from None
        except ValueError as error:
            raise UserError(f"cannot take {file.path} from {entry.origin}: {error}") from None


def _extract(archive: Path, pattern: str, path: Path) -> None:
    """Copy the content of one file. Nothing else of the archive reaches the disk."""
    with tarfile.open(archive) as tar:
        members = {member.name.removeprefix("./"): member for member in tar if member.isfile()}
        names = fnmatch.filter(members, pattern)
        if len(names) != 1:
            examples = ", ".join(map(repr, list(names or members)[:5]))
            raise ValueError(f"{len(names)} files match {pattern!r}; it has {examples}")
        if members[names[0]].size > fetch.MAX_FILE_BYTES:
            raise ValueError(f"{pattern!r} has more than {fetch.MAX_FILE_BYTES >> 20} MiB")
        with cast(IO[bytes], tar.extractfile(members[names[0]])) as member, path.open("wb") as out:
            shutil.copyfileobj(member, out)
