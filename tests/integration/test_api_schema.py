"""Schemathesis finds no request for which the API and its OpenAPI document disagree."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from proa import paths
from support import nodes
from support.nodes import ROLLED_BACK

LOCK = Path(__file__).parents[1] / "schemathesis.lock"
SEED = os.environ.get("PROA_SEED") or "0"

CONFIG = """
[generation]
allow-x00 = false  # no parameter accepts it, and test_api.py tests that

# Names that exist, so that requests get beyond status 404.
[dictionaries]
channels.values = ["alpha", "beta"]
machines.values = ["m1", "m2", "m3"]
versions.values = ["1.0.0", "1.1.0", "1.2.0", "1.3.0"]

[parameters]
"path.channel" = {dictionary = "channels", probability = 0.7}
"query.machine" = {dictionary = "machines", probability = 0.7}
"body.machine" = {dictionary = "machines", probability = 0.7}
"body.version" = {dictionary = "versions", probability = 0.7}

# These reject some values for reasons that JSON Schema cannot express: a position that no page has
# returned, a label that cannot be printed, uses of a token that is not for enrolment, a chunk
# outside its file, a draft that was not uploaded, or a user of OpenID Connect without an address.
[[operations]]
include-operation-id = [
    "list_machines", "label_machine", "create_token", "upload", "submit_draft", "add_user",
    "label_machines", "remove_missing", "list_app_instances",
]
checks.positive_data_acceptance.expected-statuses = ["2xx", "404", "409", "422"]
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def schemathesis() -> Path:
    """Install it in the cache. It has too many dependencies for requirements.lock."""
    digest = hashlib.sha256(LOCK.read_bytes() + sys.version.encode()).hexdigest()[:16]
    directory = paths.cache_dir() / f"schemathesis-{digest}"
    if not (directory / "complete").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", directory], check=True)
        install = [
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-compile",
            "--require-hashes",
            "-r",
            LOCK,
        ]
        subprocess.run([directory / "bin/python", *install], check=True)
        (directory / "complete").touch()
    return directory / "bin/schemathesis"


def test_the_api_passes_all_checks(schemathesis, database, small_repository, tmp_path):
    repo = shutil.copytree(small_repository, tmp_path / "repository")
    with nodes.running(database, repo) as node:
        node.start_rollout(["m1", "m2", "m3"])
        node.check("m2", events=(ROLLED_BACK,))
        node.ok("POST", "/clusters", name="c")
        # It would find its own token in the list of tokens, and revoke or replace it.
        own = node.token.partition(".")[0]
        hook = f"""
import schemathesis

@schemathesis.hook
def before_call(context, case, kwargs):
    if (case.path_parameters or {{}}).get("token") in ("alice", "{own}"):
        case.path_parameters["token"] = "another"
    if isinstance(case.body, dict) and case.body.get("name") == "alice":
        case.body["name"] = "another"
"""
        (tmp_path / "hooks.py").write_text(hook)
        (tmp_path / "schemathesis.toml").write_text(CONFIG)
        options = ["--checks", "all", "--seed", SEED, "--max-examples", "20", "--no-shrink"]
        options += ["--header", f"Authorization: Bearer {node.token}", "--no-color"]
        done = subprocess.run(
            [schemathesis, "run", f"{node.url}/api/v1/openapi.json", *options],
            cwd=tmp_path,
            env=os.environ | {"SCHEMATHESIS_HOOKS": "hooks", "no_proxy": "*"},
            capture_output=True,
            text=True,
        )
        print(done.stdout, done.stderr)
        assert done.returncode == 0
        assert node.ok("GET", "/whoami") and "Traceback" not in node.log
        nodes.assert_counts_are_right(node)
