"""A running machine: open ports, log, kernel settings, and how its services are confined."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from proa.machine.cloudconfig.absent import lists
from proa.testbed.site import Site
from support.nspawn import started

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

# Run a shell command as root on the machine; return what it printed.
Run = Callable[[str], str]


@pytest.fixture(scope="module")
def run(site: Site, release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    with started(site, release, tmp_path_factory.mktemp("units") / "web") as (_, remote):
        remote.run("systemctl is-system-running --wait", check=False)
        yield lambda command: remote.run(f"sudo sh -ec {shlex.quote(command)}")


def test_only_ssh_is_reachable(run: Run) -> None:
    """Nothing else listens beyond the loopback interface, except the DHCP client."""
    reachable = set()
    for line in run("ss -Hlntu").splitlines():
        protocol, _state, _received, _sent, local, *_ = line.split()
        address, port = local.rsplit(":", 1)
        if not address.startswith("127.") and address != "[::1]" and not address.endswith("%lo"):
            reachable.add(f"{protocol}/{port}")
    assert reachable - {"udp/68", "udp/546"} == {"tcp/22"}


def test_a_healthy_boot_logs_no_warnings(run: Run) -> None:
    run("systemctl start docker.service etcd.service")
    entries = map(json.loads, run("journalctl -b -p warning -o json").splitlines())
    unexpected = [
        entry["MESSAGE"]
        for entry in entries
        # The kernel warns about virtual hardware, and a container cannot mount on demand.
        if entry["SYSLOG_IDENTIFIER"] != "kernel" and entry.get("UNIT") != "boot.automount"
    ]
    assert unexpected == []


def test_the_image_has_nothing_that_documents_are_warned_about(run: Run) -> None:
    assert lists.PROGRAMS.keys() & run("ls /usr/bin /usr/sbin").split() == set()
    units = run("ls /usr/lib/systemd/system /etc/systemd/system").split()
    assert lists.UNITS.keys() & {unit.removesuffix(".service") for unit in units} == set()
    assert lists.GROUPS.keys() & run("cut -d: -f1 /etc/group").split() == set()
    output = run(f"ls -d {' '.join(lists.PATHS)} 2>/dev/null || true")
    assert output == "/etc/selinux"  # the settings of a library that useradd links to


def test_no_script_lacks_perl_and_no_link_dangles(run: Run) -> None:
    # Relative links in the defaults of /etc work only there.
    assert run("find /etc /usr /var/log -xtype l ! -path '/usr/share/proa/etc/*'") == ""
    first_lines = "find /usr/bin /usr/sbin /usr/lib/ssl -type f -size -200k | xargs head -qn1"
    assert run(f"{first_lines} | grep -a '^#!.*perl' || true") == ""


def test_rsync_copies_a_file_with_its_access_list(run: Run) -> None:
    copy = "cd /var/tmp; touch a; setfacl -m u:core:r a; rsync -aA a b; getfacl b"
    assert "user:core:r--" in run(copy)


def test_root_can_have_thousands_of_inotify_instances(run: Run) -> None:
    """In systemd-nspawn, the value in use is the host's."""
    settings = run("/usr/lib/systemd/systemd-sysctl --cat-config | grep max_user_instances")
    assert settings == "fs.inotify.max_user_instances = 8192"


def test_ordinary_users_find_sysctl_and_can_ping(run: Run) -> None:
    """With and without a login shell."""
    run(
        """
        useradd --create-home --password '*' --shell /bin/bash tester
        trap 'userdel --force --remove tester' EXIT
        su - tester -c 'sysctl -n kernel.panic && ping -c1 127.0.0.1'

        cd ~tester
        ssh-keygen -q -t ed25519 -N '' -f key
        install -D -o tester -m 600 key.pub .ssh/authorized_keys
        ssh -i key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null tester@127.0.0.1 \
            sysctl -n kernel.panic
        """
    )


# In systemd-nspawn, all other settings are those of the host.
SYSCTL = {
    "net/ipv4/conf/default/accept_redirects": "0",
    "net/ipv4/conf/default/accept_source_route": "0",
    "net/ipv4/conf/all/send_redirects": "0",
    "net/ipv4/conf/default/send_redirects": "0",
    "net/ipv6/conf/default/accept_redirects": "0",
}


