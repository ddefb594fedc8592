"""An installed wheel builds, boots, publishes and serves, with the newest libraries."""

import json

import httpx
import pytest

from proa import paths
from proa.testbed.site import Site
from support.wheel import Installed

pytestmark = [pytest.mark.machine, pytest.mark.slow]


BROKEN = """
[[files]]
path = "/usr/lib/proa/health.d/50-shop"
mode = "0755"
content = "#!/bin/sh\\nexit 1\\n"
"""


def try_a_good_and_a_bad_recipe(installed):
    installed.run("proa", "init")
    recipe = installed.directory / "recipe.toml"
    good = recipe.read_text().replace("include = []", 'include = ["strace"]')
    recipe.write_text(good + BROKEN)
    bad = json.loads(installed.run("sh", "-c", "proa try --json; test $? = 4"))
    assert (bad["version"], bad["verdict"], bad["running"]) == ("1.0.1-try.1", "bad", "1.0.0")
    assert "50-shop" in bad["reason"]
    assert "50-shop" in installed.run("proa", "machines", "--log", "proa")

    recipe.write_text(good)
    assert "1.0.1-try.2 is good" in installed.run("proa", "try")
    assert "1.0.1-try.2" in installed.run("proa", "machines")
    assert "delta from 1.0.0" in installed.run("proa", "ssh", "strace -V && proactl status")
    channels = json.loads(installed.run("proa", "channel", "list", "--json"))
    assert {one["name"]: one["version"] for one in channels}["alpha"] == "1.0.0"
    assert "try" not in installed.run("proa", "repo", "list")
    assert len(list(installed.home.glob("machines/proa/repository/targets/*try*/*.erofs"))) == 1


def test_a_wheel_runs_the_same_release_as_the_checkout(tmp_path_factory):
    directory = tmp_path_factory.mktemp("wheel")
    installed = Installed(directory, paths.cache_dir(), download=True)
    site = Site(installed.home, paths.cache_dir())
    try:
        version = json.loads(installed.run("proa", "up", "--json"))["version"]
        assert version in installed.run("proa", "ssh", "proactl", "status")
        installed.run("proa", "down")
        installed.run("proa", "up", "--nspawn")
        try_a_good_and_a_bad_recipe(installed)
    finally:
        installed.run("proa", "down")

    installed.run("proa", "publish", site.release(version), "--no-payloads")
    with installed.serve() as url:
        targets = httpx.get(f"{url}/repository/metadata/1.targets.json").json()
    assert f"{version}/usr.erofs" in targets["signed"]["targets"]

    site.proa("build", "--version", version, "--out", directory / "again")
    expected = (directory / "again/manifest.json").read_text()
    assert (site.release(version) / "manifest.json").read_text() == expected
