"""Machines with the same cloud-config form a cluster, and keep it running."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from proa.lab.machines.cluster import Cluster
from proa.lab.tours import cluster
from proa.lab.tours.cluster import wait_for
from proa.lab.tours.tour import Step, Tour
from proa.machine.cluster.tasks import reporting
from proa.machine.system import etcd_settings, zone
from proa.server.cluster import authority
from proa.server.cluster.state import ClusterState, list_states
from proa.server.store import clusters
from proa.testbed import process
from support import nspawn, steps

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

# The provider's name server is at 192.0.2.53. Containers ask 169.254.53.1.
_WITHOUT_RESOLVED = """
cd $(mktemp -d)
printf '@ SOA ns root 1 1 1 1 1\\n@ A 192.0.2.8\\n' > example.org.zone
cat > knot.conf <<END
server:
    rundir: $PWD
    listen: 192.0.2.53
database:
    storage: $PWD
zone:
  - domain: example.org
    storage: $PWD
END
ip address add 192.0.2.53/32 dev lo
systemd-run --quiet --unit=provider --service-type=notify knotd --config $PWD/knot.conf
resolvectl dns eth0 192.0.2.53
step() {
    python3 -c "from proa.machine.reboot import names, quiet
names.$1(quiet.system_from_environment())"
}

step stand_in
systemctl stop systemd-resolved
echo nameserver 169.254.53.1 > resolv.conf
unshare --mount sh -c 'mount --bind resolv.conf /etc/resolv.conf
    getent -s dns hosts kept.service.internal example.org' || true
systemctl start systemd-resolved
step end

resolvectl revert eth0
systemctl stop provider
ip address delete 192.0.2.53/32 dev lo
"""
# Clients like CoreDNS: each keeps its socket, and connects again only if TCP reports the end.
_WITH_KEPT_SOCKETS = r"""
import itertools, socket
from proa.machine.reboot import names, quiet

SERVER = ("169.254.53.1", 53)
QUERY = b"\1\0\0\1\0\0\0\0\0\0\4open\7service\10internal\0\0\1\0\1"  # without its ID
ADDRESS = socket.inet_aton("192.0.2.7")
ids = itertools.count()

def udp_socket():
    new = socket.socket(type=socket.SOCK_DGRAM)
    new.settimeout(10)
    new.connect(SERVER)
    return new

def ask(client):
    query = next(ids).to_bytes(2) + QUERY
    length = len(query).to_bytes(2) if client.type == socket.SOCK_STREAM else b""
    try:
        client.send(length + query)
        return client.recv(512)
    except OSError:
        return b""

def ask_all(when):
    global tcp
    if not (answer := ask(tcp)):
        tcp = socket.create_connection(SERVER, 10)
        answer = ask(tcp)
    print(when, "TCP", ADDRESS in answer, "UDP", *(ADDRESS in ask(client) for client in udp))

system = quiet.system_from_environment()
udp = [udp_socket()]
tcp = socket.create_connection(SERVER, 10)
ask_all("before:")

names.stand_in(system)
try:
    # As after the zone's server has stopped: systemd-resolved still answers, with errors.
    system.output("resolvectl", "dns", "names", "127.0.0.1:9")
    udp.append(udp_socket())
    ask_all("during:")
finally:
    system.output("resolvectl", "dns", "names", "127.0.0.1:1053")
    names.end(system)
ask_all("after:")
"""
_WITH_RULES = """
may_forward() {
    python3 -c "from proa.machine.reboot import names, quiet
print(names.may_forward(quiet.system_from_environment()))"
}
for rule in "domain eth0 corp" "domain eth0 ~corp" "dnssec eth0 yes" "dnsovertls eth0 yes"; do
    resolvectl dns eth0 192.0.2.53
    resolvectl $rule
    echo "$rule: $(may_forward)"
    resolvectl revert eth0
done

