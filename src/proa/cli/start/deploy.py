"""Run a Compose file on machines, with HTTPS. If one machine fails, all are rolled back."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from proa import paths
from proa.cli.common import (
    app_backups,
    app_output,
    machine_options,
    options,
    progress,
    workstation,
)
from proa.wire import app_settings
from proa.wire.apps import Risk, Task
from proa.wire.errors import ErrorKind, UserError

if TYPE_CHECKING:
    from proa.deploy.bundle import Bundle
    from proa.deploy.project import Project
    from proa.deploy.reachability import Reachability
    from proa.deploy.rolling import Result
    from proa.ssh.machines import Address, Machine

EPILOG = """\
Proa sends the Compose file with the files that it uses, such as .env, over SSH. The machine pulls
or builds the images, so this computer needs no Docker. Requests wait while a container is replaced.
Volumes are never deleted. If a revision fails before any write, its data is rolled back too.

A MACHINE is an SSH address, a machine of `proa up`, or after `proa login`, a name that the update
server knows. Without one, Proa uses those of the last deployment, or else the machine of `proa up`.

Later deployments keep the settings. Each is also a key of `x-proa` in the Compose file.

In a fleet's directory, a new application goes to the first machine. Without arguments, the command
sends what has changed there: the cloud-config, applications, the recipe, and Proa itself.

examples:
  proa deploy
  proa deploy compose.yaml 192.0.2.10 --domain shop.example.org
  proa deploy compose.yaml web-1 web-2 --domain shop.example.org --beside
  proa deploy compose.yaml web-1 --domain shop.example.org=web:8080 --domain api.example.org=api
  proa deploy compose.yaml --label role=shop
  proa deploy compose.yaml --backup sftp:backup@192.0.2.20:/srv/restic
  proa deploy compose.yaml --dry-run
  proa deploy compose.yaml --auto-update
  proa deploy compose.yaml web-3 --only-secrets     for an entry of proa.apps in a cloud-config
