"""Data returns with its revision, but only if that loses no acknowledged write."""

import json
import time

import pytest

from proa.lab.services import ledger
from support import apps
from support.apps import ledgers

pytestmark = [pytest.mark.machine, pytest.mark.slow]

WEB = "web-1"


@pytest.fixture(scope="module")
def lab(site, release, tmp_path_factory):
    with ledgers.running(site, release, tmp_path_factory.mktemp("workstation")) as lab:
        lab.add(WEB, "xfs")
        yield lab


def wait_for(process, text):
    assert any(text in line for line in process.stdout)


def assert_whole(shop, writer, schema):
    assert shop.client.wait() == schema
    assert shop.client.check()["schema"] == schema
    assert writer.ids() <= shop.client.entries()


def test_a_failed_job_loses_no_write_of_the_old_revision_or_of_a_worker(lab):
    with lab.shop(WEB, "job", "postgresql") as shop:
        shop.send(shop.project(job=True, worker=True))
        with ledger.Writer(shop.server) as writer:
            output = shop.send(
                shop.project(job=True, worker=True, schema=2, fault="crash"), status=4
            )
        assert "job is back at revision 1, with its data" in output
        assert writer.failures == []
        printed = set(map(int, shop.sudo("docker logs job-worker-1 2> /dev/null").split()))
        assert printed and printed <= shop.client.entries()
        assert_whole(shop, writer, 1)
        with ledger.Writer(shop.server) as writer:
            shop.send(shop.project(job=True, worker=True, schema=2))
        assert writer.failures == []
        assert_whole(shop, writer, 2)
        assert shop.listed()["health"] == "healthy"
        assert "proa-app-job" not in shop.sudo("nft list tables")


def test_writes_to_a_published_port_wait_for_the_verdict(lab):
    def project(**options):
        written = shop.project(**options)
        written["services"]["web"]["ports"] = ["8090:8080"]
        written["services"]["web"]["healthcheck"] = {
            "test": "wget -qO- 127.0.0.1:8080",
            "interval": "2s",
        }
        return written

    with lab.shop(WEB, "port", "sqlite") as shop:
        shop.send(project(), "--no-domain")
        server = lab.endpoint(WEB, "port", 8090)
        shop.client = ledger.Client(server)
        with ledger.Writer(server) as writer:
            output = shop.send(project(schema=2, fault="error"), "--no-domain", status=4)
        assert "with its data" in output
        assert_whole(shop, writer, 1)


def test_data_stays_after_a_write_until_the_owner_takes_it_back(lab):
    with lab.shop(WEB, "late", "sqlite-wal") as shop:
        shop.send(shop.project())
        before = {shop.client.add()}
        shop.save(shop.project(schema=2))
        with shop.start("deploy", "compose.yaml") as deploy:
            wait_for(deploy, "keeps running")
            accepted = shop.client.add()
            shop.sudo("docker stop late-web-1")
            output = deploy.stdout.read()
        print(output)
        assert "its data was not rolled back: it has had connections" in output
        assert "proa apps rollback late --on web-1 --with-data --to 1" in output
        question = shop.apps("rollback", "--with-data", status=5)
        assert "discards what was written since" in question
        assert "back at revision 1, with its data" in shop.apps("rollback", "--with-data", "--yes")
        assert shop.client.entries() == before
        shop.apps("rollback", "--with-data", "--to", "1", "--yes", status=4)  # it has schema 2
        shop.send(shop.project(schema=2))
        assert shop.client.entries() == {*before, accepted}


def test_a_power_cut_completes_a_revision_that_has_accepted_writes(lab):
    with lab.shop(WEB, "cut", "sqlite") as shop:
        shop.send(shop.project())
        shop.save(shop.project(schema=2))
        with shop.start("deploy", "compose.yaml") as deploy:
            wait_for(deploy, "keeps running")
            accepted = shop.client.add()
            lab.cut_power(WEB)
            deploy.kill()
        assert shop.client.wait() == 2
        assert accepted in shop.client.entries()
        assert (shop.listed()["revision"], shop.listed()["health"]) == (2, "healthy")