def test_the_kernel_is_hardened(run: Run) -> None:
    for key, value in SYSCTL.items():
        assert run(f"cat /proc/sys/{key}").strip() == value, key


@pytest.mark.parametrize("unit", ["proa-update", "proa-cloudinit", "proa-health", "etcd"])
def test_services_have_only_the_rights_they_need(run: Run, unit: str) -> None:
    run(f"systemd-analyze security --no-pager --threshold=30 {unit}.service")


def test_busy_users_leave_the_services_half_of_the_processor_also_during_a_boot(run: Run) -> None:
    weights = "systemctl show --property=CPUWeight,StartupCPUWeight"
    assert run(f"{weights} user.slice") == run(f"{weights} system.slice")


def test_a_health_check_may_do_what_root_may(run: Run) -> None:
    """The check runs in its own unit, although proa-health.service is confined."""
    check = """#!/bin/sh -e
        ip netns add check && ip netns delete check
        sudo -u core docker version >/dev/null
        touch /root/checked
        echo "the shop is down"
        exit 1
    """
    run(
        f"""
        printf '%s' {shlex.quote(check)} >/etc/proa/health.d/shop
        chmod +x /etc/proa/health.d/shop
        trap 'rm /etc/proa/health.d/shop' EXIT
        systemctl restart proa-health.service || true
        rm /root/checked
        journalctl -u proa-health.service -n 5 | grep "shop: the shop is down"
        """
    )


def test_the_proxy_reaches_docker_logins_and_sudo_until_it_is_removed(run: Run) -> None:
    run(
        """
        docker_has() {
            for _ in $(seq 120); do
                now=$(docker info --format '{{.HTTPSProxy}}') && [ "$now" = "$1" ] && return
                sleep 0.5
            done
            return 1
        }
        docker_has ""
        trap 'rm -f /etc/proa/proxy.conf' EXIT
        echo 'HTTPS_PROXY = 127.0.0.1:9' >/etc/proa/proxy.conf
        docker_has http://127.0.0.1:9
        su - core -c env | grep -x https_proxy=http://127.0.0.1:9
        sudo env | grep -x https_proxy=http://127.0.0.1:9
        rm /etc/proa/proxy.conf
        docker_has ""
        """
    )


def run_in_unit(run: Run, unit: str, commands: str) -> None:
    """Run shell commands with the rights of a unit, in place of its program."""
    directory = f"/run/systemd/system/{unit}.service.d"
    run(
        f"""
        mkdir {directory}
        trap 'rm -r {directory}; systemctl daemon-reload' EXIT
        printf '%s' {shlex.quote("set -ex" + commands)} >/run/commands
        printf '[Service]\nExecStart=\nExecStart=sh /run/commands\n' >{directory}/test.conf
        systemctl daemon-reload
        systemctl restart {unit}.service || {{
            journalctl --unit {unit} --lines 30
            exit 1
        }}
        """
    )


def test_the_updater_can_write_its_slot_and_reboot(run: Run) -> None:
    run_in_unit(
        run,
        "proa-update",
        """
        dd if=/dev/vda6 of=/dev/vda6 bs=4k count=1 conv=notrunc,fsync
        touch /boot/test /run/proa/test /var/lib/proa/update/test
        rm /boot/test /run/proa/test /var/lib/proa/update/test
        systemctl start proa-reboot.service  # which has nothing to do
        """,
    )


def test_cloud_config_can_format_disks_and_create_users(run: Run) -> None:
    run_in_unit(
        run,
        "proa-cloudinit",
        """
        mkfs.ext4 -q -F /dev/vda7
        mount /dev/vda7 /mnt
        umount /mnt
        useradd --create-home builder
        echo 'builder:secret' | chpasswd
        userdel --remove builder
        touch /usr/local/bin/program
        chmod 4755 /usr/local/bin/program
        rm /usr/local/bin/program
        systemctl reload systemd-networkd
        """,
    )
