"""The actions of ``proa apps`` and ``proactl apps``, with the arguments that both have."""

from __future__ import annotations

import argparse
import re
from datetime import datetime, time, timedelta

_SUMMARIES = {
    "list": "show each application's revision and health (the default)",
    "logs": "show what the services print, and what their earlier containers have printed",
    "exec": "run a command in a service's container",
    "restart": "restart services while requests wait, and check that the application works",
    "run": "run a scheduled job now, and wait for its result",
    "schedule": "choose the machine that runs the scheduled jobs",
    "history": "show the revisions, with their verdicts and changes, and outages and restarts",
    "rollback": "return to the previous revision; with --with-data, also to its data",
    "cancel": "end the deployment or job that is running, and return to the previous revision",
    "backup": "make a backup now, and list the backups",
    "drill": "restore the newest backup into an isolated copy, and check it",
    "restore": "restore the data and revision of a backup",
    "remove": "stop an application and delete its revisions; its volumes stay",
}

WITHOUT_JSON = ("logs", "exec")

_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_AGE = re.compile(r"([0-9]{1,6})([smhd])")
_FROM = "restic's URL of the backups (default: the last one used)"


def add(parser: argparse.ArgumentParser, **own: str) -> dict[str, argparse.ArgumentParser]:
    """Add the actions to a command, and return their parsers by name.

    ``own`` has the summaries of further actions that only this command has.
    """
    subparsers = parser.add_subparsers(dest="action", metavar="ACTION")
    actions = {}
    for name, summary in (_SUMMARIES | own).items():
        actions[name] = subparsers.add_parser(name, help=summary, description=summary)
        if name != "list":
            actions[name].add_argument("app", metavar="APP")

    logs = actions["logs"]
    logs.add_argument("services", nargs="*", metavar="SERVICE")
    logs.add_argument("-f", "--follow", action="store_true", help="keep printing new lines")
    logs.add_argument(
        "-n", "--lines", type=int, help="for each service (default: 100, or all after --since)"
    )
    logs.add_argument(
        "-t",
        "--timestamps",
        action="store_true",
        help="show times and earlier containers in a pipe",
    )
    logs.add_argument(
        "--since",
        type=_time,
        metavar="TIME",
        help="such as 2h, 03:00 or '2026-05-01 03:00', in the machine's time zone",
    )
    logs.add_argument("--until", type=_time, metavar="TIME", help="like --since")

    actions["restart"].add_argument("services", nargs="*", metavar="SERVICE", help="default: all")
    actions["restart"].add_argument(
        "--force",
        action="store_true",
        help="start it although it may have moved to another machine",
    )
    actions["run"].add_argument("services", nargs=1, metavar="JOB")
    actions["schedule"].add_argument(
        "--off", action="store_true", help="run no jobs there, until the next deployment"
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


def moment(text: str, now: float) -> float:
    """Return the seconds since 1970 for ``--since`` or ``--until``, or raise ValueError."""
    if re.fullmatch(f"({_AGE.pattern})+", text):
        return max(0, now - sum(int(count) * _UNITS[unit] for count, unit in _AGE.findall(text)))
    if re.fullmatch(r"[0-9]{1,2}(:[0-9]{2}){1,2}", text):  # when the clock last showed it
        hour, minute, second, *_ = map(int, f"{text}:0".split(":"))
        today = datetime.combine(datetime.fromtimestamp(now), time(hour, minute, second))
        return (today if today.timestamp() <= now else today - timedelta(days=1)).timestamp()
    return max(0, datetime.fromisoformat(text).timestamp())


def _time(text: str) -> str:
    """Check a time, and keep its text: only the machine knows its time zone."""
    try:
        moment(text, 10**9)
    except (ValueError, OverflowError):
        message = f"{text!r} is not like 90m, 2h, 3d, 03:00, 2026-05-01 or '2026-05-01 03:00'"
        raise argparse.ArgumentTypeError(message) from None
    return text
