"""Copy the project's files into an application's writable mounts, without touching its data."""

from __future__ import annotations

from pathlib import Path

from proa.machine.apps import trees
from proa.machine.apps.errors import Reporter
from proa.machine.apps.store import App, Revision


def follow(app: App, revision: Revision, reporter: Reporter) -> None:
    """Update the writable mounts in which the application has changed no deployed file."""
    state = app.state()
    kept = app.revisions()
    # The revisions whose files may be in the mounts now.
    present = [other for other in kept if other.number in (state.current, state.trial)]
    for path, name in revision.seeds.items():
        tree = app.trees / name
        copy = app.data / path
        earlier = _trees(app, present, path)
        is_placed = bool(state.current) and len(earlier) == len(present)
        if is_placed and set(earlier) == {tree} and copy.exists():
            continue
        changed = trees.conflict(copy, tree, {tree, *_trees(app, kept, path)})
        if changed is not None:
            if not revision.verdict:  # and not in a rollback
                reporter.note(
                    f"the application has changed {Path(path, changed)}, so {path} counts as data"
                    " and your changes were not copied; mount the files that you edit with :ro"
                )
            continue
        trees.follow(copy, tree, app.directory, earlier=earlier if is_placed else ())
        later = [other for other in present if other.number > revision.number]
        for undone in _trees(app, later, path):
            trees.remove_added(copy, undone, tree)


def _trees(app: App, revisions: list[Revision], path: str) -> list[Path]:
    return [app.trees / revision.seeds[path] for revision in revisions if path in revision.seeds]
