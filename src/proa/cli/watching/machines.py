"""List the update server's machines with their verdicts. Approve, pin, label or remove them."""

from __future__ import annotations

import argparse
import json
import sys
import textwrap
from collections.abc import Iterator, Sequence

from proa import paths
from proa.cli.common import exits, options, progress, target
from proa.server.model import Health, Stage, Status, Trust, UpdateFailure, WaitKind
from proa.server.updates import inventory, machines
from proa.server.updates.inventory import ListedMachine, MachinePage, Sort
from proa.wire.errors import ErrorKind, UserError
from proa.wire.health import Verdict
from proa.wire.text import printable
from proa.wire.words import count

EPILOG = """\
A terminal shows the first 100 machines. Pipes and --json get all of them, unless you set --limit.

examples:
  proa machines
  proa machines --sort status             problems first
  proa machines --unhealthy               those whose workload has a problem now
  proa machines --group web --status rolled-back
  proa machines --search 10.0.3.          by name, ID, address, version, label or error
  proa machines --disk-problem            those with a filling disk or a degraded mirror
  proa machines --log web-1               show the log of the last failed update of web-1
  proa machines approve --all             let the reports of all known machines count
  proa machines pin db-1                  keep db-1 at its version
  proa machines label db-1 rack=a4 old-   set the label rack, and remove the label old
  proa machines empty web-1 --to web-2    move its applications; if it is dead, restore them
  proa machines remove web-1              forget a machine that no longer exists
  proa machines remove --missing --for 7d
                                          forget all that have not reported for a week
  proa machines --json | jq '.[] | select(.last_failure) | {alias, last_failure}'
"""

EXITS = {
    ErrorKind.FAILED: "an application has not left the machine to empty",
    ErrorKind.USAGE: "invalid arguments, or several machines have this name",
    ErrorKind.NOT_FOUND: "unknown machine or version, or no log",
    ErrorKind.WRONG_STATE: "a machine to pin is on trial, one to remove still runs applications, or"
    " one to empty is up but cannot be used",
    ErrorKind.WOULD_LOSE_DATA: "a dead machine was not emptied, because --yes is missing",
    **exits.usual(ErrorKind.DATABASE, ErrorKind.DENIED, ErrorKind.UNREACHABLE),
}

_SCREEN = 100
_ACTIONS = {
    "approve": "let the reports of machines count in rollouts",
    "revoke": "forget the keys and approvals of machines, so that they can enrol again",
    "pin": "keep machines at a version, whatever their channel has",
    "unpin": "let machines follow their channels again",
    "label": "set or remove labels of a machine",
    "remove": "forget machines and their failures; one that still runs appears again",
}
_EMPTY = "move a machine's applications to another one; if it is dead, restore their backups"
_EMPTY_EXAMPLES = """\
Run it in the fleet's directory. It needs no update server, and continues if you repeat it.

examples:
  proa machines empty web-1 --to web-2 --dry-run    show the plan, and the age of each backup
  proa machines empty web-1 --to web-2
"""


def arguments(parser: argparse.ArgumentParser) -> None:
    target.add_options(parser)
    parser.add_argument("--log", metavar="MACHINE", help="show the log of its last failed update")
    _filter_arguments(parser.add_argument_group("filters and pages"))
    subparsers = parser.add_subparsers(metavar="ACTION", dest="action")
    actions = {
        name: subparsers.add_parser(name, help=text, description=f"{text.capitalize()}.")
        for name, text in _ACTIONS.items()
    }
    for name, action in actions.items():
        number = {"approve": "*", "remove": "*", "label": 1}.get(name, "+")
        action.add_argument("machines", nargs=number, metavar="MACHINE", help="its name or ID")  # type: ignore[arg-type]
        target.add_options(action, inherited=True)
    actions["approve"].add_argument(
        "--all", action="store_true", help="all known machines but revoked ones"
    )
    actions["approve"].add_argument(
        "--group", default=argparse.SUPPRESS, help="all known machines of this group"
    )
    actions["pin"].add_argument(
        "--version", default=argparse.SUPPRESS, help="the version (default: the one that each runs)"
    )
    actions["label"].add_argument(
        "labels", nargs="+", metavar="NAME=VALUE", help="a label; NAME- removes it"
    )
    _remove_arguments(actions["remove"])
    _empty_arguments(
        subparsers.add_parser("empty", help=_EMPTY, description=f"{_EMPTY.capitalize()}.")
    )


