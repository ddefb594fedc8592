"""Replace the system of a running server with Proa, over SSH."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from proa import paths
from proa.cli.common import (
    exits,
    machine_options,
    options,
    progress,
    workstation,
)
from proa.fleet import directory
from proa.fleet.directory import Fleet
from proa.install import needs, standalone
from proa.install.installation import InstallOptions
from proa.machine.cloudconfig import seed
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
In a directory from `proa init`, the first server builds the release. It then runs the update server
and the autopilot, and needs 2 GB of memory. Each further server joins this fleet. If the command is
interrupted, repeat it. With --config, the release comes from your own repository instead.

The server must run Debian, Ubuntu or a similar system. It keeps its name, addresses and SSH host
keys, and the SSH keys of USER work for `core`. Everything on its disk is lost.

Proa starts in memory first. If its routes, names, time or your login work worse than before,
nothing is written, and the server reboots into its old system. With --rehearse, it always does.

If the old system is on software RAID 1, both disks are erased, and Proa is mirrored on them. With
--encrypt, the recovery key is saved in recovery-keys/ in Proa's data directory (PROA_HOME) first.

On Google Cloud, Azure and Linode, Proa cannot replace the system. There, --disk writes it to an
empty second disk, and waits until you have booted the server from that disk.

examples:
  proa install root@192.0.2.10
  proa install root@192.0.2.10 --disk /dev/sdb          keep the old system's disk
  proa install root@192.0.2.12 --restore proa.backup    replace the first machine
  proa install root@192.0.2.13 --network-config db-1.yaml
  proa install root@192.0.2.10 --config user-data
  proa install root@192.0.2.10 --config user-data --rehearse
  proa install root@192.0.2.10 --config user-data --mirror /dev/sdb --encrypt
  proa install admin@web-1 --config user-data --yes web-1 -i key
"""

