"""The parts of `proa test --all` together include every test."""

import tomllib
from pathlib import Path

from proa.cli import main

TESTS = Path(__file__).parents[1]


def test_each_test_file_is_in_exactly_one_part():
    parts = tomllib.loads((TESTS / "parts.toml").read_text())
    files = []
    for part in parts.values():
        for path in map(TESTS.joinpath, part):
            files += path.rglob("test_*.py") if path.is_dir() else [path]
    assert sorted(files) == sorted(TESTS.rglob("test_*.py"))


def test_an_unknown_part_is_refused_with_the_names_of_the_others(capsys, monkeypatch):
    monkeypatch.setattr("proa.cli.host.missing", lambda _: [])
    assert main.main(["test", "--part", "loud"]) == 2
    assert "quiet" in capsys.readouterr().err
