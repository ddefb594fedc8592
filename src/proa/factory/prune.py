"""Remove old releases from the signed metadata of a repository and its extensions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from tuf.api.metadata import Targets

from proa.factory.editor import Editor
from proa.factory.signing import retention
from proa.factory.signing.storage import State


@dataclass
class Selection:
    """The releases that are ``kept``, with the reasons, and the ``removed`` ones, oldest first."""

    kept: dict[str, list[str]] = field(default_factory=dict)
    removed: list[str] = field(default_factory=list)


def prune(
    editor: Editor,
    in_use: Mapping[str, Sequence[str]],
    newest: int,
    now: datetime,
    *,
    dry_run: bool = False,
) -> Selection:
    """Remove the releases that are neither ``in_use`` nor among the ``newest``.

    Their files stay until :func:`proa.factory.signing.sweep.sweep` deletes them.
    """
    selection = Selection()

    def edit_system(targets: Targets, _: State) -> None:
        selection.kept = retention.reasons_to_keep(targets, in_use, newest, now)
        selection.removed = [
            one for one in retention.published(targets) if one not in selection.kept
        ]
        retention.remove(targets, selection.removed, in_use)

    def edit_extension(targets: Targets, _: State) -> None:
        retention.remove(targets, retention.surplus_of_extension(targets, system), in_use)

    if (state := editor.state("")) is None:
        return selection
    if dry_run:
        edit_system(state.targets, state)
        return selection
    # The system comes first, so that no release lacks its extensions after an interruption.
    system = editor.change("", edit_system)
    for extension in editor.extensions():
        editor.change(extension, edit_extension)
    return selection