@pytest.mark.parametrize(
    ("old_mount", "new_mount"),
    [
        ("db:/var/lib/postgresql/data", "db:/var/lib/postgresql"),
        ("db:/var/lib/postgresql/data", "db:/var/lib/postgresql/data"),
        ("db:/var/lib/postgresql", "db:/var/lib/postgresql"),
        ("db:/var/lib/postgresql/data", "new:/var/lib/postgresql"),
        ("", ""),
    ],
)
def test_a_new_major_version_of_postgresql_takes_one_deployment(lab, old_mount, new_mount):
    def project(mount, **options):
        written = shop.project(**options)
        written["services"]["db"]["volumes"] = [mount] if mount else []
        written["volumes"]["new"] = None
        return written

    with lab.shop(WEB, "major", "postgresql") as shop:
        shop.send(project(old_mount))
        new = project(new_mount, database="postgres:18")
        assert "converts its data from PostgreSQL 17 to 18" in shop.send(new, "--dry-run")
        with ledger.Writer(shop.server) as writer:
            broken = project(new_mount, database="postgres:18", schema=2, fault="error")
            assert "with its data" in shop.send(broken, "--timeout", "20s", status=4)
            before = time.monotonic()
            shop.send(new, "--timeout", "5m")
        assert_whole(shop, writer, 1)
        ask = "docker exec major-db-1 psql -AtU ledger -c 'SHOW server_version_num'"
        assert shop.sudo(ask).startswith("18")
        assert "nothing has changed" in shop.send(new)
        assert "--with-data" in shop.apps("rollback", status=1)
        shop.apps("rollback", "--with-data", "--yes")
        assert shop.sudo(ask).startswith("17")
        assert writer.ids(before=before) <= shop.client.entries()
        shop.apps("rollback", "--with-data", "--to", "3", "--yes")
        assert_whole(shop, writer, 1)


def test_a_revision_gets_its_unnamed_volume_back(lab):
    def project(target, **options):
        written = shop.project(**options)
        written["services"]["web"]["volumes"] = [target]
        return written

    with lab.shop(WEB, "unnamed", "files") as shop:
        shop.send(project("/data"))
        entry = shop.client.add()
        for options in ((), ("--dry-run",)):
            refusal = shop.send(project("/srv"), *options, status=1)
            assert "the unnamed volume at /data of web would no longer be used" in refusal
            assert "--allow new-volumes" in refusal
        shop.send(project("/srv", schema=2, fault="crash"), "--allow", "new-volumes", status=4)
        assert shop.client.entries() == {entry}
        renamed = {"services": {"front": project("/data")["services"]["web"]}}
        shop.send(renamed, "--allow", "new-volumes")
        assert shop.client.entries() == set()
        shop.apps("rollback")
        assert shop.client.entries() == {entry}


def test_a_deployment_stops_at_a_likely_mistake(lab):
    with lab.shop(WEB, "owner", "files") as shop:
        project = shop.project()
        project["services"]["web"]["environment"]["LOGIN"] = "user:${SECRET}"
        shop.save(project)
        (shop.directory / ".env").write_text("SECRET=horse\n")
        shop.send(project)
        entry = shop.client.add()
        (shop.directory / ".env").unlink()
        refusal = shop.send(project, status=1)
        assert "LOGIN of web would lose the value of revision 1" in refusal
        assert "horse" not in refusal
        other = ledgers.Shop(lab, WEB, "other", "files")
        refusal = other.send(other.project(), "--name", "owner", status=1)
        assert "would replace another project named owner (owner.localhost, from" in refusal
        assert shop.client.entries() == {entry}
        shop.send(project, "--allow", "empty-secrets")


