"""The owner's settings take precedence over the release's defaults, wherever they are written."""

from __future__ import annotations

import os
import shlex

import pytest

from proa.lab.tours import actions
from proa.lab.tours.tour import Tour
from support.nspawn import started

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

# Each file name is one that its program ranks low. In systemd-nspawn, only net.* can be set.
SETTINGS = r"""
put() { file=/etc/$1; shift; mkdir -p "${file%/*}"; printf '%s\n' "$@" >>"$file"; }
put ssh/sshd_config.d/zz-owner.conf 'PermitRootLogin no' 'SetEnv OWNER=yes' 'X11Forwarding yes'
put ssh/sshd_config.d/zz-owner.conf 'Match User nobody' 'AllowTcpForwarding no'
put ssh/sshd_config 'PasswordAuthentication yes'
put ssh/sshd_config 'Match User nobody' 'KbdInteractiveAuthentication yes'
put environment 'PATH="/opt/bin:/usr/sbin:/usr/bin"'
put sysctl.d/00-owner.conf 'net.ipv4.ping_group_range = 5 6' 'net.ipv4.conf.*.rp_filter = 1'
put systemd/resolved.conf LLMNR=yes MulticastDNS=yes
put systemd/resolved.conf.d/00-owner.conf [Resolve] MulticastDNS=resolve
put systemd/journald.conf SystemMaxUse=77M
put systemd/system.conf DefaultTimeoutStopSec=44s
put systemd/system/user@.service.d/00-owner.conf [Service] TimeoutStopSec=55s
put systemd/system/etcd.service [Service] ExecStart=/bin/true
put systemd/system/docker.service.d/00-owner.conf [Service] ExecStartPre= \
    'Environment="DOCKER_OPTS=--data-root=/srv/docker --insecure-registry=10.0.0.0/8"'
put tmpfiles.d/www.conf 'd /media 0770 core core -'
chown core /opt
useradd --groups sudo anna
put sudoers.d/00-owner 'anna ALL=(ALL) PASSWD: ALL'
# The default is for real network cards, which this machine does not have.
put systemd/network/80-proa-dhcp.network.d/owner.conf [Match] Kind= 'Name=own0 own1'
put systemd/network/own.netdev [NetDev] Name=own0 Kind=veth [Peer] Name=own1
put systemd/network/static.network [Match] Name=own0 [Network] Address=192.0.2.1/24
put systemd/network/80-proa-dhcp.network.d/online.conf [Link] RequiredForOnline=no
systemctl daemon-reload
"""


@pytest.fixture(scope="module")
def stage(site, release, tmp_path_factory):
    with started(site, release, tmp_path_factory.mktemp("defaults") / "web") as (guest, remote):
        stage = Tour(site, site, machine=guest, shell=remote)
        stage.run(f"sudo sh -ec {shlex.quote(SETTINGS)}")
        remote.run("docker import - hello", stdin=actions.container_image(stage))
        options = "--restart=unless-stopped --stop-signal=KILL --publish=8080:80"
        stage.run(f"docker run --detach {options} hello busybox httpd -f -h /www")
        actions.reboot_into(stage, "1.0.0")
        yield stage


def test_a_container_with_a_restart_policy_starts_at_boot(stage):
    page = "curl --silent --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:8080"
    assert stage.run(page) == actions.PAGE


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("sudo sshd -T", "permitrootlogin no"),
        ("sudo sshd -T", "x11forwarding yes"),
        ("sudo sshd -T", "passwordauthentication yes"),
        ("echo $OWNER", "yes"),
        ("echo =$PATH", "=/opt/bin:"),
        ("bash -lc 'echo =$PATH'", "=/opt/bin:"),
        ("sysctl net.ipv4.ping_group_range", "= 5\t6"),
        ("sysctl net.ipv4.conf.default.rp_filter", "= 1"),
        ("resolvectl llmnr", "Global: yes"),
        ("resolvectl mdns", "Global: resolve"),
        ("journalctl -b -u systemd-journald", "max 77M"),
        ("systemctl show -P DefaultTimeoutStopUSec", "44s"),
        ("systemctl show -P TimeoutStopUSec user@1000", "55s"),
        ("systemctl show -P NoNewPrivileges etcd", "no"),
        ("docker info", "Root Dir: /srv/docker"),
        ("stat -c %U /opt /media", "core\ncore"),
        ("sudo -u anna sudo -n true || true", "a password is required"),
        ("networkctl status own0", "Network File: /etc/systemd/network/static.network"),
        ("networkctl status own1", "proa-dhcp.network"),
    ],
)
def test_the_setting_of_the_owner_wins(stage, command, expected):
    assert expected in stage.run(f"({command}) 2>&1")


def test_the_other_defaults_still_apply(stage):
    assert "ssh_host_rsa_key" not in stage.run("sudo sshd -T")  # after the owner's Match
    assert "KbdInteractiveAuthentication yes" not in stage.run("cat /run/proa-sshd.conf")
    assert stage.run("systemctl show -P DefaultDeviceTimeoutUSec") == "3min"
    assert "Live Restore Enabled: true" in stage.run("docker info")
    assert "proa-containers" in stage.run("sudo nft list tables")
    assert stage.run("systemctl show -P ConditionResult proa-defaults") == "no"


@pytest.mark.parametrize(("verb", "value"), [("reload", "no"), ("restart", "yes")])
def test_sshd_reads_its_main_file_again(stage, verb, value):
    stage.run(rf"sudo sed -Ei 's/^(PasswordAuthentication).*/\1 {value}/' /etc/ssh/sshd_config")
    assert f"passwordauthentication {value}" in stage.run(
        f"sudo systemctl {verb} ssh; sudo sshd -T"
    )


def test_a_path_in_the_profile_wins(stage):
    stage.run("""sudo sed -i 's,PATH=",&/srv/bin:,' /etc/profile""")
    assert stage.run("bash -lc 'echo $PATH'").startswith("/srv/bin:")
    stage.run("bash -lc 'command -v sysctl'")


@pytest.mark.slow
def test_a_swarm_runs_without_live_restore(stage):
    stage.run("""echo '{"live-restore": false}' | sudo tee /etc/docker/daemon.json""")
    stage.run("sudo systemctl restart docker; docker swarm init --advertise-addr 127.0.0.1")
    stage.run("sudo rm /etc/docker/daemon.json; sudo systemctl restart docker")
    assert "Swarm: active" in stage.run("docker info")
