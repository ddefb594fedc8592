"""``proa init`` writes files that the other commands accept."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from proa import paths
from proa.autopilot import settings
from proa.cli import main
from proa.factory import recipe
from proa.machine.cloudconfig import seed

KEY = 'ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl jü: "a" #b'


def test_the_cloud_config_has_the_users_key(proa):
    Path("home/.ssh").mkdir(parents=True)
    Path("home/.ssh/id_ed25519.pub").write_text(f"{KEY}\r\n")
    assert proa("init a/b").err == ""
    assert proa("config validate --strict a/b/cloud-config.yaml").status == 0
    assert seed.authorized_keys(seed.read(Path("a/b/cloud-config.yaml"), print)) == [KEY]


def test_the_files_are_valid_without_a_key_and_a_server(proa):
    assert "found no SSH key" in proa("init").err
    assert proa("config validate --strict cloud-config.yaml").status == 0
    file = Path("recipe.toml")
    assert recipe.load(file).update_server
    file.write_text(file.read_text().replace("update_server = true", ""))
    assert recipe.load(file) == recipe.load(recipe.DEFAULT)
    assert settings.load(Path("autopilot.toml")).channel == "stable"


def test_the_examples_in_comments_work(proa):
    proa("init")
    file = Path("recipe.toml")
    file.write_text(re.sub(r"(?m)^# (?=\w+ = |\[)", "", file.read_text()))
    assert recipe.load(file).files[-1].content == "vm.swappiness = 10\n"


def test_the_commands_in_the_readme_exist(proa):
    proa("init")
    for line in re.findall(r"(?m)^proa ([^#\n]*)", Path("README.md").read_text()):
        assert main._parser(line.split()).parse_args(line.split())


@pytest.mark.parametrize("end", ["", "/", "/v1/update", "/v1/update/"])
def test_the_recipe_has_the_servers_url(proa, end):
    proa(f"init --server https://example.org:8443{end}")
    assert recipe.load(Path("recipe.toml")).server == "https://example.org:8443/v1/update/"


@pytest.mark.parametrize(
    "option",
    [
        "--server example.org",
        '--server http://a"b',
        "--ssh-key no",
        "--ssh-key private",
        "--source p.whl",
        "--github --source proa",
        "--github --source /tmp/p.whl",
        "--github --source git+https://me:secret@a.example/p",
    ],
)
def test_a_wrong_option_writes_nothing(proa, option):
    Path("private").write_text("-----BEGIN OPENSSH PRIVATE KEY-----\n")
    assert proa(f"init mine {option}").status
    assert not Path("mine").exists()


def test_existing_files_are_kept(proa):
    Path("recipe.toml").write_text("mine")
    Path("README.md").symlink_to("elsewhere")
    assert "Kept recipe.toml" in proa("init").out
    assert Path("recipe.toml").read_text() == "mine"
    assert not Path("elsewhere").exists()
    assert Path(".gitignore").exists()


WORKFLOWS = Path(".github/workflows")
REQUIREMENTS = Path(".github/proa/requirements.txt")


@pytest.mark.parametrize(
    "source", ["git+https://a.example/proa.git@1a2b", "./vendor/p-1.whl", "https://a.example/p.whl"]
)
def test_workflows_can_be_added_later(proa, source):
    proa("init")
    Path("recipe.toml").write_text("mine")
    assert "PyPI" not in proa(f"init --github --source {source}").err
    assert (Path("recipe.toml").read_text(), len(list(WORKFLOWS.iterdir()))) == ("mine", 2)
    assert REQUIREMENTS.read_text().endswith(f"\n{source}\n")
    assert "write other.whl into" in proa("init --github --source other.whl").err


def test_without_a_source_the_workflows_install_nothing(proa):
    assert f"where to install Proa from into {REQUIREMENTS}" in proa("init --github").err
    Path("bin").mkdir()
    Path("bin/grep").symlink_to(shutil.which("grep"))
    done = subprocess.run(
        [shutil.which("bash"), ".github/proa/install.sh"], env={"PATH": "bin"}, capture_output=True
    )
    assert (done.returncode, done.stdout[:7]) == (1, b"::error")


def test_a_directory_inside_a_repository_gets_a_warning(proa):
    Path(".git").mkdir()
    assert "GitHub runs only" in proa("init os --github").err
    assert "GitHub runs only" not in proa("init --github").err


def test_pull_requests_get_no_secrets_and_no_workflow_can_write(proa):
    proa("init --github")
    assert "secrets." not in (WORKFLOWS / "proa-changes.yml").read_text()
    for file in WORKFLOWS.iterdir():
        assert yaml.safe_load(file.read_text())["permissions"] == {"contents": "read"}


@pytest.fixture(scope="module")
def linters():
    """Return a PATH with actionlint and shellcheck: those of this host, or conda-forge's."""
    prefix, names = paths.cache_dir() / "actionlint", ("actionlint", "shellcheck")
    path = f"{os.environ['PATH']}:{prefix}/bin"
    if not all(shutil.which(name, path=path) for name in names):
        if not shutil.which("micromamba"):
            pytest.skip("needs actionlint and shellcheck, or micromamba")
        create = ["micromamba", "create", "--yes", "--quiet", "-c", "conda-forge", "-p", prefix]
        subprocess.run([*create, *names], check=True)
    return path


@pytest.mark.slow
def test_actionlint_and_shellcheck_accept_the_workflows(linters, proa):
    proa("init --github")
    for command in (
        ["actionlint", *WORKFLOWS.iterdir()],
        ["shellcheck", ".github/proa/install.sh"],
    ):
        subprocess.run(command, env={"PATH": linters}, check=True)
