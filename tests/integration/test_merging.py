"""A machine in systemd-nspawn merges its extensions, and starts their units at every boot."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.lab.tours.tour import Tour
from proa.testbed import site, up
from proa.testbed.machines.qemu import Firmware
from support.nodes import eventually

pytestmark = pytest.mark.slow

EXTENSIONS = ["compose", "podman", "wireguard"]
VERSION = "grep -h VERSION_ID /usr/lib/extension-release.d/extension-release.{podman,wireguard}"
IMAGE = "/var/lib/proa/extensions/wireguard-1.0.0.raw"
USER = "XDG_RUNTIME_DIR=/run/user/1000 systemctl --user"
QUADLET = """\
[Container]
Image=localhost/hello
Network=host
StopSignal=KILL
Exec=/bin/busybox httpd -f -p {port} -h /www
[Install]
{install}
"""
SYSTEM = "/etc/containers/systemd"
FILES = {
    f"{SYSTEM}/direct.container": QUADLET.format(port=8001, install="WantedBy=default.target"),
    f"{SYSTEM}/nested.container": QUADLET.format(port=8002, install="WantedBy=shop.target"),
    f"{SYSTEM}/needed.container": QUADLET.format(port=8003, install=""),
    f"{SYSTEM}/unwanted.container": QUADLET.format(port=8009, install=""),
    f"{SYSTEM}/users/1000/own.container": QUADLET.format(
        port=80, install="WantedBy=default.target"
    ).replace("Network=host", "PublishPort=8004:80"),
    "/etc/systemd/system/shop.target": "[Install]\nWantedBy=multi-user.target\n",
    "/etc/systemd/system/front.service": "[Unit]\nRequires=needed.service\nAfter=needed.service\n"
    "[Service]\nExecStart=sleep infinity\n[Install]\nWantedBy=multi-user.target\n",
    "/etc/systemd/system/once.service": "[Service]\nType=oneshot\n"
    "ExecStart=sh -c 'echo >>/run/once'\n[Install]\nWantedBy=multi-user.target\n",
}


@pytest.fixture(scope="module")
def stage() -> Iterator[Tour]:
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        for version in ("1.0.0", "1.1.0"):
            releases.provide(stage.site, version, print, actions.recipe(version), EXTENSIONS)
            up.publish(stage.site, version, channel=None, deltas=0)
        stage.site.proa("channel", "set", up.CHANNEL, "1.0.0")
        stage.server_port = site.server_port()
        log = stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        actions.boot_new(stage, "web-1", Firmware.BIOS)
        stage.run(actions.STOP_TIMER)
        yield stage


def listed(stage: Tour, name: str) -> dict:
    views = json.loads(stage.run("proactl extension list --json"))
    return next(view for view in views if view["name"] == name)


def assert_quadlets_run(stage: Tour) -> None:
    pages = "; ".join(f"curl -s http://127.0.0.1:{port}/" for port in range(8001, 8005))
    eventually(lambda: stage.run(pages, check=False).count(actions.PAGE) == 4)
    states = stage.run("systemctl is-active front unwanted", check=False)
    assert states.split() == ["active", "inactive"]
    assert stage.run("wc -l </run/once") == "1"


def test_compose_is_built_in_and_can_still_be_enabled(stage: Tour) -> None:
    assert "Docker Compose version" in stage.run("docker compose version")
    stage.run("sudo proactl extension enable compose")
    assert listed(stage, "compose")["built_in"]
    assert stage.run("ls /run/extensions") == ""


def test_an_extension_is_enabled_and_disabled(stage: Tour) -> None:
    stage.run("sudo proactl extension enable wireguard")
    assert "wireguard-tools v" in stage.run("wg --version")
    assert listed(stage, "wireguard")["merged"]
    stage.run("sudo proactl extension disable wireguard")
    assert "wireguard-tools v" not in stage.run("wg --version", check=False)
    assert stage.run("ls /run/extensions") == ""


def test_quadlets_start_when_podman_arrives(stage: Tour) -> None:
    _, remote = stage.current()
    stage.run("sudo loginctl enable-linger core; sudo proactl extension enable podman")
    for podman in ("sudo podman", "podman"):
        remote.run(f"{podman} import - localhost/hello", stdin=actions.container_image(stage))
    stage.run("sudo proactl extension disable podman")
    for path, text in FILES.items():
        remote.run(f"sudo install -Dm644 /dev/stdin {path}", stdin=text.encode())
    stage.run("sudo systemctl enable front; sudo systemctl enable --now shop.target once")
    stage.run("sudo proactl extension enable podman")
    assert_quadlets_run(stage)


def test_another_extension_does_not_start_what_the_owner_has_stopped(stage: Tour) -> None:
    stage.run(f"sudo systemctl stop direct; {USER} stop own")
    stage.run("sudo proactl extension enable wireguard")
    assert stage.run("systemctl list-jobs --no-legend") == ""
    for state in ("systemctl is-active direct", f"{USER} is-active own"):
        assert stage.run(state, check=False) in ("inactive", "failed")


def test_quadlets_start_at_boot_after_an_update_and_after_a_rollback(stage: Tour) -> None:
    actions.reboot_into(stage, "1.0.0")
    assert_quadlets_run(stage)

    stage.run(actions.STOP_TIMER)
    stage.site.proa("channel", "set", up.CHANNEL, "1.1.0")
    actions.run_update(stage)
    actions.reboot_into(stage, "1.1.0")
    assert stage.run(VERSION).split() == ["VERSION_ID=1.1.0"] * 2
    assert_quadlets_run(stage)

    stage.run("sudo proactl rollback")
    actions.reboot_into(stage, "1.0.0")
    assert stage.run(VERSION).split() == ["VERSION_ID=1.0.0"] * 2
    assert_quadlets_run(stage)


def test_a_changed_image_is_not_merged_until_it_is_downloaded_again(stage: Tour) -> None:
    stage.run(f"echo changed | sudo dd of={IMAGE} bs=4k seek=5 conv=notrunc")
    stage.run("sudo systemctl restart proa-extensions", check=False)
    assert "wireguard-tools v" not in stage.run("wg --version", check=False)
    assert f"{IMAGE} is damaged" in listed(stage, "wireguard")["error"]
    assert stage.run("proactl extension list | grep ^wireguard").split()[1] == "failed"
    assert listed(stage, "podman")["merged"]

    stage.run(f"{actions.STOP_TIMER}sudo proactl extension enable wireguard")
    assert "wireguard-tools v" in stage.run("wg --version")
    assert "proa-extensions" not in stage.run("systemctl --failed")


def test_a_list_that_cannot_be_read_disables_nothing(stage: Tour) -> None:
    stage.run("sudo mkdir /etc/proa/extensions/unreadable")
    for action in ("changed", ""):
        status = stage.run(f"sudo /usr/lib/proa/extensions {action}; echo $?")
        assert status.endswith("255")
    assert "wireguard-tools v" in stage.run("wg --version")