def _empty_arguments(empty: argparse.ArgumentParser) -> None:
    empty.epilog = _EMPTY_EXAMPLES
    empty.formatter_class = argparse.RawDescriptionHelpFormatter
    empty.add_argument("machine", metavar="MACHINE", help="its name in the fleet")
    empty.add_argument(
        "--to",
        default="",
        metavar="MACHINE",
        help="where they go (default: the only other machine)",
    )
    empty.add_argument("--dry-run", action="store_true", help="only show the plan")
    empty.add_argument("--yes", action="store_true", help="do not ask if the machine is dead")
    options.add(empty, "--json", inherited=True)


def _remove_arguments(remove: argparse.ArgumentParser) -> None:
    remove.add_argument(
        "--missing",
        action="store_true",
        dest="all_missing",
        help="all that have stopped reporting, unless they belong to a cluster or hold a lock",
    )
    remove.add_argument(
        "--for",
        type=options.duration,
        dest="missing_for",
        metavar="TIME",
        help="with --missing: only those that have not reported for this long",
    )
    remove.add_argument(
        "--off",
        action="store_true",
        dest="also_off",
        help="with --missing: also those that have shut down on purpose",
    )
    remove.add_argument(
        "--force", action="store_true", help="also one of a fleet that still runs applications"
    )
    remove.add_argument("--group", default=argparse.SUPPRESS, help="with --missing: in this group")


def _filter_arguments(group: argparse._ArgumentGroup) -> None:
    group.add_argument("--search", default="", metavar="TEXT", help="see the examples")
    group.add_argument("--group", default="", help="in this group")
    group.add_argument("--version", default="", help="that run this version")
    group.add_argument("--variant", default="", help="that run this variant, like amd64-generic")
    for flag, kind in (("--status", Status), ("--trust", Trust), ("--stage", Stage)):
        values = [member.value for member in kind if member]
        group.add_argument(flag, choices=values, metavar=flag[2:].upper(), help=", ".join(values))
    group.add_argument("--wave", type=int, metavar="N", help="in this wave of their rollout")
    group.add_argument(
        "--label", action="append", default=[], metavar="NAME=VALUE", help="with this label"
    )
    either = argparse.BooleanOptionalAction
    group.add_argument("--missing", action=either, help="that have stopped reporting")
    group.add_argument("--pinned", action=either, help="that are pinned")
    group.add_argument("--disk-problem", action=either, help="whose disks need attention")
    group.add_argument("--unhealthy", action=either, help="whose workload has a problem now")
    group.add_argument("--off", action=either, help="that have shut down on purpose")
    group.add_argument("--problems", action=either, help="that need attention for any reason")
    orders = [sort.value for sort in Sort]
    group.add_argument("--sort", choices=orders, metavar="COLUMN", help=", ".join(orders))
    group.add_argument("--reverse", action="store_true", help="reverse the order")
    group.add_argument("--limit", type=int, metavar="N", help="show at most N machines")
    group.add_argument("--after", default="", metavar="POSITION", help="continue after a page")


def check(args: argparse.Namespace) -> None:
    if args.action == "approve" and bool(args.machines) == bool(args.all or args.group):
        args.parser.error("approve needs either machines, or --all or --group")
    if args.limit is not None and args.limit < 1:
        args.parser.error("--limit must be at least 1")
    if args.action == "remove":
        if bool(args.machines) == args.all_missing:
            args.parser.error("remove needs either machines or --missing")
        if args.machines and (args.missing_for is not None or args.also_off):
            args.parser.error("--for and --off need --missing")
    if args.action == "empty" and (args.server or args.db):
        args.parser.error("empty uses the fleet's directory, and no server")
    # `proa machines --trust unsigned approve --all` must not look as if it used the filter.
    if args.action and _has_filters(args):
        args.parser.error(f"filters are only for listing, not for {args.action}")


def _has_filters(args: argparse.Namespace) -> bool:
    """Return whether there is an option for listing that the action does not use."""
    texts = ("search", "status", "trust", "stage", "label", "after", "log", "variant")
    flags = ("wave", "missing", "pinned", "disk_problem", "unhealthy", "off", "problems", "limit")
    uses_group = args.action in ("approve", "remove") and not args.machines
    return bool(
        any(getattr(args, name) for name in (*texts, "sort", "reverse"))
        or any(getattr(args, name) is not None for name in flags)
        or (args.group and not uses_group)
        or (args.version and args.action != "pin")
    )


