"""Applications reach PostgreSQL by name: on one machine, in a fleet, and during outages.

The tests share one fleet, which grows. ``db`` runs on the first machine, and ``crm`` on the third.
A real quiet update needs QEMU, so it is in ``test_apps_quiet.py``.
"""

import contextlib
import json
import shlex
import subprocess
import time

import pytest
import yaml

from proa.lab.provider import FLEET
from proa.lab.services import images, software
from proa.machine.reboot import names
from proa.testbed import up
from proa.wire import fleet_map
from support import lab_fleet

pytestmark = pytest.mark.machine

lab = lab_fleet.fixture("web-1")

LOGIN = {"PGUSER": "postgres", "PGPASSWORD": "secret", "PGCONNECT_TIMEOUT": "90"}
MUSL = software.Software(packages=("musl-dev",), paths=("usr/lib/*-linux-musl",))
RESOLVE = """
#include <netdb.h>
#include <stdio.h>
int main(int count, char **words) {
    unsigned char *address = (unsigned char *)gethostbyname(words[1])->h_addr_list[0];
    printf("%d.%d.%d.%d", address[0], address[1], address[2], address[3]);
}
"""
# It has one attempt for each database, as soon as Docker starts it.
SHOP = """
for app in db crm; do psql -h $$app.service.internal -Atc 'SELECT 42' > /tmp/$$app 2>&1 & done
exec sleep 1000000
"""
QUIET_STEP = """
from proa.machine.reboot import names, quiet, shared_names
{}(quiet.system_from_environment())
"""
# Each write has a new connection, and each one adds a line with its result and its seconds.
WRITER = """
while [ ! -e /tmp/stop ]; do
    began=$(date +%s)
    echo "$(psql -h db.service.internal -c 'INSERT INTO writes DEFAULT VALUES' 2>&1 |
        head -n 1) after $(($(date +%s) - began))"
    sleep 0.2
done > /tmp/writes
rm /tmp/stop
"""


@pytest.fixture(scope="module")
def image(lab):
    return lab.hosting.registry.push(images.POSTGRES, "postgres:17")


def write(lab, name, services, **settings):
    document = {"services": services, "volumes": {"data": None}, "x-proa": settings}
    lab.laptop.write(f"{FLEET}/{name}/compose.yaml", yaml.safe_dump(document))


def server(image, **keys):
    return {
        "image": image,
        "environment": {"POSTGRES_PASSWORD": "secret"},
        "volumes": ["data:/var/lib/postgresql/data"],
        "healthcheck": {
            "test": "pg_isready -h 127.0.0.1 -U postgres",
            "interval": "1s",
            "retries": 60,
        },
        **keys,
    }


def client(image, command="exec sleep 1000000", **keys):
    return {
        "image": image,
        "entrypoint": ["sh", "-ec", command],
        "environment": LOGIN,
        "tmpfs": ["/var/lib/postgresql/data"],
        "stop_signal": "SIGKILL",
        **keys,
    }


def inside(lab, machine, app, script, *options, timeout=100):
    command = shlex.join(["docker", "exec", *options, f"{app}-main-1", "sh", "-c", script])
    return lab.on(machine, f"{command} 2>&1", check=False, timeout=timeout).strip()


def query(lab, machine, app, host="db.service.internal", sql="SELECT 42"):
    return inside(lab, machine, app, f"psql -h {host} -Atc '{sql}'")


@contextlib.contextmanager
def writing(lab, machines, *, in_flight):
    """Write from the shop meanwhile. Only writes ``in_flight`` may fail, and none may be lost."""
    host = "db.service.internal"
    query(lab, machines[0], "shop", host, "DROP TABLE IF EXISTS writes; CREATE TABLE writes ()")
    for name in machines:
        inside(lab, name, "shop", WRITER, "--detach")
    yield
    stop = "touch /tmp/stop; while [ -e /tmp/stop ]; do sleep 0.1; done; cat /tmp/writes"
    lines = [line for name in machines for line in inside(lab, name, "shop", stop).splitlines()]
    results = [line.rpartition(" after ") for line in lines]
    print(f"{len(results)} writes, the slowest took {max(int(r[2]) for r in results)} s")
    failed = [result[0] for result in results if result[0] != "INSERT 0 1"]
    assert len(failed) <= in_flight, failed
    assert "refused" not in str(failed)
    stored = int(query(lab, machines[0], "shop", host, "SELECT count(*) FROM writes"))
    assert stored >= len(lines) - len(failed) > 0


@pytest.fixture(scope="module")
def clients(lab, image):
    write(lab, "shop", {"main": client(image, SHOP, restart="always")})
    lab.type("proa deploy shop/compose.yaml web-1")


@pytest.fixture(scope="module")
def db(lab, image, clients):
    write(lab, "db", {"main": server(image)}, share={5432: ["shop", "report"]})
    lab.type("proa deploy db/compose.yaml web-1", "report, which is not deployed yet")


@pytest.fixture(scope="module")
def grown(lab, clients):
    lab.add("web-2")
    lab.type("proa deploy shop/compose.yaml web-1 web-2")


