"""``proa-server`` runs the commands for the server's database, and says where the others run."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from proa import paths
from proa.builtin_server.main import COMMANDS
from proa.factory import code

PROGRAM = "from proa.builtin_server.main import main; raise SystemExit(main())"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Return a function that runs the program with only the code that a release contains."""
    home = tmp_path_factory.mktemp("server")
    for file in code.of_machine() | code.of_server():
        copy = home / file.relative_to(paths.PACKAGE.parent)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    (home / paths.FLEET_FILE).write_text("damaged")
    environment = os.environ | {"PYTHONPATH": str(home), "PROA_HOME": str(home / "data")}

    def run(*arguments):
        command = [sys.executable, "-c", PROGRAM, *arguments]
        return subprocess.run(command, env=environment, cwd=home, capture_output=True, text=True)

    return run


def test_it_creates_a_token_and_ignores_a_fleets_directory(run):
    result = run("token", "create", "alice", "--scope", "admin", "--replace", "--json")
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["name"] == "alice"


def test_another_command_says_where_to_run_it(run):
    result = run("deploy", "--dry-run")
    assert result.returncode == 2
    assert "Run `proa deploy` on your computer" in result.stderr


def test_the_help_lists_the_commands(run):
    assert ", ".join(sorted(COMMANDS)) in " ".join(run("--help").stdout.split())
    assert run().returncode == 2
