"""Backups with real restic, PostgreSQL and MariaDB, on two machines in systemd-nspawn.

The application runs on web-1. web-2 keeps the repository, by SFTP, and is the empty machine.
The tests continue one another.
"""

import json
import shlex

import pytest

from proa.lab.services import images
from support import apps

pytestmark = pytest.mark.machine

DOMAIN = "shop.localhost"
SECRET = "correct-horse"
APP = "/var/lib/proa/apps/shop"
# The names must not matter.
IMAGES = {"first": images.POSTGRES, "second": images.MARIADB}

IN_POSTGRESQL = """
CREATE ROLE clerk LOGIN PASSWORD 'clerk';
CREATE TABLE orders AS SELECT n, md5(n::text) FROM generate_series(1, 20000) n;
CREATE DATABASE "odd name" OWNER clerk;
\\connect "odd name"
CREATE EXTENSION earthdistance CASCADE;
CREATE TABLE notes AS SELECT 1 AS n, 'CREATE ROLE "Owner"; ü' AS note;
CREATE INDEX ON notes (ll_to_earth(n, n));
GRANT SELECT ON notes TO clerk;
ALTER SYSTEM SET work_mem = '7MB';
"""
IN_MARIADB = """
CREATE TABLE posts (id int PRIMARY KEY, body blob, title text);
INSERT INTO posts VALUES (1, x'00ff0d0a', '😀');
CREATE VIEW titles AS SELECT title FROM posts;
CREATE PROCEDURE count_posts() SELECT count(*) FROM posts;
"""
CONTENT = {
    "orders": "20000",
    "notes": 'CREATE ROLE "Owner"; ü|7MB',
    "wiki": "00FF0D0A\t😀\n1",
    "blog": "00FF0D0A\t😀\n1",
    "files": "named\nanonymous\nrelative\nabsolute\nsingle",
    "owner": "1234:4321 750",
}
# The tests start the timer's service themselves.
ONLY_ON_REQUEST = b"""
cd /run/systemd/system && mkdir -p proa-apps-backup.timer.d && cd proa-apps-backup.timer.d
printf '[Timer]\\nOnCalendar=\\nOnActiveSec=1y\\n' > later.conf
systemctl daemon-reload
"""
FILES = "/named/a /anonymous/a /relative/a /absolute/a /single"


@pytest.fixture(scope="module")
def shop(site, release, tmp_path_factory):
    with apps.running(site, release, ["web-1", "web-2"]) as machines:
        for name, image in IMAGES.items():
            archive = images.archive(site.cache, image, print).read_bytes()
            machines.shells["web-1"].run(f"sudo {image.import_command(name)}", stdin=archive)
        machines.run("web-1", "sudo mkdir -p /srv/shop && sudo touch /srv/single")
        for name in ("web-1", "web-2"):
            machines.shells[name].run("sudo sh -e", stdin=ONLY_ON_REQUEST)
        yield apps.Workstation(machines, tmp_path_factory.mktemp("workstation") / "shop")


@pytest.fixture(scope="module")
def repository(shop):
    (route,) = json.loads(shop.run("web-2", "ip -json route get 10.0.2.2"))
    return f"sftp:core@{route['prefsrc']}:backups"


def write(shop, version, **variables):
    mounts = ["named:/named", "/anonymous", "./relative:/relative", "/srv/shop:/absolute"]
    mounts += ["/srv/single:/single", "/run/docker.sock:/docker.sock", "/:/host"]
    web = apps.service(
        build=".", expose=[8080], volumes=mounts, environment={"VERSION": version, **variables}
    )
    del web["image"]
    user = {"MYSQL_USER": "writer", "MYSQL_PASSWORD": SECRET, "MYSQL_DATABASE": "my-site"}
    services = {
        "web": web,
        "db": {
            "image": "first",
            "environment": {"POSTGRES_USER": "Owner", "POSTGRES_PASSWORD_FILE": "/run/secrets/db"},
            "secrets": ["db"],
            "volumes": ["db:/var/lib/postgresql/data"],
        },
        "wiki": {
            "image": "second",
            "environment": {**user, "MARIADB_ROOT_PASSWORD_FILE": "/run/secrets/db"},
            "secrets": ["db"],
            "volumes": ["./wiki:/var/lib/mysql"],
        },
        "blog": {"image": "second", "environment": {**user, "MYSQL_RANDOM_ROOT_PASSWORD": "1"}},
    }
    checks = {"db": "pg_isready -h 127.0.0.1", "wiki": "mariadb-admin ping"}
    for name in ("db", "wiki", "blog"):
        services[name]["healthcheck"] = {"test": checks.get(name, checks["wiki"])}
    shop.write(services, volumes={"named": None, "db": None}, secrets={"db": {"file": "./db"}})
    (shop.directory / "db").write_text(SECRET)
    (shop.directory / "Dockerfile").write_text("FROM base\nCOPY Dockerfile /built\n")


