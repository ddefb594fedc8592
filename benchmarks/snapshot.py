"""Backups from snapshots on XFS, compared with the dumps of Proa 0.3.0 on ext4.

    PYTHONPATH=src:tests python -m benchmarks.snapshot > benchmarks/results/snapshot.txt

Two machines in systemd-nspawn, each with its own file system on a loop device, run the same
application: PostgreSQL with pgbench's tables, a volume with small files, and a web service that
writes to the database. It needs root, git's history, and 50 GB of disk space.

* Backups: three clients write through the proxy, and pgbench writes at a fixed rate. Between the
  two backups, pgbench writes as fast as it can, all over its largest table.
* Rate: pgbench on both machines in turn. Before each round on XFS, a deployment takes a new
  snapshot, so that every first write to a block has to copy it.
"""

from __future__ import annotations

import argparse
import os
import re
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from proa import paths
from proa.lab import releases
from proa.lab.services import ledger
from proa.lab.tours import actions, tour
from support import released
from support.apps import ledgers
from support.apps.ledgers import Shop

OLD_COMMIT = "74ae7d82"
SCALE_FOR_A_GIGABYTE = 64
FILES = 50_000
BACKGROUND_RATE = 20
ROUNDS = 3
ROUND_SECONDS = 40

_MAKE_FILES = f"""\
import os
for number in range({FILES}):
    os.makedirs(f"{{number // 500}}", exist_ok=True)
    with open(f"{{number // 500}}/{{number}}", "wb") as file:
        file.write(os.urandom(4096))
"""
_PGBENCH = "docker exec --env PGUSER=ledger shop-db-1 pgbench"


@dataclass(frozen=True)
class Backup:
    """One backup, in seconds."""

    length: float
    slowest_request: float
    failures: int


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--gigabytes", type=float, default=10, help="the size of the database")
    gigabytes = parser.parse_args().gigabytes
    os.environ["PYTHONPATH"] = str(paths.PACKAGE.parent)  # `proa` runs in another directory
    results = sys.stdout
    sys.stdout = sys.stderr  # the helpers print each command
    with tour.stage(paths.cache_dir(), keep=False) as stage:
        site = stage.site
        releases.make_keys(site)
        new = releases.provide(site, "1.0.0", print, actions.recipe("1.0.0"))
        old = released.release(released.OldSite(site.home, site.cache, OLD_COMMIT))
        with (
            ledgers.running(site, new, home(site.home, "new")) as new_lab,
            ledgers.running(site, old, home(site.home, "old")) as old_lab,
        ):
            shops = {
                "Proa on XFS": fill(new_lab, "new", "xfs", gigabytes),
                "0.3.0 on ext4": fill(old_lab, "old", "ext4", gigabytes),
            }
            backups = {name: two_backups(shop) for name, shop in shops.items()}
            measured = rates(*shops.values())
            size = sql(shops["Proa on XFS"], "SELECT pg_database_size('ledger')")
    sys.stdout = results
    print(f"{os.cpu_count()} processors; a database of {int(size) / 1e9:.1f} GB, {FILES:,} files")
    show(backups, *measured)
    print(f"\nload average of the host at the end: {os.getloadavg()[0]:.1f}")
    return 0


def home(parent: Path, name: str) -> Path:
    (parent / name).mkdir()
    return parent / name


def project(shop: Shop, label: object) -> dict:
    written = shop.project()
    written["services"]["web"] |= {"volumes": ["files:/files"], "labels": {"round": str(label)}}
    written["volumes"]["files"] = None
    return written


def fill(lab: ledgers.Lab, machine: str, filesystem: str, gigabytes: float) -> Shop:
    lab.add(machine, filesystem, size=60 << 30)
    shop = Shop(lab, machine, "shop", "postgresql")
    shop.send(project(shop, "first"), "--backup", "/srv/restic")
    shop.client.wait()
    scale = round(gigabytes * SCALE_FOR_A_GIGABYTE)
    run(shop, f"{_PGBENCH} --initialize --init-steps=dtgvp --scale={scale} --quiet")
    run(shop, f"cd /var/lib/docker/volumes/shop_files/_data; python3 - <<'END'\n{_MAKE_FILES}END")
    sql(shop, "CHECKPOINT")
    return shop


def run(shop: Shop, script: str) -> str:
    shell = shop.machines.shells[shop.machine]
    return shell.run("sudo sh -e", stdin=script.encode(), timeout=3600)


def sql(shop: Shop, statement: str) -> str:
    return run(shop, f'docker exec shop-db-1 psql -AtU ledger -c "{statement}"')


def pgbench(shop: Shop) -> float:
    printed = run(shop, f"{_PGBENCH} --no-vacuum --client=4 --time={ROUND_SECONDS}")
    sql(shop, "CHECKPOINT")  # or it would slow down the other machine
    return float(re.search(r"tps = ([0-9.]+)", printed)[1])


def two_backups(shop: Shop) -> list[Backup]:
    first = back_up(shop)
    pgbench(shop)
    return [first, back_up(shop)]


def back_up(shop: Shop) -> Backup:
    background = f"{_PGBENCH} --no-vacuum --time=3600 --rate={BACKGROUND_RATE}"
    run(shop, background.replace("exec", "exec --detach"))
    with ledger.Writer(shop.server) as writer:
        began = time.monotonic()
        run(shop, "proactl apps backup shop")
        length = time.monotonic() - began
    run(shop, "pkill -x pgbench")
    print(f"{shop.machine}: {length:.0f} s; {writer}")
    return Backup(length, writer.slowest, len(writer.failures))


def rates(new: Shop, old: Shop) -> tuple[list[float], list[float]]:
    with_snapshot = []
    plain = []
    for number in range(ROUNDS):
        new.send(project(new, number), "--skip-backup")
        with_snapshot.append(pgbench(new))
        plain.append(pgbench(old))
    return with_snapshot, plain


def show(backups: dict[str, list[Backup]], on_xfs: list[float], on_ext4: list[float]) -> None:
    print(f"\n{'':<15} {'backup':<7} {'seconds':>8} {'slowest request':>16} {'failed':>7}")
    for name, pair in backups.items():
        for which, backup in zip(("first", "second"), pair, strict=True):
            cells = f"{backup.length:>8.0f} {backup.slowest_request:>14.2f} s {backup.failures:>7}"
            print(f"{name:<15} {which:<7} {cells}")
    new, old = (pair[1].length for pair in backups.values())
    print(f"second backup: {new / old:.2f} of the time of 0.3.0")
    print("\npgbench, transactions a second")
    print(f"XFS with a snapshot  {'  '.join(f'{rate:6.0f}' for rate in on_xfs)}")
    print(f"ext4                 {'  '.join(f'{rate:6.0f}' for rate in on_ext4)}")
    print(f"ratio of the medians: {statistics.median(on_xfs) / statistics.median(on_ext4):.2f}")


if __name__ == "__main__":
    sys.exit(main())
