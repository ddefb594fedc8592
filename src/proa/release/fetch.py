"""Download a published release."""

from __future__ import annotations

from pathlib import Path

from proa.progress import SILENT, Progress
from proa.release.keys import Keys
from proa.release.repository import Repository
from proa.release.transfer import fetch as download
from proa.release.transfer.fetch import Fetched


def fetch(
    version: str, out: Path, repository: Repository, keys: Keys, progress: Progress = SILENT
) -> Fetched:
    """Write a verified release to the directory ``out``, which appears when it is complete."""
    with progress.step(f"Fetching {version}") as step:
        source = download.Source(
            name=repository.name,
            link=repository.link,
            extensions=tuple(repository.extensions()),
            keys_dir=keys.directory,
        )
        fetched = download.fetch(source, version, out, repository.cache_dir, step.report)
        step.text = f"Fetched {version} from {repository.name}"
    if fetched.withdrawn:
        progress.warn(f"warning: {version} is withdrawn")
    return fetched