def run(args: argparse.Namespace) -> int:
    if args.action == "empty":
        if not paths.fleet_file():  # a first machine lacks the following module
            hint = "run it on your computer, in the directory that has proa-fleet.json"
            raise UserError("empty needs a fleet's directory", hint=hint, kind=ErrorKind.USAGE)
        from proa.cli.watching.machine_empty import run as empty

        return empty(args)
    with target.connect(args, create=False, reading=not args.action) as server:
        if args.action:
            _change(server, args)
        elif args.log:
            failure = server.call(inventory.failure_log, args.log)
            lines = map(printable, [_failed(failure), "", *failure.log.splitlines()])
            print(json.dumps(vars(failure)) if args.json else "\n".join(lines))
        else:
            _list(server, args)
    return 0


def _change(server: target.Target, args: argparse.Namespace) -> None:
    names = ", ".join(args.machines)
    if args.action == "remove" and args.all_missing:
        _remove_missing(server, args)
    elif args.action == "remove":
        _remove(server, args)
    elif args.action == "approve" and not args.machines:
        approved = server.call(machines.approve_all, args.group)
        server.changed(approved, f"Approved {count(approved.approved)}.")
    elif args.action == "approve":
        affected = server.call(machines.approve_machines, args.machines)
        keys = (
            f"with the key {machine.public_key}" if machine.public_key else "without a key"
            for machine in affected
        )
        lines = (
            f"Approved {_name(machine)}, {key}."
            for machine, key in zip(affected, keys, strict=True)
        )
        server.changed(affected, "\n".join(map(printable, lines)))
    elif args.action == "revoke":
        text = f"The reports of {names} no longer count."
        server.changed(server.call(machines.revoke_machines, args.machines), text)
    elif args.action == "pin":
        affected = server.call(machines.pin_machines, args.machines, args.version)
        lines = (printable(f"{_name(machine)} is pinned to {machine.pin}.") for machine in affected)
        server.changed(affected, "\n".join(lines))
    elif args.action == "unpin":
        server.changed(server.call(machines.unpin_machines, args.machines), f"Unpinned {names}.")
    else:
        machine = server.call(
            machines.label_machine, args.machines[0], dict(map(_label, args.labels))
        )
        labels = " ".join(f"{name}={value}" for name, value in machine.labels.items())
        server.changed(machine, f"Labels of {names}: {labels or 'none'}")


def _remove(server: target.Target, args: argparse.Namespace) -> None:
    is_in_fleet = bool(paths.fleet_file()) and not (args.server or args.db)
    if is_in_fleet and not args.force:
        from proa.fleet import directory, emptying

        names = [_only_alias(server, word) or word for word in args.machines]
        emptying.check_before_removal(directory.load(), names, progress.TERMINAL)
    try:
        removed = server.call(machines.remove_machines, args.machines)
    except UserError as error:
        # An interrupted command may have removed it only from the server.
        is_rest = is_in_fleet and error.kind is ErrorKind.NOT_FOUND and len(args.machines) == 1
        if not (is_rest and _remove_from_fleet(args.machines)):
            raise
        server.changed([], f"Removed {args.machines[0]}.")
        return
    if is_in_fleet:
        # A copy or an earlier installation has the name of a machine that stays.
        gone = [machine for machine in removed if not _ids(server, machine.alias)]
        _remove_from_fleet([machine.alias for machine in gone], [machine.id for machine in gone])
    server.changed(
        removed, f"Removed {', '.join(machine.alias or machine.id for machine in removed)}."
    )


def _ids(server: target.Target, alias: str) -> set[str]:
    listed = server.call(inventory.list_machines, query=alias, trust=Trust.SIGNED).machines
    return {machine.id for machine in listed if machine.alias == alias}


def _only_alias(server: target.Target, machine_id: str) -> str:
    """Return the name of the machine with an ID, or "" if another one also has that name."""
    for machine in server.call(inventory.list_machines, query=machine_id).machines:
        if machine.id == machine_id and _ids(server, machine.alias) <= {machine_id}:
            return machine.alias
    return ""


def _remove_from_fleet(names: list[str], ids: Sequence[str] = ()) -> set[str]:
    from proa.fleet import directory, removal

    return removal.remove_machines(directory.load(), names, progress.TERMINAL, ids)


def _remove_missing(server: target.Target, args: argparse.Namespace) -> None:
    seconds = int(args.missing_for.total_seconds()) if args.missing_for else 0
    result = server.call(machines.remove_missing, args.group, seconds, args.also_off)
    lines = [f"Removed {count(result.removed)}."]
    if result.kept_off:
        lines.append(f"Kept {count(result.kept_off)} that shut down on purpose; --off adds those.")
    if result.kept_in_use:
        lines.append(
            f"Kept {count(result.kept_in_use)} in a cluster or with a reboot lock; "
            "remove those by name."
        )
    server.changed(result, "\n".join(lines))


