"""Keep the credentials for an application's backups on this computer.

``backups/APP.password`` has the password alone, for the owner and for ``restic --password-file``.
``backups/APP.json`` has the repositories with all credentials, so that an empty machine needs no
more than the application's name.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from proa import paths
from proa.wire import app_backups
from proa.wire.app_backups import PASSWORD
from proa.wire.errors import UserError


@dataclass(frozen=True)
class Vault:
    """The credentials of an application's backups on this computer."""

    home: Path
    app: str

    @property
    def password_file(self) -> Path:
        return self.home / "backups" / f"{self.app}.password"

    @property
    def _file(self) -> Path:
        return self.password_file.with_suffix(".json")

    def last_repository(self) -> str:
        return next(reversed(_read(self._file)), "")

    def keys(self, repository: str) -> dict[str, str]:
        """Return the credentials for a repository, which another application may have used first.

        For a new repository, that is only the application's password.
        """
        for file in (self._file, *paths.glob(self._file.parent, "*.json")):
            if credentials := _read(file).get(repository):
                return app_backups.as_keys(repository, credentials)
        if paths.exists(self.password_file):
            return app_backups.as_keys("", {PASSWORD: self.password_file.read_text().strip()})
        return {}

    def keep(self, repository: str, credentials: Mapping[str, str]) -> bool:
        """Store what has opened a repository. Return whether its password is new here."""
        known = _read(self._file)
        known.pop(repository, None)
        _write(self._file, json.dumps({**known, repository: dict(credentials)}, indent=1))
        text = f"{credentials[PASSWORD]}\n"
        if paths.exists(self.password_file):
            earlier = self.password_file.read_text()
            if earlier == text:
                return False
            _write(Path(f"{self.password_file}.{time.time_ns()}"), earlier)  # none is ever lost
        _write(self.password_file, text)
        return True


def _read(file: Path) -> dict[str, dict[str, str]]:
    try:
        return dict(json.loads(file.read_text()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError):
        hint = f"move it away; the password is also in {file.with_suffix('.password')}"
        raise UserError(f"{file} is damaged", hint=hint) from None


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as stream:
        stream.write(text)
        stream.flush()
        os.fsync(descriptor)
    temporary.replace(file)
