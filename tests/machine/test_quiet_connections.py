"""After a quiet update, containers have the host's current files, and leases expire again."""

import itertools

import pytest

from proa import paths
from proa.lab.tours import actions, tour, updates
from support import nspawn, steps

pytestmark = pytest.mark.machine

STEPS = ("build-1.0.0", "boot-1.0.0", "container", "build-1.1.0")

# "talker" writes the time in lines of 20 kB, once a second.
WORKLOAD = """
mkdir /etc/app; echo old > /etc/app/key; echo old > /etc/single
ip address add 10.0.2.99/32 dev "$(ip route show default | cut -d' ' -f5)"
fallocate -l 16M /var/swap; chmod 600 /var/swap; mkswap /var/swap; swapon /var/swap
run() { docker run --detach --network=none --stop-timeout=1 --name "$@"; }
run reader -v /etc/app:/app:ro -v /etc/single:/single -v /usr/lib/os-release:/release \
  -v /var/run/docker.sock:/docker.sock -v /dev/log:/log hello
run monitor -v /:/host:ro,rslave hello
run resident -v /etc/app:/app --workdir=/app hello busybox sleep 9999
run talker hello busybox sh -c \
  'while busybox sleep 1; do printf "%s %20000s\\n" $(busybox date +%s) .; done'
docker exec reader busybox cat /app/key /app/later || true
"""
NAMES = ("reader", "monitor", "resident", "talker")


def starts(stage):
    times = stage.run(f"sudo docker inspect -f '{{{{.State.StartedAt}}}}' {' '.join(NAMES)}")
    return dict(zip(NAMES, times.split(), strict=True))


@pytest.fixture(scope="module")
def updated():
    """Return a machine after a quiet update, and the containers that have restarted."""
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        for step in updates.STEPS:
            if step.name in STEPS:
                steps.check(stage, step)
        stage.current()[1].run("sudo sh -e", stdin=WORKLOAD.encode(), timeout=600)
        before = starts(stage)
        print(*actions.update_quietly(stage), sep="\n")
        print(stage.run("sudo journalctl -u 'proa-quiet*' -u systemd-networkd"))
        yield stage, {name for name, time in starts(stage).items() if time != before[name]}


def inside(stage, name, command):
    return stage.run(f"sudo docker exec {name} busybox {command} 2>&1", check=False)


def test_containers_see_the_current_files(updated):
    stage, _ = updated
    stage.run("sudo sed -i s/old/new/ /etc/app/key; echo new | sudo tee /etc/app/later /etc/single")
    assert inside(stage, "reader", "cat /app/key /app/later /single").split() == ["new"] * 3
    assert "Read-only" in inside(stage, "reader", "touch /app/key")
    assert "1.1.0" in inside(stage, "reader", "cat /release")
    assert inside(stage, "monitor", "cat /host/etc/app/key") == "new"
    assert inside(stage, "resident", "cat /proc/1/cwd/key") == "new"
    sockets = stage.run("stat -Lc %i /run/docker.sock /dev/log")
    assert inside(stage, "reader", "stat -c %i /docker.sock /log") == sockets


def test_only_a_container_that_holds_old_files_restarts(updated):
    assert updated[1] == {"resident"}


def test_a_container_that_logs_a_lot_does_not_wait_for_docker(updated):
    stage, _ = updated
    times = map(int, stage.run("sudo docker logs talker | cut -c-10").split())
    pause, start = max((later - earlier, earlier) for earlier, later in itertools.pairwise(times))
    print(f"The longest pause took {pause} s and began at {start}.")
    around = f"--since=@{start - 90} --until=@{start + pause + 30}"
    print(stage.run(f"sudo journalctl --output=short-unix {around}"))
    assert pause < 10


def test_swap_stays_on(updated):
    stage, _ = updated
    assert "/var/swap" in stage.run("cat /proc/swaps")
    assert stage.run("systemctl --failed --no-legend") == ""


def test_the_lease_expires_and_other_addresses_stay(updated):
    addresses = updated[0].run("ip -4 -oneline address").splitlines()
    assert any("10.0.2.99" in line for line in addresses)
    assert "forever" not in next(line for line in addresses if "10.0.2.15" in line)


# A link with a DHCP server at its other end, and the client's settings during a quiet update.
SHORT_LEASE = r"""
mkdir -p /run/systemd/network/10-client.network.d; cd /run/systemd/network
printf '[Match]\nName=server\n[Network]\nAddress=192.0.2.1/24\nDHCPServer=yes\n' > 10-server.network
printf '[DHCPServer]\nDefaultLeaseTimeSec=30\nEmitRouter=no\nPersistLeases=no' >> 10-server.network
printf '[Match]\nName=client\n[Network]\nDHCP=ipv4\n' > 10-client.network
printf '[Network]\nKeepConfiguration=yes\n' > 10-client.network.d/zz-proa-quiet.conf
networkctl reload
ip link add client type veth peer name server
until ip -4 address show client | grep -q inet; do sleep 1; done
sed -i s/DHCPServer=yes/DHCPServer=no/ 10-server.network
/usr/lib/proa/quiet end
"""


@pytest.fixture(scope="module")
def remote(site, release):
    """Return a machine in systemd-nspawn, for single steps of a quiet update."""
    with nspawn.started(site, release, site.machines / "steps") as (_, shell):
        yield shell


def test_an_address_is_removed_when_its_lease_ends(remote):
    remote.run("sudo sh -e", stdin=SHORT_LEASE.encode(), timeout=120)
    assert "inet" in remote.run("ip -4 address show client")
    assert "inet" not in remote.run("sleep 35; ip -4 address show client")


# Two containers work in the directory of a service, which then creates it again.
LATE_SERVICE = """
tar -C / -ch usr/bin/sleep $(ldd /usr/bin/sleep | grep -o '/[^ ]*') | docker import - sleep
mkdir /run/app
options='--rm --stop-signal=KILL -v /run/app:/app --workdir=/app sleep sleep 999'
systemd-run --unit=owned -p ExecStop='docker rm -f owned' docker run --name owned $options
docker run --detach --name plain $options
until docker top owned; do sleep 1; done
mv /run/app /run/app.old; mkdir /run/app; echo new > /run/app/key
systemctl start proa-quiet-volumes
until docker top owned; do sleep 1; done
"""


def test_containers_get_the_directory_of_a_late_service(remote):
    remote.run("sudo sh -e", stdin=LATE_SERVICE.encode(), timeout=120)
    for pid in remote.run("sudo docker inspect -f {{.State.Pid}} owned plain").split():
        assert remote.run(f"sudo cat /proc/{pid}/cwd/key") == "new"
