"""Edit the targets metadata of a repository and its extensions, here or on a server."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from tuf.api.metadata import Targets

from proa.factory import publish
from proa.factory.progress import Report
from proa.factory.remote.mirror import Mirror, retrying
from proa.factory.signing import keys, storage, sweep
from proa.factory.signing.signer import DEFAULT_LIFETIMES, Lifetimes, next_metadata, sign_all
from proa.factory.signing.storage import State

# Changes the next targets metadata. It also gets the repository's current state.
Edit = Callable[[Targets, State], None]


@dataclass(frozen=True)
class Editor:
    """The server of ``mirror``, or else the directory ``local``. The extension "" is the system."""

    local: Path
    mirror: Mirror | None
    keys_dir: Path
    passphrase: bytes | None = None
    lifetimes: Lifetimes = DEFAULT_LIFETIMES
    report: Report = lambda _: None

    @property
    def directory(self) -> Path:
        return self.mirror.directory if self.mirror else self.local

    def extensions(self) -> list[str]:
        """Return the names of the published extensions."""
        if self.mirror:
            return list(self.mirror.destination.extensions)
        return sweep.extensions(self.local)

    def state(self, extension: str) -> State | None:
        """Return the verified metadata, or None if nothing is published."""
        if self.mirror:
            self.mirror.fetch(extension)
        part = publish.part(self.directory, extension)
        return storage.load_state(part, keys.roots(self.keys_dir))

    def read(self, extension: str, name: str) -> bytes | None:
        """Return a metadata file without verifying it, or None if it does not exist."""
        if self.mirror:
            return self.mirror.read_metadata(extension, name)
        file = publish.part(self.local, extension) / "metadata" / name
        return file.read_bytes() if file.is_file() else None

    def change(self, extension: str, edit: Edit, *, revoking: bool = False) -> Targets:
        """Sign and publish an edit, and return the result. It may be called more than once.

        An edit that changes nothing is not signed, except when ``revoking`` a build machine's key.
        """
        return retrying(lambda: self._change(extension, edit, revoking), self.report)

    def _change(self, extension: str, edit: Edit, revoking: bool) -> Targets:
        if self.mirror:
            self.mirror.fetch(extension)
        part, roots = publish.part(self.directory, extension), keys.roots(self.keys_dir)
        with storage.locked(part, must_exist=True):
            state = storage.current_state(part, roots)
            targets = next_metadata(Targets, state)
            unchanged = copy.deepcopy(targets)
            edit(targets, state)
            if targets == unchanged and not revoking:
                return targets
            files = sign_all(
                targets,
                state,
                roots,
                self.keys_dir,
                datetime.now(UTC),
                self.lifetimes,
                self.passphrase,
                draft=self.mirror is not None,
                revoking=revoking,
            )
            storage.write_metadata(part, files)
        if self.mirror:
            self.mirror.push(extension, (), lambda _: None)
        return targets
