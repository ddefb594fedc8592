"""``proa init`` writes files that the other commands accept."""

import re
from pathlib import Path

import pytest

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
    assert recipe.load(Path("recipe.toml")) == recipe.load(recipe.DEFAULT)


def test_the_examples_in_comments_work(proa):
    proa("init")
    file = Path("recipe.toml")
    file.write_text(re.sub(r"(?m)^# (?=\w+ = |\[)", "", file.read_text()))
    assert recipe.load(file).files[-1].content == "vm.swappiness = 10\n"


def test_the_commands_in_the_readme_exist(proa):
    proa("init")
    for line in re.findall(r"(?m)^proa (.*--[^#\n]*)", Path("README.md").read_text()):
        assert main._parser(line.split()).parse_args(line.split())


@pytest.mark.parametrize("end", ["", "/", "/v1/update", "/v1/update/"])
def test_the_recipe_has_the_servers_url(proa, end):
    proa(f"init --server https://example.org:8443{end}")
    assert recipe.load(Path("recipe.toml")).server == "https://example.org:8443/v1/update/"


@pytest.mark.parametrize(
    "option", ["--server example.org", '--server http://a"b', "--ssh-key no", "--ssh-key private"]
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
