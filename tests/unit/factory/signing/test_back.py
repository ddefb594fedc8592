"""Test the owner's permission to go back, with ``proa repo`` and ``proa publish``."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from proa.cli.main import main
from proa.factory.signing import repository
from proa.wire import back
from support.releases import make_release


def proa(*arguments: str | Path) -> int:
    return main(list(map(str, arguments)))


def publish(home: Path, version: str, *options: str) -> int:
    return proa("publish", make_release(home / version, version), "--no-payloads", *options)


def allowed(home: Path) -> dict[str, tuple[str, ...]]:
    return {name: way.to for name, way in repository.ways_back(home / "repository").items()}


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PROA_HOME", str(tmp_path))
    assert proa("keys", "init") == 0
    for version in ("1.0.0", "1.1.0", "1.2.0", "1.9.0", "1.10.0"):
        assert publish(tmp_path, version) == 0
    return tmp_path


def test_the_default_is_the_last_three_versions_for_30_days(
    home: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert proa("repo", "allow-back", "1.10.0") == 0
    capsys.readouterr()
    assert proa("repo", "list") == 0
    assert "on 1.10.0 may return to 1.9.0 or 1.2.0 or 1.1.0 until" in capsys.readouterr().out
    assert proa("repo", "list", "--json") == 0
    until = json.loads(capsys.readouterr().out)["back"]["1.10.0"]["until"]
    assert until.endswith("Z")
    assert (datetime.fromisoformat(until) + timedelta(hours=1) - datetime.now(UTC)).days == 30


def test_a_permission_lasts_until_it_is_revoked(home: Path) -> None:
    assert proa("repo", "withdraw", "1.2.0") == 0
    assert proa("repo", "allow-back", "1.2.0", "--to", "1.0.0") == 0
    assert proa("repo", "resign") == proa("repo", "withdraw", "1.1.0") == 0
    assert publish(home, "2.0.0", "--allow-back") == 0
    assert allowed(home) == {"1.2.0": ("1.0.0",), "2.0.0": ("1.10.0", "1.9.0", "1.0.0")}
    assert proa("repo", "allow-back", "1.2.0", "--revoke") == 0
    assert list(allowed(home)) == ["2.0.0"]


def test_a_permission_needs_published_versions_in_the_right_order(home: Path) -> None:
    for arguments in ("3.0.0", "x", "1.0.0", "1.1.0 --to 1.2.0", "1.1.0 --to x", "1.1.0 --revoke"):
        assert proa("repo", "allow-back", *arguments.split()) == 7
    assert allowed(home) == {}


@pytest.mark.parametrize(
    "entry",
    [1, {}, {"to": "1.0.0", "until": "2030-01-01T00:00:00Z"}, {"to": [], "until": "2030-01-01"}],
)
def test_an_invalid_permission_is_ignored(entry: object) -> None:
    assert back.load({back.FIELD: {"1.1.0": entry}}) == back.load({back.FIELD: entry}) == {}