def inside(shop, machine, service, command, text=""):
    docker = f"sudo docker exec -i shop-{service}-1 sh -ec {shlex.quote(command)}"
    return shop.machines.shells[machine].run(docker, stdin=text.encode())


def psql(shop, machine, text):
    return inside(shop, machine, "db", "psql -qAt -v ON_ERROR_STOP=1 -U Owner", text)


def mariadb(shop, machine, service, text):
    client = "mariadb -N --default-character-set=utf8mb4 -u writer -p$MYSQL_PASSWORD my-site"
    return inside(shop, machine, service, client, text)


def content(shop, machine):
    """Return what the application's own users find."""
    clerk = "PGPASSWORD=clerk psql -At -h $(hostname) -U clerk 'odd name'"
    posts = "SELECT hex(body), title FROM posts JOIN titles USING (title); CALL count_posts();"
    return {
        "orders": psql(shop, machine, "SELECT count(*) FROM orders WHERE md5 = md5(n::text)"),
        "notes": inside(
            shop, machine, "db", clerk, "SELECT note, current_setting('work_mem') FROM notes"
        ),
        "wiki": mariadb(shop, machine, "wiki", posts),
        "blog": mariadb(shop, machine, "blog", posts),
        "files": inside(shop, machine, "web", f"cat {FILES}"),
        "owner": inside(shop, machine, "web", "stat -c '%u:%g %a' /named"),
    }


def listed(shop, machine="web-1"):
    (row,) = json.loads(shop.proa("apps", "--on", machine, "--json"))
    return row


def snapshots(shop):
    output = shop.run("web-1", "sudo proactl apps backup shop --list --json 2> /dev/null")
    return json.loads(output)["snapshots"]


def restic(shop, arguments):
    password = (shop.machines.site.home / "backups/shop.password").read_bytes()
    return shop.machines.shells["web-2"].run(f"restic -r backups {arguments}", stdin=password)


def nightly(shop):
    """Run what the timer starts, as if the last night had been missed."""
    record = f"{APP}/backup.json"
    forget = f"jq '.nightly = 0' {record} > /run/record && cp /run/record {record}"
    shop.run("web-1", f"sudo sh -c {shlex.quote(forget)}")
    shop.run("web-1", "sudo systemctl start --wait proa-apps-backup.service")


def test_a_repository_that_refuses_the_login_stops_the_deployment(shop, repository):
    write(shop, 1)
    output = shop.deploy("web-1", "--domain", DOMAIN, "--backup", repository, status=1)
    assert "Permission denied" in output
    assert shop.run("web-1", "sudo docker ps --all --quiet") == ""
    line = output.splitlines()[-1].strip()
    assert line.startswith("restrict ssh-ed25519 ")
    shop.run("web-2", f"mkdir -p .ssh && echo {line} >> .ssh/authorized_keys")


def test_the_owner_gets_the_password_before_the_first_backup(shop, repository):
    output = shop.deploy("web-1", "--domain", DOMAIN, "--backup", repository)
    file = shop.machines.site.home / "backups/shop.password"
    assert f"is: {file.read_text()}" in output
    assert file.stat().st_mode & 0o777 == 0o600
    assert "backups leave out /\n" in output
    assert json.loads(restic(shop, "snapshots --json")) == []
    assert shop.run("web-1", "systemctl is-active proa-apps-backup.timer") == "active"


def test_the_nightly_backup_has_the_files_of_one_instant_and_is_drilled(shop):
    psql(shop, "web-1", IN_POSTGRESQL + "SELECT pg_reload_conf();")
    for service in ("wiki", "blog"):
        mariadb(shop, "web-1", service, IN_MARIADB)
    fill = f"for file in {FILES}; do echo $file | cut -d/ -f2 > $file; done"
    inside(shop, "web-1", "web", f"{fill}; chown 1234:4321 /named; chmod 750 /named")
    assert content(shop, "web-1") == CONTENT
    kept = shop.run("web-1", f"sudo ls {APP}/snapshots")
    nightly(shop)
    row = listed(shop)
    assert (row["backup_problem"], row["backed_up"] > 0) == ("", True)
    (snapshot,) = snapshots(shop)
    assert (snapshot["machine"], snapshot["reason"]) == ("web-1", "nightly")
    files = restic(shop, f"ls {snapshot['id']}")
    for name in ("/shop_db/_data/PG_VERSION", "/data/wiki/ibdata1", "/srv/single"):
        assert name in files
    assert "docker.sock" not in files
    assert (row["drill_problem"], row["drill"]["omitted"]) == ("", "")
    assert shop.run("web-1", f"sudo ls {APP}/snapshots") == kept
    assert shop.run("web-1", "sudo docker ps --all --quiet --filter name=drill") == ""
    password = (shop.machines.site.home / "backups/shop.password").read_text().strip()
    for secret in (SECRET, password):
        assert secret not in shop.run("web-1", "sudo journalctl --all")
    assert shop.run("web-1", f"grep -rsl -e {password} /var/lib/proa /run", check=False) == ""


