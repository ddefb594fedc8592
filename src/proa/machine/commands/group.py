"""``proactl group``: change the configuration of all machines of a group."""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from proa.machine.commands import cluster
from proa.machine.commands.progress import log
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System

if TYPE_CHECKING:  # imported only by the commands that need them
    from proa.machine.cluster.etcd import Etcd, KeyValue
    from proa.machine.cluster.group import Group, Version

EPILOG = """\
A group's configuration is a cloud-config that every machine of the group applies in addition to
its own. One machine applies a new version first. If nothing is worse than before, the others
follow, a tenth of them at a time. If not, it undoes the changes, and no other machine applies them.

examples:
  sudo proactl group push stable web.yaml -m "Add the new certificate"
  proactl group status                 show how far the newest version is, and why it failed
  proactl group history                list all versions
  proactl group diff                   compare the newest version with the one before it
  sudo proactl group rollback stable   push the version before the newest one again
  sudo proactl group retry stable      try the newest version again after it has stopped
  sudo proactl group remove web        delete all versions of a group without machines

The group of a machine is GROUP in its /etc/proa/update.conf, like for updates. Without a name,
status, history and diff show the group of this machine.

exit status: 0 success; 1 failure; 2 usage; 3 the document was rejected; 4 the newest version has
failed on a machine
"""

