"""Where a task reads and signs metadata: in a server's mirror, or in the repository itself.

Every change has the same three steps: ``fetch`` the current metadata, sign the next version in
``directory``, and ``push`` it. An empty ``extension`` means the repository of the system.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from proa.factory import publish
from proa.factory.signing import builder, sweep
from proa.progress import Report
from proa.release.transfer.directory import DirectoryLink
from proa.release.transfer.mirror import Pushed, prefix


class Workspace(Protocol):
    """A :class:`proa.release.transfer.mirror.Mirror`, or an :class:`InPlace`."""

    @property
    def directory(self) -> Path:
        """The directory with the layout of a repository."""

    @property
    def signs_drafts(self) -> bool:
        """Whether a server adds the snapshot and the timestamp to what is signed here."""

    def extensions(self) -> Sequence[str]:
        """Return the names of the published extensions."""

    def follow_roots(self) -> None:
        """Give a build machine's key directory the roots that the owner has published since."""

    def read_metadata(self, extension: str, name: str) -> bytes | None:
        """Return a published metadata file, unverified, or None if it does not exist."""

    def fetch(self, extension: str, *, restored: bool = False) -> None:
        """Bring the metadata up to date. Only that of a ``restored`` server may get older."""

    def provide_manifests(self, extension: str) -> None:
        """Make the manifests of all published releases available."""

    def provide_release(self, extension: str, name: str, report: Report, other: str = "") -> None:
        """Make the files available that a delta from a published release needs."""

    def lost(self, extension: str) -> set[str]:
        """Return the published files that a server has reported as missing."""

    def payload_file(self, release: Path, origin: str) -> Path | None:
        """Return where to keep a payload, so that an interrupted upload can resume."""

    def forget_payloads(self) -> None:
        """Remove the files of :meth:`payload_file`."""

    def push(self, extension: str, sources: Sequence[Path], report: Report) -> Pushed:
        """Publish what has been signed. Files that must be uploaded may be in ``sources``."""


@dataclass(frozen=True)
class InPlace:
    """The workspace of a directory. Signing publishes at once, so nothing is transferred."""

    directory: Path
    keys_dir: Path
    signs_drafts = False

    def extensions(self) -> list[str]:
        return sweep.extensions(self.directory)

    def follow_roots(self) -> None:
        builder.follow_roots(self.keys_dir, lambda name: self.read_metadata("", name))

    def read_metadata(self, extension: str, name: str) -> bytes | None:
        return DirectoryLink(self.directory).read(f"{prefix(extension)}metadata/{name}")

    def fetch(self, extension: str, *, restored: bool = False) -> None:
        pass

    def provide_manifests(self, extension: str) -> None:
        pass

    def provide_release(self, extension: str, name: str, report: Report, other: str = "") -> None:
        pass

    def lost(self, extension: str) -> set[str]:
        return set()

    def payload_file(self, release: Path, origin: str) -> None:
        return None

    def forget_payloads(self) -> None:
        pass

    def push(self, extension: str, sources: Sequence[Path], report: Report) -> Pushed:
        return Pushed()


def directory_of(workspace: Workspace, extension: str) -> Path:
    """Return the repository of the system or of an extension in a workspace."""
    return publish.part(workspace.directory, extension)
