"""A machine that has been in use judges a version by its checks, and tries again when in doubt.

test_verdict_table.py has the ways to run a program. These tests share one machine in
systemd-nspawn, and each needs those before it.
"""

import json

import pytest

from proa import paths
from proa.lab import releases
from proa.lab.tours import actions, tour
from proa.testbed import site, up
from proa.testbed.machines import machine
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.qemu import Firmware
from proa.wire import findings, health

pytestmark = pytest.mark.machine

# Programs that call /srv/works fail with the versions that /srv/broken matches.
WORKLOAD = r"""
mkdir -p /srv /etc/proa/services; cd /srv; echo none >broken
echo '! grep -q "IMAGE_VERSION=.*$(cat /srv/broken)" /usr/lib/os-release' >works
sh='--stop-signal=KILL -v /srv:/srv -v /usr/lib/os-release:/usr/lib/os-release hello /bin/sh -c'
sh="-v /srv/busybox:/bin/sh $sh"
docker cp hello:/bin/busybox busybox
unit() {
    name=$1; shift
    printf '%s\n' [Unit] After=docker.service [Install] WantedBy=multi-user.target [Service] "$@" \
        >/etc/systemd/system/$name.service
    systemctl enable --now $name || true
}
docker run -d --name checked --restart=always --health-cmd='sh /srv/works' --health-interval=2s \
    $sh 'sleep 9999'
printf 'PORT=80\nCHECK="sh /srv/works"\n' >/etc/proa/services/api
printf '#!/bin/sh\nsh /srv/works\n' >/etc/proa/health.d/own; chmod +x /etc/proa/health.d/own

# None of these may count against a version.
docker run -d --name by-hand --label "note=$(printf '\302\205')" $sh 'sleep 9999'
docker run -d --name stopped --restart=unless-stopped $sh 'sleep 9999'; docker stop stopped
docker run -d --name database --restart=always --tmpfs /run --health-cmd='ls /run/ready' \
    --health-interval=2s $sh 'sleep 25; touch /run/ready; sleep 9999'
unit job "ExecStart=sh -c '[ -e /srv/done ] || { touch /srv/done; sleep 9999; }'"
unit hourly Restart=always RestartSec=1h ExecStart=true
unit backup Type=oneshot ExecStart=false
until docker ps | grep -q '(healthy).*database'; do sleep 1; done
echo HEALTH_TIMEOUT=60 >>/etc/proa/update.conf
"""
BREAKABLE = {"container checked", "service api", "check own"}


@pytest.fixture(scope="module")
def used():
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        releases.make_keys(stage.site)
        for version in ("1.0.0", "1.1.0"):
            actions.build(stage, version)
            up.publish(stage.site, version, deltas=0)
        stage.server_port, log = site.server_port(), stage.site.home / "server.log"
        stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
        actions.boot_new(stage, "web-1", Firmware.BIOS)
        stage.run(actions.STOP_TIMER)
        actions.container(stage)
        stage.shell.run("sudo sh -e", stdin=WORKLOAD.encode(), timeout=300)
        yield stage


@pytest.fixture(autouse=True)
def _log(used):
    yield
    print(used.run("sudo journalctl -n 50 -t proactl -t before-reboot -t reboot; proactl status"))


def update(used, *options):
    used.run(f"{actions.STOP_TIMER} sudo proactl update {' '.join(options)}")
    assert used.status()["staged"]["version"] == "1.1.0"


def reported(used):
    used.run("while systemctl is-active --quiet proa-reboot; do sleep 0.5; done")
    return used.server_record()["verdict"]


def test_a_power_cut_does_not_start_a_staged_version(used):
    update(used)
    before = machine.boot_id(used.shell)
    used.shell.close()
    used.machine.cut_power()
    used.machine.start(Emulator.from_cache(used.site.cache, print), die_with_parent=True)
    assert actions.wait_for_commit(used, "1.0.0", before)["staged"]["version"] == "1.1.0"


def test_a_reboot_does_not_start_a_version_that_is_no_longer_offered(used):
    used.run(actions.STOP_TIMER)
    used.site.proa("channel", "set", "alpha", "1.0.0")
    assert actions.reboot_into(used, "1.0.0")["staged"] is None
    assert used.server_record()["status_text"] == "up to date"
    used.site.proa("channel", "set", "alpha", "1.1.0")


def test_each_kind_of_check_counts_against_the_version_that_breaks_it(used):
    used.run("echo 1.1.0 | sudo tee /srv/broken; sudo rm /srv/done; sudo systemctl restart job")
    update(used)
    used.run("until sudo docker ps | grep -q '(healthy).*database'; do sleep 1; done")
    actions.reboot(used)

    def compared(shell):
        text = shell.run("sudo cat /var/lib/proa/update/state.json", timeout=10)
        state = json.loads(text[text.index("{") :])  # a login during the boot prints a notice
        return state if state["after"] else None

    state = used.machine.wait_until(used.shell, compared, what="a failed trial", timeout=300)
    judged = health.judge(findings.load(state["before"]), findings.load(state["after"]))
    assert set(judged.worse) == BREAKABLE
    assert set(judged.already) == {"unit backup.service"}
    assert "1.1.0" in actions.wait_for_commit(used, "1.0.0", "")["failed"]
    assert reported(used)["verdict"] == "bad"


def test_a_problem_that_remains_after_the_rollback_is_inconclusive(used):
    used.run("echo none | sudo tee /srv/broken")
    check = b"#!/bin/sh\nls /run/registry\n"
    used.shell.run("sudo install /dev/stdin /etc/proa/health.d/registry", stdin=check)
    used.run("sudo touch /run/registry")
    update(used, "--force")
    status = actions.reboot_into(used, "1.0.0")
    assert (status["failed"], list(status["inconclusive"])) == ({}, ["1.1.0"])
    assert reported(used)["verdict"] == "inconclusive"
    assert "is tried again later" in actions.run_update(used)[-1]


def test_the_version_is_committed_when_that_problem_has_ended(used):
    used.run("sudo rm /etc/proa/health.d/registry")
    assert "1.1.0 is staged" in actions.run_update(used)[-1]
    status = actions.reboot_into(used, "1.1.0")
    assert status["inconclusive"] == {}
    assert "(healthy)" in used.run("sudo docker ps --filter name=database")
    assert "unit backup.service failed" in reported(used)["sentence"]