@pytest.fixture(scope="module")
def crm(lab, image, grown):
    lab.add("web-3")
    write(lab, "crm", {"main": server(image)}, share={5432: ["shop", "eager"]})
    lab.type("proa deploy crm/compose.yaml web-3")


def test_a_machine_without_shared_ports_pays_nothing(lab, clients):
    rules = lab.on("web-1", "nft list tables; iptables -S DOCKER-USER")
    assert "proa-shares" not in rules
    assert "198.19." not in rules
    assert lab.on("web-1", "systemctl is-active proa-names", check=False).strip() == "inactive"


def test_the_dry_run_explains_what_cannot_be_shared(lab, image, clients):
    for services, share, expected in (
        ({"main": server(image)}, {3306: "shop"}, "the ports are main:5432"),
        ({"a": server(image), "b": server(image)}, {5432: "shop"}, "may mean a or b"),
        ({"main": server(image, network_mode="host")}, {5432: "shop"}, "the machine's network"),
    ):
        write(lab, "db", services, share=share)
        lab.type("proa deploy db/compose.yaml web-1 --dry-run", expected, status=1)


def test_a_container_that_runs_already_reaches_a_new_database(lab, db, tmp_path):
    assert query(lab, "web-1", "shop") == "42"
    lab.wait_for("proa apps", "shares db.service.internal:5432 with report and shop", 60)

    musl = next(software.ensure(lab.machines.site.cache, MUSL, print).path.glob(MUSL.paths[0]))
    link = [
        "-static",
        "-nostdlib",
        musl / "crt1.o",
        musl / "crti.o",
        musl / "libc.a",
        "-lgcc",
        musl / "crtn.o",
    ]
    build = ["cc", "-o", tmp_path / "resolve", "-xc", "-", "-xnone", *link]
    subprocess.run(build, input=RESOLVE, text=True, check=True)
    receive = "sudo docker exec -i shop-main-1 sh -c 'cat > /resolve; chmod +x /resolve'"
    lab.machines.shells["web-1"].run(receive, stdin=tmp_path / "resolve")
    address = inside(lab, "web-1", "shop", "/resolve db.service.internal")
    assert address == fleet_map.service_address("db")


def check_who_reaches_it(lab, image, machine):
    address = fleet_map.service_address("db")
    assert query(lab, machine, "shop") == "42"
    lab.on(machine, "docker network create other", check=False)
    for network in ("bridge", "other"):
        psql = f"docker run --rm --network={network} --entrypoint=psql {image} -h {address} 2>&1"
        assert "Connection refused" in lab.on(machine, psql, check=False)
    assert "refused" in lab.on(machine, f"(: </dev/tcp/{address}/5432) 2>&1", check=False)


def test_nothing_else_reaches_it_on_one_machine(lab, image, db):
    check_who_reaches_it(lab, image, "web-1")
    assert ":5432" not in lab.on("web-1", "ss -ltn")


def test_the_name_works_while_a_quiet_update_replaces_the_name_server(lab, db):
    assert "[fd70:726f:61::53]:1053" in lab.on("web-1", "ss -lun")
    lab.on("web-1", f"python3 -c '{QUIET_STEP.format('names.stand_in')}'")
    drop_in = "/run/systemd/system/proa-names.service.d"
    keep = f"mkdir -p {drop_in}; echo '{names.KEEP_ADDRESS}' > {drop_in}/test.conf"
    lab.on("web-1", f"{keep}; systemctl daemon-reload; systemctl stop proa-names")
    assert query(lab, "web-1", "shop") == "42"
    lab.on("web-1", f"rm -r {drop_in}; systemctl daemon-reload; systemctl start proa-names")
    lab.on("web-1", f"python3 -c '{QUIET_STEP.format('names.end')}'")


def test_the_name_works_while_a_quiet_update_has_stopped_docker(lab, db):
    hosts = inside(lab, "web-1", "shop", "cat /etc/hosts")
    pid = lab.on("web-1", "docker inspect -f {{.State.Pid}} shop-main-1").strip()
    psql = "psql -h db.service.internal -Atc 'SELECT 42'"
    without_docker = f"nsenter --target {pid} --mount --net --root --env {psql} 2>&1"
    lab.on("web-1", "systemctl stop docker.socket docker", timeout=120)
    try:
        assert "could not translate" in lab.on("web-1", without_docker, check=False)
        lab.on("web-1", f"python3 -c '{QUIET_STEP.format('shared_names.pin')}'")
        assert lab.on("web-1", without_docker).strip() == "42"
    finally:
        lab.on("web-1", "systemctl start docker", timeout=120)
    lab.on("web-1", f"python3 -c '{QUIET_STEP.format('shared_names.end')}'")
    assert inside(lab, "web-1", "shop", "cat /etc/hosts") == hosts
    assert query(lab, "web-1", "shop") == "42"


