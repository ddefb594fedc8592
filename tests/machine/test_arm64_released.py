"""Machines of released commits do not notice that a release also has arm64."""

import pytest
from benchmarks import architectures
from benchmarks.architectures import NEW

from proa import paths
from proa.lab import releases
from proa.lab.machines import cluster
from proa.lab.tours import actions, tour
from proa.testbed import site, up
from support import released

pytestmark = pytest.mark.machine

CONFIG = """\
#cloud-config
coreos:
  update: {{group: alpha, server: "http://10.0.2.2:{port}/v1/update/", reboot-strategy: "off"}}
"""


@pytest.fixture
def stage():
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        yield stage


# The last commit without variants, and those with them.
@pytest.mark.parametrize("commit", released.COMMITS[1:])
def test_a_released_machine_gets_amd64(stage, commit):
    releases.make_keys(stage.site)
    old = released.OldSite(stage.site.home, stage.site.cache, commit)
    image = released.release(old)
    old.proa("publish", image, "--no-payloads")
    architectures.provide_new(stage.site, print)
    up.publish(stage.site, NEW, deltas=0)
    port = site.server_port()
    stage.server = stage.site.serve(port=port, log=old.home / "server.log", die_with_parent=True)

    machines = stage.cluster = cluster.create(stage.site, image)
    machines.add("web", CONFIG.format(port=port))
    machines.start("web")
    stage.machine = machines.machines["web"]
    stage.shell = machines.shells["web"]
    up.wait_for_health_check(*stage.current(), print)
    stage.run(actions.STOP_TIMER, timeout=600)
    stage.run("sudo proactl update", timeout=600)
    actions.reboot_into(stage, NEW)
    assert stage.run("cat /usr/share/proa/variant") == "amd64-cloud"
