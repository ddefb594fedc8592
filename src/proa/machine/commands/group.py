"""``proactl group``: change the configuration of all machines of a group."""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from proa.machine.commands import cluster
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

if TYPE_CHECKING:  # imported only by the commands that need them
    from proa.machine.cluster.etcd import Entry, Etcd
    from proa.machine.cluster.group import Group, Version

EPILOG = """\
A group's configuration is a cloud-config that every machine of the group applies in addition to
its own. One machine applies a new version first. If nothing is worse than before, the others
follow, a tenth of them at a time. If not, it undoes the changes, and no other machine applies them.

examples:
  sudo proactl group push web web.yaml -m "Add the new certificate"
  proactl group status web             show how far the newest version is, and why it failed
  proactl group history web            list all versions
  proactl group diff web               compare the newest version with the one before it
  sudo proactl group rollback web      push the version before the newest one again
  sudo proactl group retry web         try the newest version again after it has stopped

The group of a machine is GROUP in its /etc/proa/update.conf, like for updates.

exit status: 0 success; 1 failure; 2 usage; 3 the document was rejected; 4 the newest version has
failed on a machine
"""

REFUSED, FAILED = 3, 4
READ_ONLY = ("status", "history", "diff")


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``group`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "group",
        help="change the configuration of all machines of a group",
        description="Change the configuration of all machines of a group.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    push = actions.add_parser("push", help="check a cloud-config and give it to the group")
    status = actions.add_parser("status", help="show how far the newest version is")
    history = actions.add_parser("history", help="list all versions")
    diff = actions.add_parser("diff", help="show what a version changed")
    rollback = actions.add_parser("rollback", help="push an earlier version again")
    retry = actions.add_parser("retry", help="try the newest version again")
    for action in (push, status, history, diff, rollback, retry):
        action.add_argument("group", metavar="GROUP")
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )
    push.add_argument("file", metavar="FILE", help='the document; "-" for standard input')
    push.add_argument("-m", "--message", default="", help="why you change it")
    for action in (diff, rollback):
        action.add_argument("version", type=int, nargs="?", metavar="VERSION")


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl group ACTION``."""
    document = _checked(options) if options.action == "push" else ""
    if document is None:
        return REFUSED

    async def work(etcd: Etcd) -> int:
        from proa.machine.cluster import group, machines

        found = await group.load(etcd, options.group)
        if options.action == "push":
            return await _push(system, etcd, options, found, document, options.message)
        if not found.versions:
            hint = f"push one with `proactl group push {options.group} FILE`"
            raise MachineError(Code.UNEXPECTED, f"group {options.group} has no configuration", hint)
        if options.action == "rollback":
            number = options.version or _previous(found, found.newest)
            old = _version(system, options.group, found, number)
            message = f"Return to version {number}"
            return await _push(system, etcd, options, found, old.document, message)
        if options.action == "retry":
            await group.retry(etcd, found)
            text = f"machines without version {found.newest} try it again"
            _print(options, {"group": options.group, "number": found.newest}, text)
            return 0
        if options.action == "status":
            return _status(system, options, found, await machines.up(etcd))
        show = {"history": _history, "diff": _diff}[options.action]
        return show(system, options, found)

    return cluster.connected(system, work)


def _checked(options: argparse.Namespace) -> str | None:
    """Return the document, or None if the machines of the group would reject it."""
    from proa.machine.cloudconfig import examine

    content = examine.content(options.file)
    verdict = examine.examine(options.file, content)
    if verdict.problems:
        examine.show(verdict, as_json=options.json)
    if not content.strip():
        raise MachineError(Code.USAGE, f"{options.file} is empty")
    return None if verdict.refused else content.decode()


async def _push(
    system: System,
    etcd: Etcd,
    options: argparse.Namespace,
    found: Group,
    document: str,
    message: str,
) -> int:
    import socket

    from proa.machine.cluster import group, machines

    # After the cluster has returned to a snapshot, machines have versions that etcd has lost.
    applied = await machines.highest(etcd, options.group, "configuration", below=10**8)
    user = os.environ.get("SUDO_USER") or "root"
    version = group.Version(
        group=options.group,
        number=max(found.newest, applied) + 1,
        document=document,
        author=f"{user}@{socket.gethostname()}",
        message=message,
        time=int(time.time()),
    )
    await group.push(system, etcd, version)
    follow = f"follow it with `proactl group status {options.group}`"
    _print(options, asdict(version), f"pushed version {version.number}; {follow}")
    return 0


def _version(system: System, name: str, found: Group, number: int) -> Version:
    from proa.machine.cluster import group

    if number not in found.versions:
        numbers = f"{min(found.versions)} to {found.newest}"
        raise MachineError(
            Code.UNEXPECTED, f"group {name} has no version {number}", f"versions: {numbers}"
        )
    return group.opened(system, name, number, found.versions[number])


def _status(
    system: System, options: argparse.Namespace, found: Group, up: Mapping[str, Entry]
) -> int:
    from proa.machine.cluster import rollout

    newest = _version(system, options.group, found, found.newest)
    progress = rollout.progress(found, up)
    title = f"version {newest.number}, {_day(newest)} by {newest.author}"
    lines = [f"{title}: {newest.message}" if newest.message else title]
    lines += rollout.describe(found, progress)
    _print(options, {**asdict(newest), **asdict(progress)}, "\n".join(lines))
    return FAILED if progress.failed else 0


def _previous(found: Group, number: int) -> int:
    return max((one for one in found.versions if one < number), default=0)


def _history(system: System, options: argparse.Namespace, found: Group) -> int:
    versions = [
        _version(system, options.group, found, number)
        for number in sorted(found.versions, reverse=True)
    ]
    lines = [f"{one.number:>3}  {_day(one)}  {one.author}  {one.message}" for one in versions]
    _print(options, [asdict(one) for one in versions], "\n".join(line.rstrip() for line in lines))
    return 0


def _diff(system: System, options: argparse.Namespace, found: Group) -> int:
    number = options.version or found.newest
    new = _version(system, options.group, found, number)
    if previous := _previous(found, number):
        old = _version(system, options.group, found, previous)
    else:
        old = replace(new, number=0, document="")
    lines = list(_lines(old, new))
    _print(options, {"from": old.number, "to": new.number, "lines": lines}, "\n".join(lines))
    return 0


def _lines(old: Version, new: Version) -> Iterator[str]:
    import difflib

    names = (f"version {old.number}", f"version {new.number}")
    documents = (old.document.splitlines(), new.document.splitlines())
    for line in difflib.unified_diff(*documents, *names, lineterm=""):
        yield re.sub(r"(enrol[_-]token\W+[0-9a-f]{8}\.)[\w-]+", r"\1(hidden)", line)


def _day(version: Version) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(version.time))


def _print(options: argparse.Namespace, document: object, text: str) -> None:
    print(json.dumps(document, indent=1) if options.json else text, flush=True)
