"""Edit and sign the targets metadata of a repository and its extensions."""

from __future__ import annotations

import copy
from collections.abc import Callable
from datetime import UTC, datetime

from tuf.api.metadata import Targets

from proa.factory.signing import storage
from proa.factory.signing.keys import roots
from proa.factory.signing.signer import next_metadata, sign_all
from proa.factory.signing.storage import State
from proa.progress import Progress, ignore
from proa.release.keys import Keys
from proa.release.transfer.mirror import retrying
from proa.release.workspace import Workspace, directory_of

Edit = Callable[[Targets, State], None]
"""Changes the next targets metadata. It also gets the repository's current state."""


class Editor:
    """Edits the metadata in a workspace. An empty ``extension`` means the system."""

    def __init__(self, workspace: Workspace, keys: Keys, progress: Progress) -> None:
        self.workspace = workspace
        self.keys = keys
        self._progress = progress
        self._passphrase = keys.passphrase  # reports an unreadable file before any change

    def state(self, extension: str) -> State | None:
        """Return the verified metadata, or None if nothing is published."""
        self.workspace.fetch(extension)
        directory = directory_of(self.workspace, extension)
        return storage.load_state(directory, roots(self.keys.directory))

    def change(self, extension: str, edit: Edit, *, revoking: bool = False) -> Targets:
        """Sign and publish an edit, and return the result. It may be called more than once.

        An edit that changes nothing is not signed, except when ``revoking`` a build machine's key.
        """
        return retrying(lambda: self._change(extension, edit, revoking), self._progress.warn)

    def _change(self, extension: str, edit: Edit, revoking: bool) -> Targets:
        self.workspace.fetch(extension)
        directory = directory_of(self.workspace, extension)
        trusted = roots(self.keys.directory)
        with storage.locked(directory, must_exist=True):
            state = storage.current_state(directory, trusted)
            targets = next_metadata(Targets, state)
            unchanged = copy.deepcopy(targets)
            edit(targets, state)
            if targets == unchanged and not revoking:
                return targets
            files = sign_all(
                targets,
                state,
                trusted,
                self.keys.directory,
                datetime.now(UTC),
                self.keys.lifetimes,
                self._passphrase,
                draft=self.workspace.signs_drafts,
                revoking=revoking,
            )
            storage.write_metadata(directory, files)
        self.workspace.push(extension, (), ignore)
        return targets
