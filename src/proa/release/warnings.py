"""Warn about a release that some machines cannot install, and about missing files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from proa.factory import previous_release, publish
from proa.progress import Report
from proa.release.repository import Repository
from proa.release.transfer.mirror import Pushed
from proa.release.workspace import Workspace
from proa.server.repository import listing
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable
from proa.wire.version import parse


def about_release(
    release: Path, version: str, repository: Repository, workspace: Workspace
) -> Iterator[str]:
    """Yield a warning for each feature that earlier releases have and this one lacks."""
    if previous := previous_release.loses_server(release, workspace.directory):
        yield (
            f"warning: the recipe of {previous} sets os.server, but that of {version} does not.\n"
            "  Machines without SERVER in their own update.conf cannot update from it."
        )
    yield from about_extensions(release, version, repository)
    previous, dropped = previous_release.dropped_variants(release, workspace.directory)
    if dropped:
        yield (
            f"warning: {previous} has the variant {', '.join(dropped)}, but {version} does not.\n"
            f"  Machines with this variant cannot update to {version}."
        )


def about_extensions(release: Path, version: str, repository: Repository) -> Iterator[str]:
    """Compare a release's extensions with those of the previous and of the running versions."""
    try:
        published = repository.list_releases().versions
    except UserError as error:
        if error.kind is not ErrorKind.REPOSITORY:
            raise
        return  # publishing replaces a repository that is lost, and reports any other problem
    older = [old for old in published if parse(old.version) < parse(version) and not old.withdrawn]
    present = set(publish.extensions(release))
    if all(present.issuperset(old.extensions) for old in older):
        return
    relevant = {older[-1].version, *repository.running_versions()}
    newest_with: dict[str, str] = {}
    for old in older:
        if old.version in relevant:
            newest_with |= dict.fromkeys(set(old.extensions) - present, old.version)
    for extension, origin in sorted(newest_with.items()):
        yield (
            printable(f"warning: {origin} has the extension {extension}, but {version} does not.")
            + f"\n  Machines that use it cannot update to {version}. To keep it, add it to "
            "os.extensions in the recipe, and build a new version."
        )


def report_lost_files(pushed: Pushed, report: Report) -> None:
    """Warn if a server still lacks published files after a push."""
    if pushed.incomplete:
        report(listing.lost_files_warning(pushed.incomplete))