def test_a_bad_deployment_names_the_backup_that_it_has_made(shop):
    write(shop, 2, FAULT="500")
    output = shop.deploy("--json", status=4)
    last = snapshots(shop)[-1]
    assert last["reason"] == "before-deployment"
    assert f'"snapshot": "{last["id"]}"' in output


def test_a_repository_that_fails_blocks_no_deployment(shop):
    shop.run("web-2", "mv backups elsewhere")
    write(shop, 2)
    assert "revision 3 is good" in shop.deploy()
    nightly(shop)
    assert "the backup has failed: the repository does not exist" in shop.proa("apps")
    assert shop.run("web-1", "sudo proactl health") == "healthy"
    shop.run("web-2", "mv elsewhere backups")
    shop.run("web-1", "sudo systemctl start --wait proa-apps-upload.service")
    assert [snapshot["reason"] for snapshot in snapshots(shop)[-2:]] == ["before-deployment"] * 2


def test_a_restore_asks_first_and_saves_what_it_replaces(shop):
    psql(shop, "web-1", "DELETE FROM orders")
    inside(shop, "web-1", "web", "echo new > /named/new; rm /anonymous/a; echo > /single")
    output = shop.proa("apps", "restore", "shop", status=5)
    assert "the volume shop_db" in output
    assert shop.get("web-1", DOMAIN) == "2"
    shop.proa("apps", "restore", "shop", "--yes")
    assert shop.get("web-1", DOMAIN) == "1"
    assert content(shop, "web-1") == CONTENT
    assert inside(shop, "web-1", "web", "ls /named") == "a"
    saved = snapshots(shop)[-1]
    assert saved["reason"] == "before-restore"
    assert restic(shop, f"dump {saved['id']} /var/lib/docker/volumes/shop_named/_data/new") == "new"


def test_an_interrupted_restore_starts_nothing_and_is_finished_later(shop):
    psql(shop, "web-1", "DELETE FROM orders")
    with shop.start("apps", "restore", "shop", "--yes") as restore:
        loading = "until pgrep -f [r]estore.*--delete > /dev/null; do sleep 0.05; done"
        shop.run("web-1", f"sudo sh -c '{loading}; systemctl kill -s KILL \"run-*.service\"'")
        restore.communicate(timeout=300)
    assert "a restore has not finished" in listed(shop)["backup_problem"]
    assert "a restore has not finished" in shop.deploy(status=1)
    assert shop.run("web-1", "sudo docker ps --quiet --filter name=shop-") == ""
    nightly(shop)
    assert content(shop, "web-1") == CONTENT


def test_a_machine_deletes_only_its_own_old_backups(shop):
    last = json.loads(restic(shop, "snapshots --tag proa --json"))[-1]
    (own,) = (tag for tag in last["tags"] if tag.startswith("machine-id="))
    other = "machine-id=other"
    tags = [f"proa,{own}", f"proa,{own}", f"proa,{other}", f"proa-part,{own}", f"proa,{own}"]
    for hour, tag in enumerate(tags):
        restic(shop, f"backup -q --host shop --tag {tag} --time '2020-01-01 0{hour}:00:00' .ssh")
    nightly(shop)
    left = json.loads(restic(shop, "snapshots --json --path /home/core/.ssh"))
    # restic keeps the last one of that week, and the oldest of all.
    assert [snapshot["time"][11:13] for snapshot in left] == ["00", "02", "04"]
    restic(shop, f"forget {' '.join(snapshot['id'] for snapshot in left)}")
    assert "no errors were found" in restic(shop, "check")


def test_one_command_restores_to_an_empty_machine(shop):
    psql(shop, "web-1", "DELETE FROM orders WHERE n > 5")
    assert "shop is backed up as" in shop.proa("apps", "backup", "shop")
    assert listed(shop)["backup_problem"] == ""
    keys = json.loads(shop.run("web-1", f"sudo cat {APP}/keys.json"))
    shop.proa("apps", "restore", "shop", "--on", "web-2")
    assert content(shop, "web-2") == {**CONTENT, "orders": "5"}
    assert shop.get("web-2", DOMAIN, "/file/built").startswith("FROM base")
    assert inside(shop, "web-2", "wiki", f"mariadb -N -p{SECRET}", "SELECT 1") == "1"
    assert json.loads(shop.run("web-2", f"sudo cat {APP}/keys.json")) == keys
    row = listed(shop, "web-2")
    assert (row["health"], row["backed_up"], row["backup_problem"]) == ("healthy", 0, "")
