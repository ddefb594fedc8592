"""A release with the update server runs it, although it contains only a part of Proa's code."""

import json
import os
import re

import pytest

from proa.builtin_server.main import COMMANDS
from proa.lab import releases
from proa.ssh import transfer
from support.nspawn import started

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

RECIPE = '[os]\nextends = "proa"\nupdate_server = true\n'
HOME = "/var/lib/proa-server"
URL = "http://127.0.0.1:7763"

# Prints each module that fails one of its imports, also one inside a function.
IMPORT_ALL = """
import ast, importlib, pathlib
root = pathlib.Path("/usr/lib/python3/dist-packages")
for file in root.glob("proa/**/*.py"):
    name = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
    importlib.import_module(name)
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import | ast.ImportFrom) and node.col_offset:
            try:
                exec(ast.unparse(node), {})
            except ImportError as error:
                print(error.name)
"""


@pytest.fixture(scope="module")
def first(site, tmp_path_factory):
    """Return the shell of a machine whose update server runs."""
    release = releases.provide(site, "1.0.7", print, RECIPE)
    with started(site, release, tmp_path_factory.mktemp("first") / "web") as (_, shell):
        shell.run(f"sudo mkdir -p {HOME}/keys/online")
        for name, file in transfer.files_in(site.keys / "online").items():
            shell.run(f"sudo tee {HOME}/keys/online/{name}", stdin=file.read_bytes())
        shell.run(f"sudo chown -R proa-server: {HOME} && sudo systemctl start proa-server")
        shell.run(f"curl -fsS --retry 50 --retry-delay 1 --retry-connrefused {URL}/healthz")
        yield shell


def test_each_import_works_with_the_libraries_of_the_image(first):
    lacking = first.run("python3 -I -", stdin=IMPORT_ALL.encode()).split()
    # tests/unit/factory/test_code.py says why these are never imported here.
    assert set(lacking) == {
        "proa.cli.watching.machine_empty",
        "proa.fleet",
        "proa.machine.kubernetes",
    }


def test_the_dashboard_has_its_templates_and_static_files(first):
    page = first.run(f"curl -fsSL {URL}/")
    static = re.findall(r'"(static/[^"]+)"', page)
    assert any(".css" in path for path in static)
    for path in static:
        assert first.run(f"curl -fsS '{URL}/{path}'"), path


def test_a_new_token_opens_the_api(first):
    command = "sudo proa-server token create alice --scope admin --replace --json"
    created = first.run(f"{command} 2> /dev/null")
    header = f"Authorization: Bearer {json.loads(created)['token']}"
    assert "alice" in first.run(f"curl -fsS -H '{header}' {URL}/api/v1/tokens")
    assert "alice" in first.run("sudo proa-server token list")


def test_a_backup_can_be_made_and_restored(first):
    first.run("sudo proa-server token create saved --scope view")
    assert "the online keys" in first.run(f"sudo proa-server backup {HOME}/proa.backup")
    copy = f"--db {HOME}/copy/server.db"
    others = f"--repo {HOME}/copy/repository --online-keys {HOME}/copy/online"
    first.run(f"sudo proa-server restore {HOME}/proa.backup {copy} {others}")
    assert "saved" in first.run(f"sudo proa-server token list {copy}")


def test_each_command_loads_and_the_others_say_where_to_run(first):
    for command in COMMANDS:
        assert f"usage: proa-server {command}" in first.run(f"sudo proa-server {command} --help")
    assert "on your computer" in first.run("sudo proa-server deploy 2>&1", check=False)
