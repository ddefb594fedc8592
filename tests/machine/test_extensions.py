"""A machine with an extension updates itself and rolls back."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.testbed import site, up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware

pytestmark = pytest.mark.machine

EXTENSION = "wireguard"
CONFIG = """\
#cloud-config
packages: [curl, docker-compose, wireguard-tools]
proa:
  containers:
    - {name: web, image: hello, command: busybox httpd -f -h /www, options: [--stop-signal=KILL]}
"""
STARTED = "sudo docker inspect -f '{{.State.StartedAt}}' web"
VERSION = f"grep VERSION_ID /usr/lib/extension-release.d/extension-release.{EXTENSION}"


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        for version, extensions in (("1.0.0", [EXTENSION]), ("1.1.0", [EXTENSION]), ("1.2.0", [])):
            releases.provide(stage.site, version, print, actions.recipe(version), extensions)
            deltas = 1 if version == "1.1.0" else 0
            up.publish(stage.site, version, channel=None, deltas=deltas)
        stage.site.proa("channel", "set", up.CHANNEL, "1.0.0")
        stage.server_port = site.server_port()
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        actions.boot_new(stage, "web-1", Firmware.UEFI)
        yield stage


def test_a_package_of_a_cloud_config_enables_its_extension(stage: Tour) -> None:
    _, remote = stage.current()
    remote.run("sudo docker import - hello", stdin=actions.container_image(stage), timeout=300)
    remote.run("cat > web.yaml", stdin=CONFIG.encode())
    assert "cannot be installed" not in stage.run("sudo proactl config apply web.yaml")
    stage.run("sudo systemctl start proa-extension-download proa-containers", timeout=600)
    assert "wireguard-tools v" in stage.run("wg --version")
    assert stage.run(VERSION) == "VERSION_ID=1.0.0"


def test_it_changes_together_with_the_system(stage: Tour) -> None:
    """First in a quiet update, then in a rollback with a reboot."""
    guest, remote = stage.current()
    before, started = machine.boot_id(remote), stage.run(STARTED)
    stage.site.proa("channel", "set", up.CHANNEL, "1.1.0")
    own = "/etc/extensions/own/usr/lib/extension-release.d"
    stage.run(f"sudo mkdir -p {own}; echo ID=_any | sudo tee {own}/extension-release.own")
    actions.allow_quiet_updates(remote)
    stage.run("sudo systemctl start proa-update", timeout=1800)
    up.wait_for_health_check(guest, remote, version="1.1.0")
    assert (machine.boot_id(remote), stage.run(STARTED)) == (before, started)
    assert stage.run("systemctl is-active container-web") == "active"
    assert stage.run(VERSION) == "VERSION_ID=1.1.0"
    assert stage.run("cat /usr/lib/extension-release.d/*.own") == "ID=_any"
    assert "wireguard-tools v" in stage.run("wg --version")

    stage.run("sudo proactl rollback")
    actions.reboot_into(stage, "1.0.0")
    assert stage.run(VERSION) == "VERSION_ID=1.0.0"


def test_no_update_leaves_it_behind(stage: Tour) -> None:
    stage.site.proa("channel", "set", up.CHANNEL, "1.2.0")
    shown = stage.run("sudo proactl update", timeout=600, check=False)
    assert "the extension wireguard of 1.2.0 is not available" in shown
    assert "proactl extension disable wireguard" in shown
    stage.run("sudo rm /etc/proa/extensions/*; sudo /usr/lib/proa/extensions")
    assert "1.2.0 is staged" in stage.run("sudo proactl update", timeout=1800)