EXITS = {
    0: "installed",
    ErrorKind.FAILED: "failed (the message says what runs on the server now)",
    **exits.usual(ErrorKind.UNREACHABLE),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("server", metavar="USER@HOST", help="a user who is root or can use sudo")
    parser.add_argument(
        "--config",
        type=Path,
        metavar="PATH",
        help="without a fleet: the cloud-config, or a directory like a cidata disk",
    )
    parser.add_argument(
        "--network-config",
        type=Path,
        metavar="FILE",
        help="this server's network in netplan's format (default: a copy of its present one)",
    )
    parser.add_argument("--version", metavar="V", help="a published version (default: the newest)")
    parser.add_argument("--disk", help="install on this empty disk, and keep the old system")
    parser.add_argument(
        "--mirror", metavar="DISK", help="also erase this disk, and mirror Proa on both"
    )
    parser.add_argument(
        "--encrypt", action="store_true", help="encrypt the server's data; its TPM unlocks it"
    )
    parser.add_argument(
        "--rehearse", action="store_true", help="write nothing, and return to the old system"
    )
    parser.add_argument(
        "--yes",
        metavar="HOSTNAME",
        help="do not ask for confirmation; this must be the server's hostname",
    )
    options.add(parser, "--repo")
    machine_options.add_ssh_options(parser)
    fleet = parser.add_argument_group("in a directory from `proa init`")
    fleet.add_argument(
        "--restore",
        type=Path,
        metavar="BACKUP",
        help="make it the new first machine, with a file of `proa backup`",
    )
    fleet.add_argument(
        "--address",
        help="the IP address at which other machines reach this one (default: its own)",
    )
    workstation.add(fleet, "--signing", "--passphrase-file")


def check(args: argparse.Namespace) -> None:
    if args.disk == "":  # an unset variable must not erase the old system
        args.parser.error("--disk needs a disk, such as /dev/sdb")
    if args.disk and (args.mirror is not None or args.encrypt or args.rehearse):
        args.parser.error("--mirror, --encrypt and --rehearse do not work with --disk")
    if args.config and (args.restore or args.address or args.signing):
        args.parser.error("--restore, --address and --signing do not work with --config")
    if not args.config and (args.version or args.repo != args.parser.get_default("repo")):
        args.parser.error("--version and --repo need --config")


def run(args: argparse.Namespace) -> int:
    if args.config:
        _from_repository(args)
    else:
        _into_fleet(args)
    return 0


def _options(args: argparse.Namespace, config: Path) -> InstallOptions:
    files = seed.read(config, progress.warn)
    if args.network_config:
        files = seed.with_network(files, args.network_config, progress.warn)
    return InstallOptions(
        config,
        files,
        network_config=args.network_config,
        mirror=args.mirror,
        disk=args.disk,
        encrypt=args.encrypt,
        rehearse=args.rehearse,
    )


def _from_repository(args: argparse.Namespace) -> None:
    server, version = standalone.install(
        args.server,
        args.ssh or (),
        (args.repo, args.version),
        replace(_options(args, args.config), destinations=needs.mirrors(os.environ)),
        _Terminal(args.yes),
        progress.TERMINAL,
    )
    if args.rehearse:
        print(f"The rehearsal succeeded. {server.hostname} runs {server.system} again.")
    else:
        host = args.server.rpartition("@")[2]
        print(f"{server.hostname} runs Proa {version}. Log in: ssh core@{host}")


def _into_fleet(args: argparse.Namespace) -> None:
    with directory.installing(progress.warn, replaces_first=bool(args.restore)) as fleet:
        _join(args, fleet)


def _join(args: argparse.Namespace, fleet: Fleet) -> None:
    from proa.fleet import joining  # the server's libraries take long to import
    from proa.fleet.candidate import JoinOptions
    from proa.fleet.first_machine import environment

    request = JoinOptions(
        target=args.server,
        ssh=machine_options.ssh_options(args),
        install=_options(args, fleet.cloud_config),
        backup=args.restore,
        address=args.address or "",
        signing=args.signing or "",
        passphrase_file=args.passphrase_file,
    )
    joined = joining.add_machine(fleet, request, _Terminal(args.yes), progress.TERMINAL)
    if joined is None:
        print("The rehearsal succeeded. The server runs its old system again.")
        return
    proa = paths.command()
    if joined.name != fleet.first:
        print(f"{joined.name} runs Proa {joined.version}, and gets updates from {fleet.first}.")
        return
    print(f"{joined.name} runs Proa {joined.version}, the update server and the autopilot.")
    print(f"Back up this directory and {fleet.keys}: you cannot replace the keys.")
    if not environment.read(fleet.directory).get(environment.WEBHOOK):
        print("Nobody is notified of problems yet, not even if this machine dies.")
        print(f"  add PROA_WEBHOOK=URL and PROA_HEARTBEAT=URL to server.env; then: {proa} deploy")
    for app in joined.lost_apps:
        print(f"  if {app} is lost: {proa} apps restore {app} --on {joined.name}")
    if joined.runs_kubernetes:
        print(f"  Kubernetes starts within minutes; then: {proa} kubeconfig")
    elif not fleet.apps:
        print(f"  next: {proa} deploy COMPOSE-FILE --domain NAME")


class _Terminal:
    """Asks the owner, unless ``--yes`` has the answer."""

    def __init__(self, yes: str | None) -> None:
        self._yes = yes

    def confirm(self, plan: Sequence[tuple[str, str]], action: str, hostname: str) -> None:
        print(*(f"  {label:<12}{text}" for label, text in plan), sep="\n", flush=True)
        answer = self._yes
        if answer is None:
            answer = _ask(f"{action} {hostname}? Type its hostname: ", "add --yes HOSTNAME")
        if answer != hostname:
            message = f"nothing was changed: {answer!r} is not {hostname!r}"
            raise UserError(message, kind=ErrorKind.USAGE)

    def allows_signing(self, first: str) -> bool:
        print(
            f"{first} signs new releases itself, so a thief who takes it over becomes root on all\n"
            "your machines with the next update. If you sign instead, the thief can only hold\n"
            "back updates or hide code in one that you sign, but each fix waits for `proa sign`."
        )
        hint = "add --signing automatic or --signing manual"
        while True:
            answer = _ask(f"May {first} keep signing? [yes/no] ", hint).lower()
            if answer in ("y", "yes", "n", "no"):
                return answer.startswith("y")

    def keep_recovery_key(self, file: Path | None) -> None:
        if file:
            print(f"The recovery key is in {file}. Keep a copy in a safe place.", flush=True)


def _ask(question: str, hint: str) -> str:
    try:
        return input(question).strip()
    except EOFError:
        raise UserError("cannot ask without a terminal", hint=hint) from None