def test_the_first_job_on_another_machine_reaches_it(lab, image, db, grown):
    job = client(image, "psql -h db.service.internal -c 'CREATE TABLE reports ()'")
    job["environment"] = {**LOGIN, "PGCONNECT_TIMEOUT": "2"}
    needs = {"migrate": {"condition": "service_completed_successfully"}}
    nightly = client(image, "psql -h db.service.internal -c 'TABLE reports'", networks=["night"])
    services = {"main": client(image, depends_on=needs), "migrate": job, "nightly": nightly}
    document = {
        "services": services,
        "networks": {"night": None},
        "x-proa": {"schedule": {"nightly": "daily"}},
    }
    lab.laptop.write(f"{FLEET}/report/compose.yaml", yaml.safe_dump(document))
    lab.type("proa deploy report/compose.yaml web-2")
    lab.type("proa apps run report nightly")


def test_nothing_else_reaches_it_in_a_fleet(lab, image, db, grown):
    for name in ("web-1", "web-2"):
        check_who_reaches_it(lab, image, name)


def test_data_and_a_shared_port_stay_on_one_machine(lab, db, grown):
    for machines in ("web-2", "web-1 web-2"):
        command = f"proa deploy db/compose.yaml {machines} --dry-run"
        lab.type(command, "would write to different copies", status=1)


def test_the_cluster_lists_the_name_and_cannot_override_it(lab, db, grown):
    status = lab.on("web-2", "proactl cluster status", check=False)
    assert "db.service.internal:5432  on web-1, shared with report, shop" in status
    value = shlex.quote(json.dumps({"address": "192.0.2.7", "port": 5432}))
    for name in ("db", "other"):
        lab.on("web-2", f"etcdctl put /proa/services/{name}/web-2:5432 {value}")
    lab.wait_for("proa ssh web-2 getent hosts other.service.internal", "192.0.2.7", 30)
    answer = lab.on("web-2", "getent hosts db.service.internal").split()
    assert answer == [fleet_map.service_address("db"), "db.service.internal"]
    assert query(lab, "web-2", "shop") == "42"


def test_restarts_of_nftables_and_docker_change_nothing(lab, image, db, grown):
    for name in ("web-1", "web-2"):
        assert "proa-firewall" in lab.on(name, "nft list tables")
        lab.on(name, "systemctl restart nftables && systemctl restart docker", timeout=120)
    for name in ("web-1", "web-2"):
        check_who_reaches_it(lab, image, name)


def test_new_connections_wait_while_the_database_is_replaced(lab, image, db, grown):
    share = {"main:5432": "shop, report"}
    write(lab, "db", {"main": server(image, command="postgres -c work_mem=8MB")}, share=share)
    with writing(lab, ["web-1", "web-2"], in_flight=2):
        lab.type("proa deploy db/compose.yaml web-1")


def test_the_name_follows_a_container_that_restarts(lab, db, grown):
    lab.on("web-1", "docker restart db-main-1")
    lab.wait_for("proa ssh web-1 sudo docker ps", "(healthy)", 60)
    assert query(lab, "web-2", "shop") == "42"


def test_the_first_connection_after_a_power_cut_works(lab, db, grown):
    lab.on("web-2", "sync")
    lab.cut_power("web-2")
    lab.power_on("web-2")
    lab.wait_for("proa ssh web-2 sudo docker exec shop-main-1 cat /tmp/db", "42", 30)


def test_it_works_after_reboots_without_the_first_machine_and_without_a_quorum(lab, crm):
    lab.cut_power("web-1")
    lab.on("web-3", "systemctl mask --runtime --now etcd")
    lab.cut_power("web-2")
    lab.power_on("web-2")
    lab.wait_for("proa ssh web-2 sudo docker exec shop-main-1 cat /tmp/crm", "42", 30)
    assert query(lab, "web-2", "shop", "crm.service.internal") == "42"
    lab.reboot("web-3")
    assert query(lab, "web-2", "shop", "crm.service.internal") == "42"
    lab.power_on("web-1")


def test_an_update_is_not_blamed_for_a_database_that_is_down_elsewhere(lab, image, crm):
    command = "PGCONNECT_TIMEOUT=2 psql -h crm.service.internal -c ''; exec sleep 1000000"
    write(lab, "eager", {"main": client(image, command, restart="always")})
    lab.type("proa deploy eager/compose.yaml web-2")
    lab.publish("1.1.0", new_kernel=True)
    lab.on("web-3", "docker stop crm-main-1")
    lab.type("proa machines pin web-2 --version 1.1.0")
    guest = lab.machines.machines["web-2"]
    up.wait_for_health_check(guest, lab.machines.shells["web-2"], version="1.1.0")
    journal = lab.on("web-2", "journalctl --boot --unit=proa-health")
    assert "eager does not count against this release" in journal
    assert "1.1.0 is committed" in journal


def test_connections_to_a_dead_machine_end_when_it_leaves_the_map(lab, crm):
    lab.type("proa apps restart crm")
    waits = "psql -h crm.service.internal -c 'SELECT pg_sleep(3600)' > /tmp/ended 2>&1"
    inside(lab, "web-1", "shop", waits, "--detach")
    time.sleep(2)
    lab.cut_power("web-3")
    assert inside(lab, "web-1", "shop", "cat /tmp/ended") == ""
    lab.type("proa machines remove web-3")
    lab.wait_for("proa ssh web-1 sudo docker exec shop-main-1 cat /tmp/ended", "connection", 20)
