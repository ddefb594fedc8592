"""Backups where something is lacking: space, memory, an image, or a repository that works."""

import json
import time

import pytest

from proa.lab.services import ledger
from support.apps import ledgers

pytestmark = [pytest.mark.machine, pytest.mark.slow]

WEB = "web-1"
SPARE = "web-2"


@pytest.fixture(scope="module")
def lab(site, release, tmp_path_factory):
    with ledgers.running(site, release, tmp_path_factory.mktemp("workstation")) as lab:
        lab.add(WEB, "ext4", size=6 << 30)
        lab.machines.run(WEB, "sudo mkdir /mnt/r && sudo mount -t tmpfs -o size=2g none /mnt/r")
        yield lab


@pytest.fixture
def leave_free(lab):
    """Return a function that fills the disk, except for some megabytes."""

    def fill(megabytes):
        size = f"$(($(df --output=avail / | tail -1) - {megabytes * 1024}))K"
        lab.machines.run(WEB, f"sudo fallocate -l {size} /ballast")

    yield fill
    lab.machines.run(WEB, "sudo sh -c 'rm -rf /ballast /mnt/r/*'")


def backups(shop):
    listed = shop.sudo(f"proactl apps backup {shop.name} --list --json 2> /dev/null")
    return json.loads(listed)["snapshots"]


def restic(shop, arguments):
    password = (shop.machines.site.home / f"backups/{shop.name}.password").read_text().strip()
    return shop.sudo(f"RESTIC_PASSWORD={password} restic -r /mnt/r/{shop.name} {arguments}")


def start(shop, *options, **project):
    shop.send(shop.project(**project), "--backup", f"/mnt/r/{shop.name}", *options)
    shop.client.wait()


@pytest.mark.parametrize("store", ["postgresql", "mysql", "sqlite-wal"])
def test_without_room_for_a_snapshot_a_database_is_saved_by_its_own_means(lab, leave_free, store):
    with lab.shop(WEB, "tight", store) as shop:
        start(shop)
        shop.client.fill(20)
        leave_free(600)  # less than the reserve
        with ledger.Writer(shop.server) as writer:
            began = time.monotonic()
            output = shop.apps("backup")
        assert ("dumping the database" in output) is (store != "sqlite-wal")
        assert writer.failures == []
        assert "the disk has no room for a copy, so the backup was only read" in shop.apps("drill")
        shop.sudo("rm /ballast")
        assert "restore drill passed and took" in shop.apps("drill")
        shop.apps("restore", "--yes")
        shop.client.wait()
        assert shop.client.check()["megabytes"] >= 20
        assert writer.ids(before=began) <= shop.client.entries()


def test_a_copy_that_may_be_inconsistent_is_never_called_good(lab, leave_free):
    with lab.shop(WEB, "torn", "sqlite") as shop:
        start(shop)
        shop.client.fill(50)
        leave_free(600)
        shop.apps("backup")  # nothing writes
        (good,) = backups(shop)
        assert good["reason"] == "manual"
        with ledger.Writer(shop.server):
            assert "a file has changed while it was read" in shop.apps("backup", status=1)
            refusal = shop.send(shop.project(schema=2), status=1)
        assert "add --skip-backup" in refusal
        assert backups(shop)[-1]["reason"] == "maybe-inconsistent"
        assert "the backup has failed" in shop.listed()["backup_problem"]
        assert good["id"] in shop.apps("restore", status=5)


def test_files_that_come_and_go_fail_no_backup(lab, leave_free):
    with lab.shop(WEB, "busy", "files") as shop:
        start(shop)
        churn = "while :; do for n in $(seq 200); do : > $n.$i; done; rm *.$i; i=$((i+1)); done"
        shop.sudo(f"docker exec -d -w /data busy-web-1 sh -c 'mkdir t; cd t; {churn}'")
        shop.apps("backup")
        leave_free(600)  # restic now reads them in place
        for _ in range(3):
            shop.apps("backup")


def test_a_full_repository_fails_quickly_and_blocks_nothing(lab, leave_free):
    with lab.shop(WEB, "full", "postgresql") as shop:
        shop.sudo("mkdir /mnt/small; mount -t tmpfs -o size=12m none /mnt/small")
        shop.send(shop.project(), "--backup", "/mnt/small/r")
        shop.sudo("mount -o remount,size=1g /mnt/small; proactl apps backup full")
        shop.sudo("mount -o remount,size=$(($(du -sm /mnt/small | cut -f1) + 12))m /mnt/small")
        shop.client.fill(100)
        assert "is good" in shop.send(shop.project(schema=2), "--backup", "/mnt/small/r")
        leave_free(600)
        began = time.monotonic()
        assert "the repository is full" in shop.apps("backup", status=1)
        assert time.monotonic() - began < 90
        assert shop.sudo("sleep 1; pgrep -c pg_dump || true") == "0"
        shop.sudo("systemctl start --wait proa-apps-backup.service")
        assert "the repository is full" in shop.listed()["backup_problem"]
        shop.sudo("rm /ballast")
        assert "the present data is kept as a snapshot" in shop.apps("restore", "--yes")
        assert shop.client.wait() == 1
        shop.apps("rollback", "--with-data", "--to", "2", "--yes")
        assert shop.client.check()["megabytes"] >= 100


