"""The actions of ``proa apps`` and ``proactl apps``, with the arguments that both have."""

from __future__ import annotations

import argparse

_SUMMARIES = {
    "list": "show each application's revision and health (the default)",
    "logs": "show what the services print",
    "exec": "run a command in a service's container",
    "history": "show the revisions, with their verdicts and changes",
    "rollback": "return to the previous revision; with --with-data, also to its data",
    "cancel": "end the deployment or job that is running, and return to the previous revision",
    "backup": "make a backup now, and list the backups",
    "drill": "restore the newest backup into an isolated copy, and check it",
    "restore": "restore the data and revision of a backup",
    "remove": "stop an application and delete its revisions; its volumes stay",
}

WITHOUT_JSON = ("logs", "exec")

_FROM = "restic's URL of the backups (default: the last one used)"


def add(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Add the actions to a command, and return their parsers by name."""
    subparsers = parser.add_subparsers(dest="action", metavar="ACTION")
    actions = {}
    for name, summary in _SUMMARIES.items():
        actions[name] = subparsers.add_parser(name, help=summary, description=summary)
        if name != "list":
            actions[name].add_argument("app", metavar="APP")

    logs = actions["logs"]
    logs.add_argument("services", nargs="*", metavar="SERVICE")
    logs.add_argument("-f", "--follow", action="store_true", help="keep printing new lines")
    logs.add_argument(
        "-n", "--lines", type=int, default=100, help="for each service (default: 100)"
    )

    execute = actions["exec"]
    execute.add_argument("service", metavar="SERVICE")
    execute.add_argument("words", nargs=argparse.REMAINDER, metavar="COMMAND", help="default: sh")

    rollback = actions["rollback"]
    rollback.add_argument("--to", type=int, default=0, metavar="REVISION", help="another good one")
    rollback.add_argument(
        "--with-data", action="store_true", help="also return to its snapshot, after asking"
    )
    rollback.add_argument("--yes", action="store_true", help="with --with-data: do not ask")

    backup = actions["backup"]
    backup.add_argument("--list", action="store_true", help="only list the backups")
    backup.add_argument(
        "--from", dest="repository", metavar="REPOSITORY", help=f"with --list: {_FROM}"
    )

    restore = actions["restore"]
    restore.add_argument("--from", dest="repository", metavar="REPOSITORY", help=_FROM)
    restore.add_argument("--snapshot", default="", metavar="ID", help="default: the newest backup")
    restore.add_argument("--yes", action="store_true", help="replace existing data without asking")
    return actions
