"""The recovery key is private, and never replaces another one."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path

import pytest

from proa.install import recovery
from proa.wire.errors import UserError

NOW = datetime(2026, 12, 1, 10, 30, tzinfo=UTC)


def test_a_key_is_private_and_never_overwritten(tmp_path: Path) -> None:
    path = recovery.save("first", tmp_path, "web-1", NOW)
    assert path == tmp_path / "recovery-keys/web-1-20261201-103000.txt"
    assert path.stat().st_mode & 0o777 == 0o600
    with pytest.raises(UserError, match="cannot save the recovery key"):
        recovery.save("second", tmp_path, "web-1", NOW)
    assert path.read_text() == "first\n"


def test_a_hostname_cannot_choose_the_directory(tmp_path: Path) -> None:
    assert recovery.save("key", tmp_path, "../web", NOW).parent == tmp_path / "recovery-keys"
