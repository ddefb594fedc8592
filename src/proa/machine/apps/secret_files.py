"""The files that a declaration may name as its ``secrets``. They arrive only over SSH.

A machine keeps them from every good deployment, because the declaration may come later.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from pathlib import Path

from proa.machine.apps import declaration
from proa.machine.apps.store import App
from proa.machine.system import disk
from proa.wire.apps import MAX_SECRET_BYTES, Task

_FILE = "secrets.json"


def read(app: App) -> dict[str, bytes]:
    """Return the content of the kept files, by path."""
    stored = json.loads(disk.read(app.directory / _FILE) or "{}")
    return {path: base64.b64decode(content) for path, content in stored.items()}


def in_upload(app: App, task: Task, unpacked: Path) -> dict[str, bytes]:
    """Return the files of a task that the Compose file or the declaration names."""
    project = (unpacked / task.compose_files[0]).parent
    declared = declaration.read_all(app.system).get(app.name)
    contents = {}
    for path in (*task.named_files, *(declared[1].secrets if declared else ())):
        file = project / path
        is_sent = file.resolve().is_relative_to(unpacked.resolve()) and file.is_file()
        if is_sent and file.stat().st_size <= MAX_SECRET_BYTES:
            contents[path] = file.read_bytes()
    return contents


def keep(app: App, files: Mapping[str, bytes]) -> None:
    """Add files to the kept ones, or replace them."""
    kept = read(app)
    if not files.items() <= kept.items():
        merged = {**kept, **files}
        encoded = {path: base64.b64encode(content).decode() for path, content in merged.items()}
        app.write(_FILE, json.dumps(encoded))


def forget(app: App) -> None:
    """Delete all kept files."""
    app.system.files.remove(app.directory / _FILE)
