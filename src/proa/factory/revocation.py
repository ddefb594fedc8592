"""Revoke the key of a build machine, without approving what a thief has signed with it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tuf.api.metadata import Targets

from proa.factory.editor import Editor
from proa.factory.signing import drafts, keys, review
from proa.factory.signing.review import Change, Signed
from proa.factory.signing.storage import State
from proa.factory.signing.targets import withdrawn_versions
from proa.wire.publication import Revision


@dataclass(frozen=True)
class Finding:
    """What one signature has changed. ``extension`` is empty for the system.

    If it is not ``exact``, the older metadata is gone, and some of the changes were made earlier.
    """

    time: datetime
    extension: str
    changes: tuple[str, ...]
    exact: bool


@dataclass
class Revocation:
    """Reviews the changes ``since`` a time, and then publishes the root that lacks the key."""

    editor: Editor
    revisions: Callable[[], Sequence[Revision]]
    since: datetime | None
    _reviewed: dict[str, int] = field(default_factory=dict)
    _files: dict[tuple[str, int], bytes] = field(default_factory=dict)

    def review(self) -> list[Finding]:
        """Return what the key has changed, the oldest first."""
        found = []
        for extension in ("", *self.editor.extensions()):
            if (state := self.editor.state(extension)) is None:
                continue
            self._reviewed[extension] = state.targets.version
            for change in filter(self._is_recent, self._changes(extension, state)):
                phrases = tuple(drafts.changes(change.old, change.new))
                exact = change.new.version == 1 or change.old.targets != {}
                found += [Finding(change.written, extension, phrases, exact)] if phrases else []
        return sorted(found, key=lambda one: one.time)

    @property
    def has_repository(self) -> bool:
        """Return whether :meth:`review` has found anything published."""
        return bool(self._reviewed)

    def history_start(self) -> datetime | None:
        """Return when the oldest revision was written, or None if it is the first one."""
        own = (one for one in self.revisions() if not one.extension)
        oldest = min(own, key=lambda one: one.version, default=None)
        return oldest.written if oldest and oldest.version > 1 else None

    def publish(self, *, undo: bool) -> list[Finding]:
        """Sign each part of the repository with the newest root. Return what this has undone.

        Changes that were made after the review are always undone.
        """
        undone: dict[str, Finding] = {}
        withdrawn: Collection[str] = ()

        def edit(extension: str, targets: Targets, state: State) -> None:
            changes = [
                change
                for change in self._changes(extension, state)
                if change.new.version > self._reviewed[extension]
                or (undo and self._is_recent(change))
            ]
            review.drop_unknown(targets)
            review.undo(targets, changes, withdrawn)
            phrases = tuple(drafts.changes(state.targets, targets))
            undone[extension] = Finding(datetime.now(UTC), extension, phrases, exact=True)

        # The system comes first. As soon as it has the new root, a server rejects the key.
        for extension in self._reviewed:
            signed = self.editor.change(
                extension, functools.partial(edit, extension), revoking=True
            )
            withdrawn = withdrawn if extension else withdrawn_versions(signed)
        return [one for one in undone.values() if one.changes]

    def _is_recent(self, change: Change) -> bool:
        return self.since is None or change.written >= self.since

    def _changes(self, extension: str, state: State) -> list[Change]:
        roots = [root.signed for root in keys.roots(self.editor.keys_dir)]
        suspects = review.suspect_keys(roots, state.root)
        return review.changes_by(suspects, self._history(extension, state))

    def _history(self, extension: str, state: State) -> Iterator[Signed]:
        """Yield the revisions with valid signatures. The current one is always the last."""
        roots = [root.signed for root in keys.roots(self.editor.keys_dir)]
        times = {one.version: one.written for one in self.revisions() if one.extension == extension}
        for number in sorted(number for number in times if number < state.targets.version):
            if (extension, number) not in self._files:
                data = self.editor.read(extension, f"{number}.targets.json")
                self._files[extension, number] = data or b""
            targets, signers = drafts.read_revision(self._files[extension, number], roots)
            if signers and targets.version == number:
                yield Signed(targets, signers, times[number])
        written = times.get(state.targets.version, datetime.now(UTC))
        yield Signed(state.targets, state.signers, written)