def test_a_stalled_repository_blocks_no_rollback(lab, leave_free):
    with lab.shop(WEB, "stall", "files") as shop:
        start(shop)
        shop.client.fill(50)
        project = shop.project()
        project["services"]["web"]["labels"] = {"new": "yes"}
        shop.send(project, "--skip-backup")
        with shop.start("apps", "backup", "stall") as backup:
            shop.sudo("until pkill -STOP -f '^/usr/bin/restic.* backup '; do sleep 0.02; done")
            assert "revision 1 is good" in shop.apps("rollback")
            assert backup.poll() is None
            shop.sudo("pkill -CONT restic")
            assert backup.wait() == 0


def test_excluded_paths_are_neither_saved_nor_replaced(lab, leave_free):
    with lab.shop(WEB, "part", "sqlite") as shop:
        start(shop, "--exclude", "./data/cache")
        inside = "docker exec -w /data part-web-1 sh -c"
        shop.sudo(f"{inside} 'mkdir cache; echo 1 > cache/a; echo 1 > b'")
        shop.apps("backup")
        assert "cache" not in restic(shop, "ls latest")
        shop.sudo(f"{inside} 'echo 2 > cache/a; echo 2 > b'")
        shop.apps("restore", "--yes")
        assert shop.sudo(f"{inside} 'cat cache/a b'") == "2\n1"
        refusal = shop.send(shop.project(), "--exclude", "media", status=1)
        assert "media is not in a volume or a mount" in refusal


def test_a_file_that_changes_without_its_size_or_time_is_saved_again(lab, leave_free):
    with lab.shop(WEB, "same", "sqlite") as shop:
        start(shop)
        for text in ("one", "two"):
            shop.sudo(f"docker exec -w /data same-web-1 sh -c 'echo {text} > a; touch -d @1 a'")
            shop.apps("backup")
        assert restic(shop, "dump latest /var/lib/proa/apps/same/data/data/a") == "two"


def test_the_copy_of_a_drill_reaches_nothing(lab, leave_free):
    probe = (
        "test ! -e /data/copy || for port in 22 443; do"
        " for host in $(ip route | awk '{print $NF}' | sed 's/[0-9]*$/1/') 10.0.2.2; do"
        " ! nc -w 2 $host $port < /dev/null || exit 1; done; done;"
        " test ! -e /data/copy || test ! -e /share/real || exit 1;"
        " test ! -e /data/copy || test ! -S /docker.sock"
    )
    with lab.shop(WEB, "alone", "files") as shop:
        shop.sudo("mkdir -p /srv/share; touch /srv/share/real")
        project = shop.project()
        web = project["services"]["web"]
        web["volumes"] += ["/srv/share:/share", "/run/docker.sock:/docker.sock:ro"]
        web["healthcheck"] = {"test": probe.replace("$", "$$"), "interval": "5s"}
        shop.send(project, "--backup", "/mnt/r/alone", "--exclude", "/srv/share")
        marker = "/var/lib/docker/volumes/alone_data/_data/copy"
        shop.sudo(f"touch {marker}; proactl apps backup alone; rm {marker}")
        assert "restore drill passed and took" in shop.apps("drill")
        assert shop.sudo("proactl health") == "healthy"


def test_a_restore_gets_the_data_out_although_its_image_is_gone(lab, leave_free):
    with lab.shop(WEB, "gone", "files") as shop:
        start(shop)
        entry = shop.client.add()
        shop.apps("backup")
        lab.add(SPARE, "xfs")
        # As if the image had been in a registry, which has deleted it.
        restic(shop, "forget --tag proa-part --unsafe-allow-remove-all")
        archive = lab.machines.shells[WEB].run("sudo tar -C /mnt -c r/gone | base64")
        lab.machines.shells[SPARE].run("base64 -d | sudo tar -C /mnt -x", stdin=archive.encode())
        output = shop.apps("restore", "--on", SPARE, status=4)
        assert "the data is restored, but web cannot start" in output
        assert "gone still runs on web-1, and deployments still go there" in output
        assert "web-1  gone" in shop.deploy()
        lab.provider(SPARE)("ledger:1")
        shop.deploy(SPARE)
        assert ledger.Client(lab.endpoint(SPARE, shop.domain)).entries() == {entry}


def test_a_second_database_behind_one_domain_gets_a_warning(lab):
    with lab.shop(WEB, "twice", "sqlite") as shop:
        shop.send(shop.project())
        lab.provider(SPARE)("ledger:1")
        output = shop.deploy(WEB, SPARE, "--dry-run")
        assert "web-2 would get another, empty database in web behind the same domain" in output
