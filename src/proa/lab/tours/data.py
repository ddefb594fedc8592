"""The tour of data: a failed migration, a damaged backup, and a new major version of PostgreSQL.

The application is the ledger. Clients add entries during each change, and the steps then look for
every entry that the ledger has acknowledged.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from proa.lab import hosting, releases
from proa.lab.machines import cluster
from proa.lab.services import images, ledger
from proa.lab.tours import actions, deploy
from proa.lab.tours.deploy import hosting_of
from proa.lab.tours.tour import Step, Tour, expect, requesting

NAME = "web-1"
DOMAIN = "ledger.example.org"

_FAILED, _UNDONE, _UNCONFIRMED = 1, 4, 5
_COMPOSE = """\
services:
  web:
    image: {ledger}
    ports:
      - "8080"
    depends_on:
      - db
    environment:
      - STORE=postgresql
      - DATABASE_PASSWORD=secret
  db:
    image: {postgres}
    environment:
      - POSTGRES_USER=ledger
      - POSTGRES_PASSWORD=secret
    volumes:
      - db:/var/lib/postgresql/data
volumes:
  db:
"""
_BACKUPS = "backup-server"
_REMEMBERED = "expected-entries.json"
_DEPLOY = "proa deploy compose.yaml"
_ROLL_BACK = "proa apps rollback ledger --with-data"
_ASK_VERSION = "proa apps exec ledger db psql -At -U ledger -c 'SHOW server_version'"


def start(tour: Tour) -> list[str]:
    releases.make_keys(tour.site)
    evidence = actions.build(tour, "1.0.0")
    tour.cluster = cluster.create(tour.site, tour.site.release("1.0.0"))
    tour.hosting = tour.services.enter_context(hosting.running(tour.cluster, tour.report))
    tour.report(f"starting {NAME}")
    tour.hosting.start([NAME], root_filesystem="xfs")
    tour.hosting.point(DOMAIN, [NAME])
    filesystem = tour.cluster.run(NAME, "findmnt --noheadings --output FSTYPE --target /var/lib")
    expect(filesystem == "xfs", f"{NAME} has {filesystem} instead of XFS")
    return [*evidence, f"{NAME} is healthy; like every new machine, it keeps its data on XFS"]


def deploy_ledger(tour: Tour) -> list[str]:
    lab = hosting_of(tour)
    compose = _COMPOSE.format(
        ledger=lab.registry.push(ledger.LEDGER, "ledger:1"),
        postgres=lab.registry.push(images.POSTGRES, "postgres:17"),
    )
    lab.workstation.write("ledger/compose.yaml", compose)
    command = (
        f"{_DEPLOY} {NAME} --domain {DOMAIN} --acme-directory {lab.authority.url}"
        f" --backup {deploy.start_backup_server(tour, _BACKUPS)}/ledger"
    )
    return [
        "the ledger is a web application that stores an entry for each POST request",
        "in the next steps, three clients add entries during deployments and backups",
        *_type(tour, "cat compose.yaml"),
        *_type(tour, command, "revision 1 is good", f"https://{DOMAIN} answers."),
    ]


def fail_migration(tour: Tour) -> list[str]:
    hosting_of(tour).registry.push(ledger.LEDGER, "ledger:2", {"SCHEMA": "2", "FAULT": "crash"})
    evidence = [
        "ledger:2 migrates the database, so that ledger:1 cannot read it, and then crashes",
        *_type(tour, "sed -i s/ledger:1/ledger:2/ compose.yaml"),
    ]
    expected = ("the data has schema 2", "back at revision 1, with its data")
    with _writing(tour, evidence):
        evidence += _type(tour, _DEPLOY, *expected, status=_UNDONE)
    return [*evidence, *_type(tour, "sed -i s/ledger:2/ledger:1/ compose.yaml")]


def back_up(tour: Tour) -> list[str]:
    evidence: list[str] = []
    with _writing(tour, evidence):
        evidence += _type(tour, "proa apps backup ledger", "is backed up")
    return [*evidence, *_pass_drill(tour)]


def damage_backup(tour: Tour) -> list[str]:
    evidence: list[str] = []
    earlier = _packs(tour)
    with _writing(tour, evidence):
        evidence += _type(tour, "proa apps backup ledger", "is backed up")
    pack = max(_packs(tour) - earlier, key=lambda path: path.stat().st_size)
    with pack.open("r+b") as file:
        file.write(os.urandom(16))
    return [
        *evidence,
        "the disk of the backup server now damages 16 bytes of the newest backup",
        *_type(tour, "proa apps drill ledger", "cannot be restored", status=_FAILED),
        *_type(tour, "proa apps", "drill", "cannot be restored"),
    ]


def replace_repository(tour: Tour) -> list[str]:
    server = deploy.start_backup_server(tour, "second-backup-server")
    return [
        "backups share unchanged data, so later ones in that repository could be damaged too",
        *_type(tour, f"{_DEPLOY} --backup {server}/ledger", "revision 3 is good"),
        *_type(tour, "proa apps backup ledger", "is backed up"),
        *_pass_drill(tour),
    ]


def upgrade(tour: Tour) -> list[str]:
    hosting_of(tour).registry.push(images.POSTGRES_18, "postgres:18")
    edit = "sed -i 's/postgres:17/postgres:18/; s|postgresql/data|postgresql|' compose.yaml"
    evidence = [
        "the image of PostgreSQL 18 expects its volume at /var/lib/postgresql",
        *_type(tour, edit),
        *_type(tour, f"{_DEPLOY} --dry-run", "from PostgreSQL 17 to 18"),
    ]
    with _writing(tour, evidence):
        _remember(tour, _client(tour).entries())
        evidence += _type(tour, _DEPLOY, "revision 4 is good")
    return [*evidence, *_expect_postgresql(tour, 18)]


def undo_upgrade(tour: Tour) -> list[str]:
    client = _client(tour)
    evidence = _type(tour, _ROLL_BACK, "is kept as a snapshot", status=_UNCONFIRMED)
    with requesting(DOMAIN):
        earlier = client.entries()
        with ledger.Writer(client.server) as writer:
            latest = client.add()
            evidence += _type(tour, f"{_ROLL_BACK} --yes", "back at revision 3, with its data")
        _expect_no_failure(writer)
        entries = _expect_entries(client, _remembered(tour))
    expect(latest not in entries, "the ledger still has an entry from after the upgrade")
    set_aside = (earlier | writer.ids() | {latest}) - entries
    _remember(tour, earlier | set_aside)
    return [
        *evidence,
        f"meanwhile, {writer}",
        f"the ledger has its entries from before the upgrade; as announced, it lacks the"
        f" {len(set_aside)} that PostgreSQL 18 has stored",
        *_expect_postgresql(tour, 17),
    ]


def undo_rollback(tour: Tour) -> list[str]:
    evidence = _type(tour, f"{_ROLL_BACK} --to 4 --yes", "back at revision 4, with its data")
    with requesting(DOMAIN):
        entries = _expect_entries(_client(tour), _remembered(tour))
    return [
        *evidence,
        f"the ledger again has all {len(entries)} entries that it had before the rollback",
        *_expect_postgresql(tour, 18),
    ]


def _type(tour: Tour, command: str, *expected: str, status: int = 0) -> list[str]:
    return deploy.type_command(tour, "ledger", command, *expected, status=status)


def _client(tour: Tour) -> ledger.Client:
    return ledger.Client(hosting_of(tour).server(DOMAIN, NAME))


@contextlib.contextmanager
def _writing(tour: Tour, evidence: list[str]) -> Iterator[None]:
    """Add entries meanwhile. Then check that no request has failed, and that no entry is lost."""
    client = _client(tour)
    with requesting(DOMAIN):
        earlier = client.entries()
        with ledger.Writer(client.server) as writer:
            time.sleep(1)
            yield
        _expect_no_failure(writer)
        entries = _expect_entries(client, earlier | writer.ids())
    evidence += [
        f"meanwhile, {writer}",
        f"the ledger has all {len(entries)} entries, and its database passes the integrity check",
    ]


def _expect_no_failure(writer: ledger.Writer) -> None:
    expect(not writer.failures, "\n".join([str(writer), *writer.failures[:10]]))


def _expect_entries(client: ledger.Client, expected: set[int]) -> set[int]:
    """Return all entries. Fail the step if the database is damaged, or lacks an expected one."""
    client.check()
    entries = client.entries()
    expect(expected <= entries, f"{len(expected - entries)} acknowledged entries are lost")
    return entries


def _remember(tour: Tour, entries: set[int]) -> None:
    """Save the entries that the next step must find."""
    (tour.site.home / _REMEMBERED).write_text(json.dumps(sorted(entries)))


def _remembered(tour: Tour) -> set[int]:
    return set(json.loads((tour.site.home / _REMEMBERED).read_text()))


def _pass_drill(tour: Tour) -> list[str]:
    return [
        *_type(tour, "proa apps drill ledger", "restore drill passed and took"),
        *_type(tour, "proa apps", "restore drill passed"),
    ]


def _packs(tour: Tour) -> set[Path]:
    """Return the files in which the backup server keeps the content of the backups."""
    return set((tour.site.home / _BACKUPS).glob("*/data/*/*"))


def _expect_postgresql(tour: Tour, major: int) -> list[str]:
    shown = _type(tour, _ASK_VERSION)
    expect(shown[-1].strip().startswith(f"{major}."), "\n".join([*shown, f"that is not {major}"]))
    return shown


STEPS: Sequence[Step] = (
    Step("start", "Start a machine, a registry and a certificate authority", start),
    Step("deploy", "Deploy an application with PostgreSQL 17, and turn on backups", deploy_ledger),
    Step("migration", "Deploy a migration that fails: Proa rolls back the data", fail_migration),
    Step("backup", "Make a backup, and prove that it can be restored", back_up),
    Step("damage", "Damage the next backup: the restore drill finds it", damage_backup),
    Step("replace", "Move the backups to another server: the drill passes", replace_repository),
    Step("upgrade", "Upgrade to PostgreSQL 18 in one deployment", upgrade),
    Step("undo", "Roll back to PostgreSQL 17, with the data from before", undo_upgrade),
    Step("redo", "Undo that rollback: the entries of PostgreSQL 18 were kept", undo_rollback),
)
