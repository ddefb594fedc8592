"""The parts of `proa test --all` together include every test, and their results are kept."""

import os
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from benchmarks import parts as runner

from proa.cli import main

TESTS = Path(__file__).parents[1]
PARTS = tomllib.loads((TESTS / "parts.toml").read_text())
ENTRIES = [entry for part in PARTS.values() for entry in part]
SINGLE_TESTS = [entry for entry in ENTRIES if "::" in entry]
SPLIT_FILES = {TESTS / test.partition("::")[0] for test in SINGLE_TESTS}


def make_checkout(directory):
    """Make an empty commit, after which all files of the directory count as changes."""
    git = ["git", "-C", directory, "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for command in ("init", "commit --allow-empty --no-gpg-sign -m empty", "add ."):
        subprocess.run([*git, *command.split()], check=True)


def test_each_test_file_is_split_or_in_exactly_one_part():
    files = list(SPLIT_FILES)
    for path in (TESTS / entry for entry in ENTRIES if entry not in SINGLE_TESTS):
        files += path.rglob("test_*.py") if path.is_dir() else [path]
    assert sorted(files) == sorted(TESTS.rglob("test_*.py"))


def test_each_test_of_a_split_file_is_in_exactly_one_part():
    collect = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1"]
    output = subprocess.check_output([*collect, "-p", "no:cacheprovider", *SPLIT_FILES], text=True)
    collected = [line.removeprefix("tests/") for line in output.splitlines() if "::" in line]
    assert sorted(SINGLE_TESTS) == sorted(collected)


def test_an_unknown_part_is_refused_with_the_names_of_the_others(capsys, monkeypatch):
    monkeypatch.setattr("proa.cli.host.missing", lambda _: [])
    assert main.main(["test", "--part", "loud"]) == 2
    assert "quiet" in capsys.readouterr().err


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
@pytest.mark.parametrize(
    ("result", "commit", "changed", "counts"),
    [
        ("passed", "HEAD", "docs/code.md", True),
        ("passed", "HEAD", "tests/test_other.py", True),
        ("passed", "HEAD", "tests/test_boot.py", False),
        ("passed", "HEAD", "src/main.py", False),
        ("passed", "HEAD", "os/recipe.toml", False),
        ("passed", "0123abcd", "docs/code.md", False),
        ("failed", "HEAD", "docs/code.md", False),
    ],
)
def test_a_pass_counts_until_the_source_or_the_part_changes(
    tmp_path, monkeypatch, result, commit, changed, counts
):
    monkeypatch.setattr(runner, "CHECKOUT", tmp_path)
    monkeypatch.setattr(runner, "RESULTS", tmp_path / "parts.txt")
    (tmp_path / changed).parent.mkdir()
    (tmp_path / changed).touch()
    make_checkout(tmp_path)
    assert not runner.has_passed("boot", ["test_boot.py"])
    runner.save_result("boot", [result, "9", commit])
    assert runner.has_passed("boot", ["test_boot.py"]) is counts
    assert runner.has_passed("boot", ["test_boot.py::test_bios"]) is counts


# Like `proa test`, it needs some time after Ctrl-C to stop its machines.
SLOW_TO_STOP = """#!/bin/sh
trap 'sleep 1; echo stopped; exit 130' INT
echo started
while :; do sleep 0.1; done
"""


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_ctrl_c_lets_a_part_stop_its_machines_and_records_nothing(tmp_path):
    (tmp_path / "benchmarks/results").mkdir(parents=True)
    (tmp_path / "tests").mkdir()
    shutil.copy(runner.PARTS, tmp_path / "tests")
    program = shutil.copy(runner.__file__, tmp_path / "benchmarks")
    (tmp_path / "proa").write_text(SLOW_TO_STOP)
    (tmp_path / "proa").chmod(0o755)
    make_checkout(tmp_path)
    with subprocess.Popen(
        ["env", "--default-signal=INT", sys.executable, program, "boot", "update"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as running:
        assert running.stdout.readline() == "started\n"
        os.killpg(running.pid, signal.SIGINT)
        assert running.stdout.read() == "stopped\n"
    assert running.returncode == 130
    assert not (tmp_path / "benchmarks/results/parts.txt").exists()
