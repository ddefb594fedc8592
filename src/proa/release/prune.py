"""Remove old releases from the signed metadata, and delete their files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime

from tuf.api.metadata import Targets

from proa.factory.signing import retention
from proa.factory.signing.storage import State
from proa.progress import SILENT, Progress
from proa.release.editor import Editor
from proa.release.keys import Keys
from proa.release.repository import NoDatabase, Repository


@dataclass(frozen=True)
class PruneOptions:
    """What :func:`prune` keeps, besides the releases that are in use."""

    keep: int | None = None
    """How many of the newest releases stay. If it is set, a directory needs no database."""
    dry_run: bool = False
    """Change nothing."""


@dataclass
class PruneResult:
    """What :func:`prune` has done, or would do."""

    kept: dict[str, list[str]] = field(default_factory=dict)
    """The releases that stay, each with the reasons."""
    removed: list[str] = field(default_factory=list)
    """The removed releases, the oldest first."""
    freed: int = 0
    """The size of the deleted files in bytes."""


def prune(
    repository: Repository,
    keys: Keys,
    options: PruneOptions = PruneOptions(),
    progress: Progress = SILENT,
) -> PruneResult:
    """Remove the releases that are neither in use nor among the newest."""
    with repository.workspace(keys) as workspace:
        editor = Editor(workspace, keys, progress)
        with progress.announce("Looking for old releases"):
            try:
                in_use = repository.versions_in_use()
            except NoDatabase:
                if options.keep is None:
                    raise
                in_use = {}
            return remove_unused(repository, editor, in_use, options)


def remove_unused(
    repository: Repository,
    editor: Editor,
    in_use: Mapping[str, Sequence[str]],
    options: PruneOptions = PruneOptions(),
) -> PruneResult:
    """Prune a repository whose workspace is already open."""
    result = PruneResult()
    newest = options.keep or retention.NEWEST
    now = datetime.now(UTC)

    def edit_system(targets: Targets, _: State) -> None:
        result.kept = retention.reasons_to_keep(targets, in_use, newest, now)
        published = retention.published(targets)
        result.removed = [version for version in published if version not in result.kept]
        retention.remove(targets, result.removed, in_use)

    def edit_extension(targets: Targets, _: State) -> None:
        retention.remove(targets, retention.surplus_of_extension(targets, system), in_use)

    state = editor.state("")
    if options.dry_run:
        if state:
            edit_system(state.targets, state)
        return result
    if state:
        # The system comes first, so that no release lacks its extensions after an interruption.
        system = editor.change("", edit_system)
        for extension in editor.workspace.extensions():
            editor.change(extension, edit_extension)
    result.freed = repository.sweep(in_use)
    return result
