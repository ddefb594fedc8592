"""Machines of released commits and of this checkout obey the revocation of a key."""

from __future__ import annotations

import os
import shutil

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.testbed import up
from proa.testbed.machines import machine
from support import released, thief
from support.released import OldSite
from support.releases import make_release

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

OLD, NEW = released.VERSION, "1.0.0"


def start(stage, image):
    stage.server_port = machine.free_port()
    log = stage.site.home / "server.log"
    stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
    server = f"http://10.0.2.2:{stage.server_port}/v1/update/"
    update = f"{{server: '{server}', group: alpha, reboot-strategy: 'off'}}"
    stage.cluster = cluster.create(stage.site, image)
    stage.cluster.add("web", f"#cloud-config\ncoreos:\n  update: {update}\n")
    stage.cluster.start("web")
    stage.machine, stage.shell = stage.cluster.machines["web"], stage.cluster.shells["web"]
    up.wait_for_boot(*stage.current(), print)
    stage.run(actions.STOP_TIMER)


def trust_then_revoke(stage, release, version, planted):
    """Stage a build machine's release. Then revoke the key, and offer a thief's release."""
    site, builder = stage.site, stage.site.home / f"builder-{version}"
    site.proa("keys", "builder", "--unattended", "--out", builder)
    shutil.copytree(site.keys / "online", builder / "online")  # for a repository without a server
    site.proa("publish", release, "--no-payloads", "--keys", builder)
    site.proa("channel", "set", "alpha", version, "--allow-downgrade")
    stage.run("sudo proactl update --allow-downgrade")
    assert stage.status()["staged"]

    site.proa("keys", "revoke-builder", "--keep")
    intact = shutil.copytree(site.repository / "metadata", site.home / f"metadata-{version}")
    fake = make_release(site.home / planted, planted)
    thief.plant(site.repository, builder, site.keys / "online", fake)
    site.proa("channel", "set", "alpha", planted)
    output = stage.run("sudo proactl update 2>&1 || true")
    assert "not signed by the keys that this machine trusts: targets" in output

    shutil.copytree(intact, site.repository / "metadata", dirs_exist_ok=True)
    site.proa("repo", "resign", "--after-restore")
    site.proa("channel", "set", "alpha", version, "--allow-downgrade")
    stage.run("sudo proactl update --allow-downgrade")


@pytest.mark.parametrize("commit", released.COMMITS[1:])
def test_old_and_new_machines_install_a_builders_release_until_its_key_is_revoked(release, commit):
    released.sources(commit)
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        image = released.release(OldSite(stage.site.home, stage.site.cache, commit))
        start(stage, image)
        trust_then_revoke(stage, release, NEW, "6.0.0")
        actions.reboot_into(stage, NEW)
        trust_then_revoke(stage, image, OLD, "7.0.0")