REFUSED = 3
FAILED = 4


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
    remove = actions.add_parser("remove", help="delete all versions of a group without machines")
    for action in (push, rollback, retry, remove):
        action.add_argument("group", metavar="GROUP")
    for action in (status, history, diff):
        action.add_argument("group", metavar="GROUP", nargs="?", help="default: this machine's")
    for action in actions.choices.values():
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )
    push.add_argument("file", metavar="FILE", help='the document; "-" for standard input')
    push.add_argument("-m", "--message", default="", help="why you change it")
    for action in (diff, rollback):
        action.add_argument("version", type=int, nargs="?", metavar="VERSION")
    diff.add_argument(
        "--show-secrets", action="store_true", help="also show passwords and private files"
    )
    for action in (push, rollback):
        action.add_argument(
            "--unencrypted",
            action="store_true",
            help="let local users read its secrets, if machines with an older release need that",
        )


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl group ACTION``."""
    document = _checked(options) if options.action == "push" else ""
    if document is None:
        return REFUSED

    async def work(etcd: Etcd) -> int:
        from proa.machine.cluster import group, machines

        options.group = options.group or _own_group(system)
        state = await group.load(etcd, options.group)
        if options.action == "push":
            return await _push(system, etcd, options, state, document, options.message)
        if not state.versions:
            hint = _no_machines(system, state, await machines.up(etcd))
            hint = hint or f"push one with `proactl group push {options.group} FILE`"
            raise MachineError(Code.UNEXPECTED, f"group {options.group} has no configuration", hint)
        if options.action == "rollback":
            number = options.version or _previous(state, state.newest)
            old = _version(system, options.group, state, number, any_signer=False)
            message = f"Return to version {number}"
            return await _push(system, etcd, options, state, old.document, message)
        if options.action == "retry":
            await group.retry(etcd, state)
            text = f"machines without version {state.newest} try it again"
            _print(options, {"group": options.group, "number": state.newest}, text)
            return 0
        if options.action == "remove":
            return await _remove(etcd, options, state, await machines.up(etcd))
        if options.action == "status":
            return _status(system, options, state, await machines.up(etcd))
        show = {"history": _history, "diff": _diff}[options.action]
        return show(system, options, state)

    return cluster.connected(system, work)


def _own_group(system: System) -> str:
    from proa.machine.update import settings

    return settings.read(system).group


def _no_machines(system: System, state: Group, up: Mapping[str, KeyValue]) -> str:
    """Say so if a group has no machines, not even some that are down."""
    from proa.machine.cluster import rollout

    own = _own_group(system)
    if own == state.name or rollout.of_group(state.name, up) or state.applied.keys() - up.keys():
        return ""
    return f"no machine is in group {state.name}; this machine is in {own}"


def _checked(options: argparse.Namespace) -> str | None:
    """Return the document, or None if the machines of the group would reject it."""
    from proa.machine.cloudconfig import validation

    content = validation.content(options.file)
    verdict = validation.examine(options.file, content)
    if verdict.problems:
        validation.show(verdict, as_json=options.json)
    if not content.strip():
        raise MachineError(Code.USAGE, f"{options.file} is empty")
    return None if verdict.refused else content.decode()


async def _push(
    system: System,
    etcd: Etcd,
    options: argparse.Namespace,
    state: Group,
    document: str,
    message: str,
) -> int:
    import socket

    from proa.machine.cluster import encryption, group, machines, pushing

    # After the cluster was restored from a snapshot, machines have versions that etcd has lost.
    applied = await machines.highest(etcd, options.group, "configuration", below=10**8)
    user = os.environ.get("SUDO_USER") or "root"
    version = group.Version(
        group=options.group,
        number=max(state.newest, applied) + 1,
        document=document,
        author=f"{user}@{socket.gethostname()}",
        message=message,
        time=int(time.time()),
    )
    up = await machines.up(etcd)
    (known_readers, _) = await encryption.readers(etcd)
    warnings = list(pushing.warnings(version, up))
    if older := encryption.not_ready(known_readers, [*up, *state.applied]):
        allowed = options.unencrypted
        warnings.append(pushing.without_encryption(system, version, older, allowed=allowed))
    if empty := _no_machines(system, state, up):
        warnings.append(f"{empty}; to undo this, run `sudo proactl group remove {state.name}`")
    for warning in warnings:
        log(f"warning: {warning}")
    readers = None if older else [reader for reader in known_readers.values() if reader]
    await pushing.store(system, etcd, state, version, readers)
    follow = f"follow it with `proactl group status {options.group}`"
    result = {**asdict(version), "encrypted": not older, "warnings": warnings}
    _print(options, result, f"pushed version {version.number}; {follow}")
    return 0


async def _remove(
    etcd: Etcd, options: argparse.Namespace, state: Group, up: Mapping[str, KeyValue]
) -> int:
    from proa.machine.cluster import group, pushing, rollout

    progress = rollout.progress(state, up)
    if names := [*progress.versions, *progress.down]:
        message = f"group {state.name} still has machines: {pushing.listed(names)}"
        hint = "change their GROUP, or remove lost ones with `sudo proactl cluster remove NAME`"
        raise MachineError(Code.UNEXPECTED, message, hint)
    await group.remove(etcd, state)
    _print(options, {"group": state.name, "removed": True}, f"removed group {state.name}")
    return 0


def _version(
    system: System, name: str, state: Group, number: int, *, any_signer: bool = True
) -> Version:
    from proa.machine.cluster import group

    if number not in state.versions:
        numbers = f"{min(state.versions)} to {state.newest}"
        raise MachineError(
            Code.UNEXPECTED, f"group {name} has no version {number}", f"versions: {numbers}"
        )
    return group.opened(system, name, number, state.versions[number], any_signer=any_signer)


def _status(
    system: System, options: argparse.Namespace, state: Group, up: Mapping[str, KeyValue]
) -> int:
    from proa.machine.cluster import rollout

    newest = _version(system, options.group, state, state.newest)
    progress = rollout.progress(state, up)
    title = f"version {newest.number}, {_day(newest)} by {newest.author}"
    lines = [f"{title}: {newest.message}" if newest.message else title]
    empty = _no_machines(system, state, up)
    lines += [empty] if empty else rollout.describe(state, progress)
    _print(options, {**asdict(newest), **asdict(progress)}, "\n".join(lines))
    return FAILED if progress.failed else 0


def _previous(state: Group, number: int) -> int:
    return max((earlier for earlier in state.versions if earlier < number), default=0)


def _history(system: System, options: argparse.Namespace, state: Group) -> int:
    from proa.machine.cluster import encryption

    versions = [
        _version(system, options.group, state, number)
        for number in sorted(state.versions, reverse=True)
        if number == state.newest or encryption.is_readable(system, state.versions[number])
    ]
    lines = [
        f"{version.number:>3}  {_day(version)}  {version.author}  {version.message}"
        for version in versions
    ]
    _print(
        options,
        [asdict(version) for version in versions],
        "\n".join(line.rstrip() for line in lines),
    )
    return 0


def _diff(system: System, options: argparse.Namespace, state: Group) -> int:
    number = options.version or state.newest
    new = _version(system, options.group, state, number)
    if previous := _previous(state, number):
        old = _version(system, options.group, state, previous)
    else:
        old = replace(new, number=0, document="")
    lines = list(_lines(old, new, secrets=options.show_secrets))
    _print(options, {"from": old.number, "to": new.number, "lines": lines}, "\n".join(lines))
    return 0


def _lines(old: Version, new: Version, *, secrets: bool) -> Iterator[str]:
    """Yield a unified diff. A line whose secret has changed is in it, even if that is hidden."""
    import difflib

    from proa.machine.cloudconfig import redaction

    documents = (old.document, new.document)
    before, after = (text.splitlines() if secrets else redaction.redact(text) for text in documents)
    names = (f"version {old.number}", f"version {new.number}")
    at_old = 0
    at_new = 0
    lines = difflib.unified_diff(
        old.document.splitlines(), new.document.splitlines(), *names, lineterm=""
    )
    for number, line in enumerate(lines):
        if line.startswith("@@"):
            at_old, at_new = (int(hunk[1:].partition(",")[0]) - 1 for hunk in line.split()[1:3])
        if number < 2 or line.startswith("@@"):
            yield line
            continue
        yield line[0] + (before[at_old] if line[0] == "-" else after[at_new])
        at_old += line[0] != "+"
        at_new += line[0] != "-"


def _day(version: Version) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(version.time))


def _print(options: argparse.Namespace, document: object, text: str) -> None:
    print(json.dumps(document, indent=1) if options.json else text, flush=True)
