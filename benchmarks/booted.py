"""Measure an update of a booted machine, from the old to the new release of a pair.

    PYTHONPATH=$PWD/src python -m benchmarks.booted PAIR [--payload auto|full|image] [--json]

The updater runs as on any machine: in its own unit, which may use 64 MiB of memory. Both releases
are built for this benchmark, with the versions 1.0.0 and 1.1.0, because they must trust the keys of
its repository. They are kept in ``--site``. The test of power cuts can use them too (see
docs/contributing/testing-updates.md):

    PROA_KILLS=30 PROA_KILLS_SITE=SITE ./proa test --all -- -k power_cuts -s

The machine may be emulated, so compare its times only with each other. Memory is the peak that the
kernel reports for the unit (``memory.peak``).
"""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks import pairs

from proa import paths
from proa.testbed import up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.configdrive import cloud_config
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import Shell
from proa.testbed.site import Site, server_port
from proa.wire.errors import UserError

OLD = "1.0.0"
NEW = "1.1.0"
NAME = "booted"
MEMORY_MIB = 512
UPDATE_SECONDS = 4 * 3600
UNIT = "proa-update.service"


@dataclass(frozen=True)
class Update:
    """A committed update: bytes downloaded, bytes of memory, seconds of CPU time and in total."""

    pair: str
    payload: str
    fetched: int
    peak: int
    processor: float
    seconds: float


def main(arguments: Sequence[str] | None = None) -> int:
    args = parse(arguments)
    home = (args.site or paths.cache_dir() / "booted" / args.pair).absolute()
    site = Site(home, paths.cache_dir())
    try:
        prepare(site, args.pair, args.work.absolute())
        with contextlib.ExitStack() as undo:
            guest, remote = boot(site, args.payload, undo)
            update = measure(guest, remote, args.pair)
    except UserError as error:
        say(f"booted: {error}")
        return 1
    if args.json:
        print(json.dumps(asdict(update)))
    else:
        print(
            f"{update.pair}, {update.payload}: downloaded {update.fetched:,} bytes,"
            f" {update.peak:,} bytes of memory, {update.processor:.1f} s of CPU time,"
            f" {update.seconds:.1f} s in total; {NEW} committed"
        )
    return 0


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benchmarks.booted",
        description=__doc__ or "",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("pair", choices=list(pairs.PAIRS))
    parser.add_argument("--payload", choices=("auto", "full", "image"), default="auto")
    parser.add_argument(
        "--site", type=Path, metavar="DIR", help="where keys, releases and the repository are kept"
    )
    parser.add_argument(
        "--work",
        type=Path,
        metavar="DIR",
        default=paths.cache_dir() / "bench",
        help="the --work of benchmarks.payload, whose package trees are reused",
    )
    parser.add_argument("--json", action="store_true")
    return parser.parse_args(arguments)


def prepare(site: Site, pair: str, work: Path) -> None:
    """Create keys, both releases, and a repository with a delta between them, unless they exist."""
    site.home.mkdir(parents=True, exist_ok=True)
    if not site.root.exists():
        site.proa("keys", "init")
    if missing := [v for v in (OLD, NEW) if not site.release(v).exists()]:
        maker = pairs.Maker(work, say)
        for kind, version in zip(pairs.PAIRS[pair], (OLD, NEW), strict=True):
            if version in missing:
                maker.build(kind, version, site.root, site.release(version))
    for version in (OLD, NEW):
        say(f"publishing {version}")
        up.publish(site, version, channel=None)


def boot(site: Site, payload: str, undo: contextlib.ExitStack) -> tuple[Machine, Shell]:
    """Return a machine that runs the old release and can update to the new one."""
    port = server_port()
    key = shell.make_key(site.ssh_key)
    emulator = Emulator.from_cache(site.cache, say)
    record = Record(
        name=NAME,
        version=OLD,
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, site.release(OLD) / "vmlinuz", site.cache),
        memory_mib=MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=port,
    )
    settings = up.update_conf(port, REBOOT_STRATEGY="off", PAYLOAD=payload)
    site.proa("channel", "set", up.CHANNEL, OLD)
    site.serve(port=port, log=site.home / "server.log", die_with_parent=True)
    guest = machine.create(
        site.machines / NAME,
        record,
        emulator,
        disk=site.release(OLD) / "disk.raw",
        ssh_keys=[key],
        user_data=cloud_config(hostname=NAME, ssh_keys=[key], update_conf=settings),
    )
    undo.callback(guest.remove)
    undo.callback(lambda: shutil.copy(guest.directory / "serial.log", site.home / "serial.log"))
    remote = undo.enter_context(guest.shell(site.ssh_key))
    say(f"booting {OLD}")
    guest.start(emulator, die_with_parent=True)
    # The timer must not start the update.
    guest.wait_until(
        remote,
        lambda ssh: ssh.run("sudo systemctl stop proa-update.timer; echo stopped"),
        what="answer by ssh",
        timeout=up.BOOT_TIMEOUT,
    )
    up.wait_for_health_check(guest, remote, version=OLD)
    site.proa("channel", "set", up.CHANNEL, NEW)
    return guest, remote


def measure(guest: Machine, remote: Shell, pair: str) -> Update:
    say(f"updating to {NEW}")
    started = time.monotonic()
    remote.run(f"sudo systemctl start --no-block {UNIT}")
    guest.wait_until(remote, has_ended, what="the end of the update", timeout=UPDATE_SECONDS)
    seconds = time.monotonic() - started
    unit = dict(properties(remote.run(f"systemctl show {UNIT}")))
    journal = remote.run(f"sudo journalctl -b -o cat --no-pager -u {UNIT}")
    say(journal)
    if unit["ExecMainStatus"] != "0":
        raise UserError(f"the update failed with exit status {unit['ExecMainStatus']}")
    status = json.loads(remote.run("sudo proactl status --json"))
    transfer = status["transfer"]
    with contextlib.suppress(shell.ShellError):
        remote.run("sudo systemctl reboot", timeout=30)
    up.wait_for_health_check(guest, remote, version=NEW)
    return Update(
        pair,
        transfer["way"],
        transfer["fetched"],
        int(unit["MemoryPeak"]),
        int(unit["CPUUsageNSec"]) / 1e9,
        seconds,
    )


def has_ended(remote: Shell) -> bool | None:
    state = remote.run(f"systemctl show -P ActiveState {UNIT}", timeout=120)
    return True if state in ("inactive", "failed") else None


def properties(text: str) -> Iterator[tuple[str, str]]:
    for line in text.splitlines():
        if match := re.fullmatch(r"([A-Za-z]+)=(.*)", line):
            yield match[1], match[2]


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
