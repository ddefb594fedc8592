"""Add os/ to wheels and source archives, where proa.factory.system finds it.

It becomes a tar file, because installers lose symbolic links.
"""

from __future__ import annotations

import tarfile
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SystemFiles(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._work = tempfile.TemporaryDirectory()
        source = Path(self.root, "os")
        # Editable installations use the checkout. A source archive has the tar file already.
        if version == "editable" or not source.is_dir():
            return
        archive = Path(self._work.name, "files.tar")
        with tarfile.open(archive, "w") as tar:
            tar.add(source, "os", filter=_as_in_git)
        target = "proa/os" if self.target_name == "wheel" else "src/proa/os"
        for file in (archive, source / "recipe.toml"):
            build_data["force_include"][str(file)] = f"{target}/{file.name}"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._work.cleanup()


def _as_in_git(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.mode = 0o755 if entry.mode & 0o100 else 0o644
    entry.uid = entry.gid = entry.mtime = 0
    entry.uname = entry.gname = ""
    return entry