mkdir -p /run/systemd/resolved.conf.d
printf '[Resolve]\\nDNSOverTLS=yes\\nDNSSEC=yes\\n' > /run/systemd/resolved.conf.d/strict.conf
systemctl reset-failed systemd-resolved
systemctl restart systemd-resolved
echo "everywhere: $(may_forward)"
getent hosts strict.service.internal | cut -d' ' -f1
rm /run/systemd/resolved.conf.d/strict.conf
systemctl restart systemd-resolved
"""
_COLLECT = """
import asyncio
from proa.machine.cluster import summary
collected = asyncio.run(summary._collect(summary.system_from_environment()))
print(*(machine.healthy for machine in collected.machines))
"""


@pytest.mark.parametrize("step", cluster.STEPS, ids=lambda step: str(step.name))
def test_step(stage: Tour, step: Step) -> None:
    steps.check(stage, step)


def reported(stage: Tour, matches: Callable[[ClusterState], object]) -> ClusterState:
    """Wait for a report, for less time than passes between two reports without a change."""
    end = time.monotonic() + 90
    while True:
        with stage.site.fleet() as fleet:
            (state,) = list_states(fleet)
        if matches(state):
            return state
        assert time.monotonic() < end, state
        time.sleep(0.5)


def test_the_server_knows_the_members_services_and_groups(stage: Tour, machines: Cluster) -> None:
    members = ["web-1", "web-3", "web-4"]
    state = reported(stage, lambda now: now.healthy and [m.name for m in now.members] == members)
    assert state.members[0].machine_id == machines.run("web-1", "cat /etc/machine-id")
    assert state.services and [group.name for group in state.groups] == ["stable"], state


def test_a_member_that_does_not_answer_once_is_reported_as_healthy(machines: Cluster) -> None:
    machines.run("web-3", "sudo systemctl kill --signal=STOP etcd")
    with ThreadPoolExecutor() as pool:
        collected = pool.submit(machines.run, "web-1", f"sudo python3 -c '{_COLLECT}'")
        time.sleep(5)
        machines.run("web-3", "sudo systemctl kill --signal=CONT etcd")
    assert collected.result() == "True True True"


def test_other_machines_need_a_certificate(machines: Cluster) -> None:
    shown = machines.run("web-1", "ip -br -4 address show eth0")
    address = shown.split()[2].partition("/")[0]
    command = f"curl -sS --insecure https://{address}:2379/health"
    assert "certificate" in machines.run("web-3", command, check=False)


def test_clients_that_follow_the_member_list_work_as_the_guide_says(machines: Cluster) -> None:
    flags = "--endpoints http://127.0.0.1:2379 --cacert ca.pem --cert cert.pem --key key.pem"
    health = f"sudo env -C /var/lib/proa/cluster etcdctl {flags} endpoint health --cluster 2>&1"
    assert machines.run("web-1", health).count("is healthy") == 3
    old = "ETCDCTL_API=2 etcdctl --no-sync --endpoints http://127.0.0.1:2379"
    for _ in range(8):  # etcdctl sends a deletion to one of its endpoints, chosen at random
        assert machines.run("web-1", f"{old} set /x y") == "y"
        machines.run("web-1", f"{old} rm /x")


def test_the_commands_of_coreos_work_without_sudo(machines: Cluster) -> None:
    assert "Max: 1" in machines.run("web-1", "locksmithctl status")
    status = "update_engine_client -status"
    assert machines.run("web-1", status) == machines.run("web-1", f"sudo {status}")


def test_a_service_that_appears_while_the_name_server_starts_is_found(machines: Cluster) -> None:
    hold = "/run/systemd/system/proa-names.service.d/hold.conf"
    drop_in = "[Service]\nExecStartPost=sh -c 'until test -e /run/go-on; do sleep 0.1; done'\n"
    machines.shells["web-1"].run(f"sudo install -D /dev/stdin {hold}", stdin=drop_in.encode())
    machines.run("web-1", "sudo systemctl daemon-reload")
    machines.run("web-1", "sudo systemctl restart --no-block proa-names")
    wait_for(machines, "web-1", "start-post", "systemctl show -P SubState proa-names")

    key = "/proa/services/late/web-1:80"
    machines.run("web-1", f"""etcdctl put {key} '{{"address": "192.0.2.7", "port": 80}}'""")
    wait_for(machines, "web-1", "late.service", f"cat {zone.FILE}")
    machines.run("web-1", f"sleep 1; sudo rm {hold}; sudo touch /run/go-on")
    wait_for(machines, "web-1", "192.0.2.7", "getent hosts late.service.internal", 20)
    machines.run("web-1", f"etcdctl del {key}; sudo systemctl daemon-reload")


def test_containers_resolve_names_while_a_quiet_update_stops_the_services(
    machines: Cluster,
) -> None:
    key = "/proa/services/kept/web-1:80"
    machines.run("web-1", f"""etcdctl put {key} '{{"address": "192.0.2.7", "port": 80}}'""")
    wait_for(machines, "web-1", "kept.service", f"cat {zone.FILE}")
    answers = machines.shells["web-1"].run("sudo sh -e", stdin=_WITHOUT_RESOLVED.encode())
    assert answers.split() == ["192.0.2.7", "kept.service.internal", "192.0.2.8", "example.org"]
    assert "quiet" not in machines.run("web-1", "sudo nft list tables")
    machines.run("web-1", f"etcdctl del {key}")


def test_clients_that_keep_their_socket_resolve_names_throughout_a_quiet_update(
    machines: Cluster,
) -> None:
    key = "/proa/services/open/web-1:80"  # the zone may still have the names of other tests
    machines.run("web-1", f"""etcdctl put {key} '{{"address": "192.0.2.7", "port": 80}}'""")
    wait_for(machines, "web-1", "192.0.2.7", "getent hosts open.service.internal")
    answers = machines.shells["web-1"].run("sudo python3 -", stdin=_WITH_KEPT_SOCKETS.encode())
    machines.run("web-1", f"etcdctl del {key}")
    assert answers.splitlines() == [
        "before: TCP True UDP True",
        "during: TCP True UDP True True",
        "after: TCP True UDP True True",
    ]


def test_the_owners_rules_for_dns_apply_to_all_names_but_the_clusters(machines: Cluster) -> None:
    key = "/proa/services/strict/web-1:80"
    machines.run("web-1", f"""etcdctl put {key} '{{"address": "192.0.2.7", "port": 80}}'""")
    wait_for(machines, "web-1", "strict.service", f"cat {zone.FILE}")
    answers = machines.shells["web-1"].run("sudo sh -e", stdin=_WITH_RULES.encode())
    assert answers.splitlines() == [
        "domain eth0 corp: True",
        "domain eth0 ~corp: False",
        "dnssec eth0 yes: False",
        "dnsovertls eth0 yes: False",
        "everywhere: False",
        "192.0.2.7",
    ]
    machines.run("web-1", f"etcdctl del {key}")


def test_a_member_without_the_others_harms_nobody(machines: Cluster) -> None:
    """It loses its connections with other members, but other programs still reach it."""
    nspawn.drop(machines, "web-1", "tcp dport 2380", "tcp sport 2380")
    wait_for(machines, "web-3", "1 not healthy")
    wait_for(machines, "web-1", "web-1  member   has lost the other members")
    assert machines.run("web-3", "etcdctl put color green") == "OK"
    put = "etcdctl --command-timeout=2s put another 1"
    assert "OK" not in machines.run("web-1", put, check=False)
    machines.run("web-1", "sudo nft flush ruleset")
    wait_for(machines, "web-1", "3 members, healthy")
    wait_for(machines, "web-1", "green", "etcdctl get --print-value-only color")


def test_an_expired_certificate_is_renewed(stage: Tour, machines: Cluster) -> None:
    """The machine was off for a month."""
    path = etcd_settings.CERTIFICATE
    key = machines.run("web-3", f"sudo openssl x509 -in {path} -noout -pubkey")
    address = machines.run("web-3", "hostname -I").split()[0]
    month_ago = datetime.now(UTC) - timedelta(days=30)
    with stage.site.fleet() as fleet, fleet.store.read() as db:
        (registered,) = clusters.clusters(db)
        expired = authority.issue(registered.authority, key, "web-3", address, month_ago)
    machines.run("web-3", "sudo systemctl stop proa-cluster etcd")
    machines.shells["web-3"].run(f"sudo tee {path}", stdin=expired.encode())
    machines.run("web-3", f"sudo touch -d '30 days ago' {path}")
    machines.run("web-3", "sudo systemctl start proa-cluster")
    wait_for(machines, "web-3", "3 members, healthy")


def test_a_cluster_survives_a_power_cut_without_the_update_server(
    stage: Tour, machines: Cluster
) -> None:
    assert stage.server is not None
    process.stop(stage.server)
    for name, guest in machines.machines.items():
        machines.shells[name].close()
        guest.cut_power()
    for name in machines.machines:
        machines.start(name)
    for name in machines.machines:
        wait_for(machines, name, "3 members, healthy")
    assert machines.run("web-1", "etcdctl get --print-value-only greeting") == "hello"


def test_a_machine_waits_for_the_update_server(stage: Tour, machines: Cluster) -> None:
    url = stage.site.proa("cluster", "token", "default", "--url", _url(stage))
    machines.add("web-5", f"#cloud-config\nproa:\n  cluster:\n    join: {url}")
    machines.start("web-5")
    wait_for(machines, "web-5", "cannot join")
    assert "web-5" in machines.run("web-5", "hostname")
    log = stage.site.home / "server.log"
    stage.server = stage.site.serve(port=stage.server_port, log=log, die_with_parent=True)
    wait_for(machines, "web-5", "web-5  client")
    machines.remove("web-5")


def _url(stage: Tour) -> str:
    return f"http://10.0.2.2:{stage.server_port}"


def test_a_member_alone_is_healthy_but_stores_nothing(stage: Tour, machines: Cluster) -> None:
    """The next test needs this one: the other members are gone."""
    # The server ignores a member that the others last reported as cut off, as they did web-1.
    reported(stage, lambda state: state.healthy)
    # web-1 has just booted, and does not report a missing leader while etcd may still be starting.
    start = machines.run("web-1", "systemctl show -P ExecMainStartTimestampMonotonic proa-cluster")
    time.sleep(max(int(start) / 1e6 + reporting._START_SECONDS - time.monotonic(), 0))
    for name in ("web-3", "web-4"):
        machines.remove(name)
    wait_for(machines, "web-1", "no quorum")
    assert machines.run("web-1", "sudo proactl health") == "healthy"
    read = "etcdctl get --consistency=s --print-value-only greeting"
    assert machines.run("web-1", read) == "hello"
    assert reported(stage, lambda state: "no quorum" in state.summary).reported_by == "web-1"


def test_the_last_member_continues_alone(machines: Cluster) -> None:
    """After a reboot, etcd answers nothing until it finds the other members."""
    machines.shells["web-1"].close()
    machines.machines["web-1"].cut_power()
    machines.start("web-1")
    wait_for(machines, "web-1", "web-1", "hostname")
    status = wait_for(machines, "web-1", "web-1  member   waits for the other members")
    assert "no quorum" in status and "proactl cluster restore" in status
    refused = machines.run("web-1", "sudo proactl cluster restore", check=False)
    assert "add --yes" in refused
    machines.run("web-1", "sudo proactl cluster restore --yes")
    process_id = machines.run("web-1", "systemctl show -P MainPID etcd")
    wait_for(machines, "web-1", "1 member, healthy")
    v2 = machines.run("web-1", "curl -s http://127.0.0.1:2379/v2/keys/color")
    assert "blue" in v2
    machines.run("web-1", "etcdctl put greeting goodbye")
    assert machines.run("web-1", "systemctl show -P MainPID etcd") == process_id


def test_a_cluster_returns_to_a_snapshot(machines: Cluster) -> None:
    restore = "proactl cluster restore --yes $(ls /var/lib/proa/cluster/snapshots/*.db | tail -1)"
    machines.run("web-1", f"sudo sh -c '{restore}'")
    wait_for(machines, "web-1", "1 member, healthy")
    assert machines.run("web-1", "etcdctl get --print-value-only greeting") == "hello"
