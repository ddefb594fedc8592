"""Transfer files to and from a repository on this computer, as if it were on a server."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from proa import paths
from proa.factory import atomic
from proa.factory.signing.errors import damaged
from proa.progress import ignore
from proa.release.transfer.transport import OnBytes
from proa.wire.publication import UPLOADS


@dataclass(frozen=True)
class DirectoryLink:
    """The methods of :class:`proa.release.transfer.transport.Link` for a directory."""

    repository: Path

    def upload(self, source: Path, sha256: str, progress: OnBytes = ignore) -> None:
        (self.repository / UPLOADS).mkdir(parents=True, exist_ok=True)
        (self.repository / UPLOADS / sha256).unlink(missing_ok=True)  # it may be a link
        shutil.copyfile(source, self.repository / UPLOADS / sha256)
        progress(source.stat().st_size)

    def has(self, path: str) -> bool:
        return paths.is_file(self.repository / path)

    def read(self, path: str) -> bytes | None:
        return (self.repository / path).read_bytes() if self.has(path) else None

    def download(self, path: str, file: Path, size: int, sha256: str, progress: OnBytes) -> None:
        def accept(copied: atomic.Digest) -> None:
            if copied.sha256 != sha256:
                raise damaged(source, "its content does not match the signed sha256")

        source = self.repository / path
        file.parent.mkdir(parents=True, exist_ok=True)
        atomic.copy(source, file, accept=accept)
        progress(size)