def _label(text: str) -> tuple[str, str | None]:
    name, has_value, value = text.partition("=")
    if not has_value and not text.endswith("-"):
        message = f"{text!r} is not a label"
        raise UserError(
            message, hint="Write NAME=VALUE, or NAME- to remove it.", kind=ErrorKind.USAGE
        )
    return (name, value) if has_value else (text[:-1], None)


def _list(server: target.Target, args: argparse.Namespace) -> None:
    limit = args.limit or (_SCREEN if sys.stdout.isatty() and not args.json else None)
    shown = 0
    page = MachinePage(machines=[], total=0, exact=True, next=None)
    for page in _pages(server, args, limit):
        if args.json:
            for machine in page.machines:
                document = textwrap.indent(json.dumps(vars(machine), indent=1, default=vars), " ")
                print("," if shown else "[", document, sep="\n", end="")
                shown += 1
        elif page.machines:
            _show(page.machines, headings=not shown)
            shown += len(page.machines)
    if args.json:
        print("\n]" if shown else "[]")
    elif not shown:
        is_empty = not server.call(inventory.list_machines, limit=1).total
        print("No machine has contacted this server yet." if is_empty else "No machine matches.")
    sys.stdout.flush()
    if page.next:
        total = f"{'' if page.exact else 'at least '}{count(page.total)}"
        print(f"{shown:,} of {total}. For more, add --after {page.next}", file=sys.stderr)
    elif not page.exact:
        print("There may be more. Use a longer --search.", file=sys.stderr)


def _pages(
    server: target.Target, args: argparse.Namespace, limit: int | None
) -> Iterator[MachinePage]:
    after = args.after
    left = limit or sys.maxsize
    while after is not None and left:
        page = server.call(
            inventory.list_machines,
            query=args.search,
            group=args.group,
            version=args.version,
            status=args.status and Status(args.status),
            trust=args.trust and Trust(args.trust),
            stage=args.stage and Stage(args.stage),
            missing=args.missing,
            pinned=args.pinned,
            wave=args.wave,
            variant=args.variant,
            disk_problem=args.disk_problem,
            unhealthy=args.unhealthy,
            off=args.off,
            problems=args.problems,
            label=args.label,
            sort=args.sort and Sort(args.sort),
            reverse=args.reverse,
            after=after,
            limit=min(left, inventory.MAX_PAGE),
        )
        yield page
        after = page.next
        left = left - len(page.machines)


def _show(rows: Sequence[ListedMachine], *, headings: bool) -> None:
    columns = ("MACHINE", "VERSION", "GROUP", "STATUS", "LAST SEEN", "TRUST", "VARIANT")
    table = options.table(columns, [_row(machine) for machine in rows])
    print(table if headings else table.partition("\n")[2])
    for machine in rows:
        for note in filter(None, (machine.health_problem, machine.disk_problem, _note(machine))):
            print(printable(f"{_name(machine)}: {note}"))
    waiting = (machine for machine in rows if machine.status is Status.OFFERED)
    blocked = (
        machine
        for machine in waiting
        if WaitKind.of(machine.waits_for) not in (WaitKind.NOTHING, WaitKind.CLOCK)
    )
    for group, reason in {machine.group: machine.waits_for for machine in blocked}.items():
        print(printable(f"group {group} waits: {reason}"))


def _note(machine: ListedMachine) -> str:
    """Say what was wrong in the machine's last update, or return ""."""
    failure = machine.last_failure
    last = machine.verdict
    if last is None or last.verdict is Verdict.BAD or (failure and failure.at > last.at):
        return _failed(failure) if failure else ""
    return f"{last.version} is {last.verdict}: {last.sentence}" if last.sentence else ""


def _failed(failure: UpdateFailure) -> str:
    update = f"update to {failure.version}" if failure.version else "update"
    return f"{update} failed at {failure.at}: {failure.reason}"


def _name(machine: ListedMachine) -> str:
    return machine.alias or machine.id


def _status(machine: ListedMachine) -> str:
    flags = {
        "disk problem": bool(machine.disk_problem),
        "unhealthy": machine.health is Health.UNHEALTHY,
        "missing": machine.missing and not machine.off,
        "off": machine.off,
    }
    return "; ".join([*(word for word, applies in flags.items() if applies), machine.status_text])


def _row(machine: ListedMachine) -> tuple[str, ...]:
    status = _status(machine)
    cells = (
        _name(machine),
        machine.version,
        machine.group,
        status,
        machine.last_seen,
        machine.trust,
        machine.variant,
    )
    return tuple(map(printable, cells))
