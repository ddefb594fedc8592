"""Test updates with copies of the applications that the owner has deployed to the fleet.

The copies have the secrets of production, so the test machine cannot reach other hosts. One that
does not work this way is left out. It must not keep the fleet from getting security fixes.
"""

from __future__ import annotations

import time
from pathlib import Path

from proa import paths
from proa.autopilot import copies
from proa.deploy.bundle import Bundle
from proa.testbed.isolation import Isolation
from proa.testbed.trial import TrialMachine
from proa.wire import apps

# Each directory in `apps.COPIES` has these files.
TASK = "task.json"
FILES = "files.tar.gz"
_SUSPENDED = ".suspended"


def deploy_all(machine: TrialMachine, home: Path) -> list[str]:
    """Deploy the copies, and return a note for each."""
    directories = _directories(home)
    if not directories or not machine.image().has_apps:
        return []
    if reason := _why_suspended(home):
        return [f"without the applications: {reason}"]
    originals = [_read(directory) for directory in directories]
    return [result.note for result in copies.deploy_all(machine, originals, Isolation.MACHINE)]


def suspend(home: Path, reason: str) -> None:
    """Test without the copies for a day."""
    if _directories(home):
        (home / apps.COPIES / _SUSPENDED).write_text(reason)


def _why_suspended(home: Path) -> str:
    file = home / apps.COPIES / _SUSPENDED
    is_recent = file.exists() and time.time() - file.stat().st_mtime < 86400
    return file.read_text() if is_recent else ""


def _directories(home: Path) -> list[Path]:
    return [path.parent for path in paths.glob(home, f"{apps.COPIES}/[!.]*/{TASK}")]


def _read(directory: Path) -> tuple[apps.Task, Bundle]:
    task = apps.load_task((directory / TASK).read_bytes())
    return task, Bundle(directory / FILES, task.file_count, task.compose_files, task.env_files)
