"""An amd64 and an arm64 machine in one fleet. Each test needs the ones before it."""

import dataclasses
import json
import subprocess

import pytest
from benchmarks import architectures
from benchmarks.architectures import NEW, OLD

from proa import paths
from proa.factory.debian import sdk, store
from proa.factory.debian.extract import extract
from proa.lab import releases
from proa.lab.services import registry
from proa.lab.tours import actions, tour
from proa.testbed import site, up
from proa.testbed.machines import machine
from proa.testbed.machines.qemu import Firmware
from proa.wire.architecture import AMD64, ARCHITECTURES, ARM64

pytestmark = pytest.mark.machine

COMPOSE = """\
services:
  pulled: {{image: "{image}", command: [/busybox, sleep, inf], stop_signal: SIGKILL}}
  built: {{build: ., command: [/busybox, sleep, inf], stop_signal: SIGKILL}}
"""


@pytest.fixture(scope="module")
def stage():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        releases.make_keys(stage.site)
        stage.server_port = site.server_port()
        yield stage


@pytest.fixture(scope="module")
def fleet(stage):
    """The tour of each machine. They share the site."""
    tours = {target: dataclasses.replace(stage) for target in (AMD64, ARM64)}
    for own in tours.values():
        stage.services.callback(tour.switch_off, own)
    return tours


def test_the_delta_is_as_small_as_on_amd64(stage):
    old_openssl, _ = architectures.openssl_versions(stage.site)
    sizes = architectures.publish_pair(stage.site, old_openssl, print)
    assert sizes["arm64"] <= 1.2 * sizes["amd64"], sizes


def test_both_systems_have_the_same_settings_and_only_their_own_programs(stage, tmp_path):
    tools = sdk.latest(stage.site.cache, "usr/bin/fsck.erofs", print)
    for name, target in ARCHITECTURES.items():
        release = up.images_for(stage.site.release(NEW), target).resolve()
        command = ["fsck.erofs", f"--extract=/work/{name}", "--preserve", "/out/usr.erofs"]
        tools.run(command, work=tmp_path, binds={"/out": release})

    def output(script):
        return subprocess.run(
            script, shell=True, cwd=tmp_path, text=True, capture_output=True
        ).stdout

    assert not output("find arm64 -name '*x86_64-linux*' -o -lname '*x86_64*'")
    for file in (tmp_path / "arm64").rglob("*"):
        if not file.is_symlink() and file.is_file():
            start = file.read_bytes()[:20]
            assert start[:4] != b"\x7fELF" or start[18] != 62, f"{file} is for x86"
    differences = output("diff -rq --no-dereference a??64/share/proa/etc").splitlines()
    assert differences and all("ld.so" in line for line in differences), differences
    special = r"find {} ! -type l \( -perm /7000 -o ! -gid 0 \) -printf '%P %m %U %G\n' | sort"
    assert output(special.format("arm64")) == output(special.format("amd64")) != ""


def test_both_machines_boot(stage, fleet):
    stage.site.proa("channel", "set", "alpha", OLD)
    log = stage.site.home / "server.log"
    stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
    for target, own in fleet.items():
        actions.boot_new(own, target.name, Firmware.UEFI, OLD, target)
        assert own.run("uname -m") == target.machine
        assert not own.run("systemctl --failed --no-legend")
        actions.run_update(own)
    stage.site.proa("machines", "approve", "--all")


def test_an_extension_runs_on_arm64(fleet):
    fleet[ARM64].run("sudo proactl extension enable wireguard", timeout=900)
    assert "wireguard-tools" in fleet[ARM64].run("wg --version")


def test_an_application_gets_the_image_for_each_machine(stage, fleet, tmp_path):
    cache = stage.site.cache
    server = stage.services.enter_context(registry.running(tmp_path / "registry", cache, print))
    host = f"10.0.2.2:{server.port}"
    locked, _ = sdk.current(cache, print, ["busybox-static"], ARM64)
    for target, own in fleet.items():
        packages = {package.name: package for package in locked.parts[target.name].packages}
        extract([store.path(sdk.cached_store(cache), packages["busybox-static"])], tmp_path)
        archive = subprocess.check_output(["tar", "-cC", tmp_path / "usr/bin", "busybox"])
        trust = f"sudo install -D /dev/stdin /etc/docker/certs.d/{host}/ca.crt"
        own.shell.run(trust, stdin=server.certificate.read_bytes())
        image = f"{host}/box:{target.name}"
        push = f"docker import - {image} && docker push {image} && docker rmi {image}"
        own.shell.run(push, stdin=archive, timeout=900)
    both = f"{host}/box:both"
    fleet[AMD64].run(f"docker manifest create {both} {host}/box:{{amd64,arm64}}")
    fleet[AMD64].run(f"docker manifest push {both}")
    compose = tmp_path / "box/compose.yaml"
    compose.parent.mkdir()
    compose.with_name("Dockerfile").write_text(f"FROM {both}\nENV BUILT=yes\n")

    compose.write_text(COMPOSE.format(image=f"{host}/box:amd64"))
    with pytest.raises(Exception, match=r"nothing was deployed: .* has no image for arm64"):
        stage.site.proa("deploy", compose, "amd64", "arm64")
    assert not fleet[AMD64].run("docker ps -q")

    compose.write_text(COMPOSE.format(image=both))
    stage.site.proa("deploy", compose, "amd64", "arm64", "--timeout", "15m")
    for target, own in fleet.items():
        ask = "docker ps -q | xargs -I{} docker exec {} /busybox uname -m"
        assert own.run(ask).split() == [target.machine] * 2


def test_one_rollout_updates_both_quietly_with_deltas(stage, fleet):
    for own in fleet.values():
        actions.run_update(own)  # a rollout is for machines that were seen recently
    stage.site.proa("rollout", "start", "alpha", NEW, "--healthy-for", "1s")
    for own in fleet.values():
        running = "docker inspect -f '{{.State.Pid}}' $(docker ps -q)"
        before = machine.boot_id(own.shell), own.run(running)
        journal = "\n".join(actions.run_update(own))
        assert f"delta from {OLD}" in journal and "full image" not in journal, journal
        actions.allow_quiet_updates(own.shell)
        own.run("sudo systemctl start --no-block proa-reboot")
        actions.wait_for_commit(own, NEW, "")
        assert (machine.boot_id(own.shell), own.run(running)) == before
        actions.run_update(own)
        # Without its timer, it would fall silent and pause the rollout for the other machine.
        own.run("sudo systemctl start proa-update.timer proa-update.service", timeout=600)
    assert "wireguard-tools" in fleet[ARM64].run("wg --version")
    machines = json.loads(stage.site.proa("machines", "--json"))
    assert {entry["variant"]: entry["version"] for entry in machines} == {
        "amd64-cloud": NEW,
        "arm64-cloud": NEW,
    }
    tour.switch_off(fleet[AMD64])


def test_arm64_rolls_back(stage, fleet):
    fleet[ARM64].run(actions.STOP_TIMER, timeout=600)
    fleet[ARM64].run("sudo proactl rollback")
    assert actions.reboot_into(fleet[ARM64], OLD)["version"] == OLD


def test_arm64_tries_kernel_arguments(fleet):
    own = fleet[ARM64]
    document = b"variant: fcos\nversion: 1.5.0\nkernel_arguments: {should_exist: [example=1]}\n"
    boot = machine.boot_id(own.shell)
    own.shell.run("sudo proactl config apply -", stdin=document, timeout=600)
    up.wait_for_health_check(*own.current(), not_boot=boot)
    assert "example=1" in own.run("cat /proc/cmdline").split()