"""

EXITS = {
    0: "the revision is good on all machines",
    ErrorKind.FAILED: "a machine has refused it, or could not get its images",
    app_output.UNDONE: "it does not work, and all machines were rolled back",
    ErrorKind.WOULD_LOSE_DATA: "you have declined a second database behind one domain",
    ErrorKind.WRONG_STATE: "the fleet's directory lacks something that its machines already have",
    ErrorKind.UNREACHABLE: "a machine cannot be reached",
}

_NEED_FILE = ("name", "profile", "env_file", "only_secrets", "group", "label", "machines", "ssh")
_SETTINGS = tuple(setting.name for setting in fields(app_settings.Settings))


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", nargs="?", metavar="FILE", help="a Compose file, or its directory")
    parser.add_argument("machines", nargs="*", metavar="MACHINE", help="the first one goes first")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--dry-run", action="store_true", help="only show what would change")
    only.add_argument(
        "--only-secrets",
        action="store_true",
        help="send files such as .env for an application that the machine's cloud-config declares",
    )
    parser.add_argument(
        "--skip-backup", action="store_true", help="make no backup before this deployment"
    )
    parser.add_argument(
        "--allow",
        action="append",
        default=[],
        choices=[risk.value for risk in Risk],
        metavar="RISK",
        help=f"deploy although it could lose data: {', '.join(Risk)}",
    )
    options.add(parser, "--json")
    project = parser.add_argument_group("as in docker compose")
    project.add_argument("--name", default="", help="the application's name (default: Compose's)")
    project.add_argument(
        "-f",
        "--file",
        dest="more_files",
        action="append",
        default=[],
        type=Path,
        metavar="FILE",
        help="another Compose file, which overrides the earlier ones",
    )
    project.add_argument(
        "--profile", action="append", default=[], help="also run the services of this profile"
    )
    project.add_argument(
        "--env-file", action="append", default=[], type=Path, metavar="FILE", help="replaces .env"
    )
    project.add_argument(
        "--drop-options",
        action="store_true",
        help="deploy although a -f, --profile or --env-file of the running revision is missing",
    )
    parser.set_defaults(trailing_names="machines")
    _add_settings(parser.add_argument_group("settings"))
    fleet = parser.add_argument_group("in a fleet's directory, without FILE")
    fleet.add_argument(
        "--rescue",
        action="store_true",
        help="give the first machine a new release although its update server does not work",
    )
    workstation.add(fleet, "--signing", "--passphrase-file")
    machine_options.add_selectors(parser)
    machine_options.add_ssh_options(parser)


def _add_settings(group: argparse._ArgumentGroup) -> None:
    group.add_argument(
        "--domain",
        action="append",
        metavar="NAME[=SERVICE[:PORT]]",
        help="answer at this name by HTTPS; with http://NAME, without a certificate",
    )
    group.add_argument(
        "--no-domain",
        dest="domain",
        action="store_const",
        const=[],
        help="remove the domains, for an application with its own proxy",
    )
    group.add_argument(
        "--check", metavar="PATH", help="the path that must work (default: / is no server error)"
    )
    group.add_argument(
        "--beside",
        action=argparse.BooleanOptionalAction,
        help="start a service without state beside its old container, so that no request waits",
    )
    group.add_argument("--timeout", metavar="TIME", help="how long a start may take, such as 10m")
    group.add_argument(
        "--job-timeout", metavar="TIME", help="how long a job may take, such as 10m (default: 3h)"
    )
    group.add_argument(
        "--acme-directory", metavar="URL", help="the certificate authority (default: Let's Encrypt)"
    )
    group.add_argument(
        "--auto-update",
        action=argparse.BooleanOptionalAction,
        help="deploy new images of the tags in the reboot window, and undo bad ones",
    )
    group.add_argument(
        "--backup",
        metavar="REPOSITORY",
        help="back up every night and before each deployment, to a restic repository",
    )
    group.add_argument(
        "--no-backup", dest="backup", action="store_const", const="", help="turn backups off"
    )
    group.add_argument(
        "--exclude",
        action="append",
        metavar="PATH",
        help="leave a volume or a path out of snapshots and backups, such as media or ./data/cache",
    )
    group.add_argument(
        "--drill",
        action=argparse.BooleanOptionalAction,
        help="start a copy of the application in the weekly restore drill (default: yes)",
    )


def check(args: argparse.Namespace) -> None:
    if args.more_files and not (args.file and Path(args.file).exists()):
        # As in `docker compose -f FILE`, so the first argument is a machine.
        args.machines = [*filter(None, [args.file]), *args.machines]
        args.file = args.more_files.pop(0)
    is_about_app = _given_settings(args) or any(getattr(args, key) for key in _NEED_FILE)
    if args.file is None and (is_about_app or not paths.fleet_file()):
        args.parser.error("the following arguments are required: FILE")
    if (args.rescue or args.signing) and (args.file or args.dry_run or args.json):
        args.parser.error("--rescue and --signing work without FILE, --dry-run and --json")
    app_settings.read(_given_settings(args))
    if args.only_secrets and _given_settings(args):
        hint = "put the settings into the entry of proa.apps"
        raise UserError("--only-secrets changes no settings", hint=hint, kind=ErrorKind.USAGE)


def _given_settings(args: argparse.Namespace) -> dict[str, Any]:
    given = {key: getattr(args, key) for key in _SETTINGS if getattr(args, key) is not None}
    if "backup" in given:  # a login in the URL travels with the secrets
        given["backup"] = app_settings.read(given).backup
    return given


def run(args: argparse.Namespace) -> int:
    from proa.deploy import project

    if args.file is None:
        from proa.cli.common import fleet_deploy

        return fleet_deploy.run(args, _deploy)
    found = project.load(
        [Path(args.file), *args.more_files],
        name=args.name,
        profiles=args.profile,
        env_files=args.env_file,
    )
    return _deploy(args, found)


def _deploy(args: argparse.Namespace, found: Project) -> int:
    from proa.deploy import bundle, rolling
    from proa.ssh import machines

    addresses = machine_options.choose(args, args.machines, found.name)
    printer = app_output.Printer([address.name for address in addresses], as_json=args.json)
    if inherited := sorted(found.variables.keys() - {"COMPOSE_PROFILES"}):
        origin = "of your shell are not sent" if args.only_secrets else "come from your shell"
        printer.note(f"these variables {origin}: {', '.join(inherited)}")
    if args.only_secrets:
        found = rolling.without_bulk(found)
    with tempfile.TemporaryDirectory(prefix="proa-") as directory:
        packed = bundle.pack(found, Path(directory, "files.tar.gz"), printer.note)
        task = rolling.task_for(found, packed, _given_settings(args))
        task = replace(task, drops_options=args.drop_options)
        task = replace(task, skip_backup=args.skip_backup, allowed=tuple(args.allow))
        backup = found.x_proa.get("backup") if args.backup is None else args.backup
        with machines.connected(addresses) as connected:
            if not args.only_secrets:
                _check_databases(args, connected, addresses, task, packed, printer)
            if args.dry_run:
                results = rolling.plan(connected, task, packed, printer)
            else:
                machine_options.remember(found.name, addresses)
                results = app_backups.before_deployment(connected, task.name, backup, args, printer)
                send = rolling.send_secrets if args.only_secrets else rolling.deploy
                results = results or send(connected, task, packed, printer)
    status = app_output.exit_status(results)
    if status == 0 and paths.fleet_file() and not (args.dry_run or args.only_secrets):
        from proa.cli.common import fleet_deploy

        fleet_deploy.after_deployment(found, addresses, _given_settings(args))
    urls = _check_urls(connected, results) if status == 0 and not args.dry_run else []
    if args.json:
        options.show_json({**printer.as_document(results), "urls": list(map(asdict, urls))})
    else:
        for url in urls:
            print(_describe(url, connected[0]))
    return status


def _check_databases(
    args: argparse.Namespace,
    machines: Sequence[Machine],
    addresses: Sequence[Address],
    task: Task,
    packed: Bundle,
    printer: app_output.Printer,
) -> None:
    """Warn before a second database starts behind one domain. On a terminal, also ask."""
    from proa.deploy import rolling

    earlier = machine_options.last(args, task.name)
    runs_elsewhere = any(not any(map(old.is_same_machine, addresses)) for old in earlier)
    empty, services = rolling.second_databases(
        machines, task, packed, printer, runs_elsewhere=runs_elsewhere
    )
    if not empty:
        return
    printer.note(
        f"{', '.join(empty)} would get another, empty database in {', '.join(services)} behind the"
        " same domain, so writes would be split; run the database as an application of its own"
    )
    if sys.stdin.isatty() and not (args.dry_run or args.json or Risk.SECOND_DATABASE in args.allow):
        app_backups.confirm(args, "Deploy?", f"if you mean it, add --allow {Risk.SECOND_DATABASE}")


def _check_urls(machines: Sequence[Machine], results: Sequence[Result]) -> list[Reachability]:
    from proa.deploy import reachability

    addresses = {
        machine.name: [*sorted(reachability.resolve(machine.host)), *result.outcome.addresses]
        for machine, result in zip(machines, results, strict=True)
    }
    found = []
    for url in results[0].outcome.urls:
        if _is_test_machine(machines[0]):
            found.append(reachability.Reachability(url, False, "it is on a test machine"))
            continue
        with progress.announced(f"Requesting {url}"):
            found.append(reachability.check(url, addresses))
    return found


def _is_test_machine(machine: Machine) -> bool:
    return machine.host == "127.0.0.1"


def _describe(url: Reachability, machine: Machine) -> str:
    if url.answers:
        return f"{url.url} answers."
    scheme, _, name = url.url.partition("://")
    if _is_test_machine(machine):
        local, port = (8443, 443) if scheme == "https" else (8080, 80)
        choice = "" if machine.name == "proa" else f" --name {machine.name}"
        tunnel = f"{paths.command()} ssh{choice} -- -N -L {local}:127.0.0.1:{port}"
        if not name.endswith(".localhost"):
            return f"{url.url} answers on the machine. A name like app.localhost works here, too."
        return f"To open {url.url}:{local} on this computer, run: {tunnel}"
    if not url.records:
        return f"{url.url} works on the machine, but not from here: {url.problem}."
    these = "these records" if url.records[1:] else "this record"
    lines = [f"{url.problem}. Unless a load balancer serves it, create {these}:"]
    lines += [f"    {record}" for record in url.records]
    if scheme == "https":
        lines.append("Then run this command again, to get the certificate at once.")
    return "\n".join(lines)
