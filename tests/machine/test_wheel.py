"""An installed wheel builds, boots, publishes and serves, with the newest libraries."""

import json

import httpx
import pytest

from proa import paths
from proa.lab.site import Site
from support.wheel import Installed

pytestmark = [pytest.mark.machine, pytest.mark.slow]


def test_a_wheel_runs_the_same_release_as_the_checkout(tmp_path_factory):
    directory = tmp_path_factory.mktemp("wheel")
    installed = Installed(directory, paths.cache_dir(), download=True)
    site = Site(installed.home, paths.cache_dir())
    try:
        version = json.loads(installed.run("proa", "up", "--json"))["version"]
        assert version in installed.run("proa", "ssh", "proactl", "status")
    finally:
        installed.run("proa", "down")

    installed.run("proa", "publish", site.release(version), "--no-payloads")
    with installed.serve() as url:
        targets = httpx.get(f"{url}/repository/metadata/1.targets.json").json()
    assert f"{version}/usr.erofs" in targets["signed"]["targets"]

    site.proa("build", "--version", version, "--out", directory / "again")
    expected = (directory / "again/manifest.json").read_text()
    assert (site.release(version) / "manifest.json").read_text() == expected