def test_an_application_waits_for_its_disk(lab):
    unit = "/etc/systemd/system/mnt-data.mount"
    with lab.shop(WEB, "disk", "files") as shop:
        shop.sudo(
            "mkdir -p /srv/disk; printf '[Mount]\\nWhat=/srv/disk\\nWhere=/mnt/data\\nOptions=bind'"
            f" > {unit}; systemctl daemon-reload; systemctl start mnt-data.mount"
        )
        project = shop.project()
        project["services"]["web"] |= {"volumes": ["/mnt/data/app:/data"], "restart": "always"}
        shop.send(project)
        entry = shop.client.add()
        lab.cut_power(WEB)
        row = shop.listed()
        assert (row["health"], row["problem"]) == (
            "unhealthy",
            "/mnt/data is not mounted, and has its data",
        )
        assert shop.sudo("docker ps --quiet --filter name=disk; ls /mnt/data") == ""
        assert "is not mounted" in shop.send(project, status=1)
        shop.sudo("systemctl start mnt-data.mount")
        shop.client.wait(180)
        assert shop.client.entries() == {entry}
        policy = "docker inspect --format '{{.HostConfig.RestartPolicy.Name}}' disk-web-1"
        assert shop.sudo(policy) == "always"


def test_a_reboot_gives_a_container_its_own_time_to_stop(lab):
    script = "trap 'sleep 75; echo flushed > /data/end; exit' TERM; sleep 1d & wait"
    with lab.shop(WEB, "slow", "files") as shop:
        project = shop.project()
        slow = {"entrypoint": ["sh", "-c", script], "stop_grace_period": "3m", "ports": []}
        project["services"]["web"] |= slow
        shop.send(project, "--no-domain")
        boot = shop.sudo("cat /proc/sys/kernel/random/boot_id")
        shop.sudo("systemd-run --on-active=1 systemctl reboot")
        lab.machines.machines[WEB].wait_until(
            lab.machines.shells[WEB],
            lambda shell: shell.run("cat /proc/sys/kernel/random/boot_id") != boot or None,
            what="the next boot",
            timeout=400,
        )
        assert shop.sudo("cat /var/lib/docker/volumes/slow_data/_data/end") == "flushed"
        apps.wait_for_boot(lab.machines, WEB)
        shop.sudo("docker kill slow-web-1")


def test_a_snapshot_counts_for_no_health_check_and_never_leaves_it_frozen(lab):
    freeze = """
import os, time
from proa.machine.apps.data import freezer
from proa.machine.apps.store import App
from proa.machine.system.machine import System
with freezer.frozen(App(System(), "still"), 600):
    time.sleep(6)
    os.kill(os.getpid(), 9)
"""
    with lab.shop(WEB, "still", "files") as shop:
        project = shop.project()
        check = {"test": "wget -qO- 127.0.0.1:8080", "interval": "1s", "retries": 1}
        project["services"]["web"]["healthcheck"] = check | {"start_period": "5s"}
        shop.send(project)
        since = shop.sudo("date +%s")
        with ledger.Writer(shop.server) as writer:
            shop.sudo(f"python3 - <<'END'\n{freeze}\nEND", check=False)
        assert writer.failures == []
        assert 5 < writer.slowest < 15
        time.sleep(3)
        events = f"docker events --since {since} --until $(date +%s) --filter event=health_status"
        assert shop.sudo(events) == ""


def test_snapshots_make_way_for_data(lab):
    def has_snapshot():
        return any(row["snapshot"] for row in json.loads(shop.apps("history", "--json")))

    with lab.shop(WEB, "room", "files") as shop:
        shop.send(shop.project())
        shop.client.fill(20)
        shop.send(shop.project(schema=2))
        assert has_snapshot()
        shop.sudo("fallocate -l $(($(df --output=avail / | tail -1) - 300000))K /ballast")
        end = time.monotonic() + 150
        while has_snapshot() and time.monotonic() < end:
            time.sleep(5)
        shop.sudo("rm /ballast")
        assert not has_snapshot()
