"""``proactl`` manages the system updates and the configuration of this machine."""

from __future__ import annotations

import argparse
import importlib
import json
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import FrameType, ModuleType

from proa.machine.commands import sudo
from proa.machine.commands.progress import ProgressLine, log
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, system_from_environment
from proa.wire.record import asdict

_EPILOG = """\
examples:
  proactl status              show the version, the last update check, and what is staged
  proactl status --since 12h  show disk, memory, processor and requests over time
  proactl update --check      show whether an update is available
  proactl update              download and stage the next version
  proactl update --force      install a version that failed here or was rolled back
  proactl rollback --reboot   return to the previous version now
  proactl reset               delete all data, and return to the first boot
  proactl reboot              reboot when the other machines of the cluster can spare this one
  proactl health              run the health checks
  proactl apps                show the applications; see also: proactl apps -h
  proactl containers          show all containers, and why one does not run
  proactl extension list      show software such as Podman that can be added
  proactl config status       show what the cloud-config changed; see also: proactl config -h
  proactl cluster status      show the members of this machine's cluster
  proactl group status web    show how far a group's new configuration is
  proactl kubernetes status   show the nodes of Kubernetes
  proactl disk add /dev/sdb   replace a disk that the mirror has lost
  proactl identity            show whether this machine is a copy of another one

exit status: 0 success, or nothing to do; 2 wrong usage; 10 update server unreachable; 12 metadata
expired; 17 disk full; 18 another updater is running. All codes: Proa's docs/reference/proactl.md.
"""

Command = Callable[[System, argparse.Namespace], int]

# Commands with a module of the same name, which has ``add(commands)`` and ``run``.
_IN_MODULES = (
    "apps",
    "config",
    "containers",
    "disk",
    "extension",
    "cluster",
    "group",
    "kubernetes",
    "reboot",
    "identity",
)

# Commands that members of the group sudo may run without it.
_READ_ONLY = (
    "status",
    "slots",
    "health",
    "containers",
    "apps",
    "apps list",
    "apps history",
    "apps logs",
    "extension list",
    "cluster status",
    "identity status",
    "kubernetes status",
    "reboot status",
    "group status",
    "group history",
    "group diff",
)

# Commands that need root only on some machines, and raise PermissionError there. All others could
# take a file that they cannot read for a missing one, so they do not start without root.
_FOR_ALL_USERS = (
    "config status",
    "config validate",
    "disk status",
    "extension list",
    "cluster ",
    "group ",
    "reboot ",
)


def main(arguments: Sequence[str] | None = None, system: System | None = None) -> int:
    """Run a command on this machine, or on ``system``; return the exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    options = _parse(arguments)
    # `systemctl stop` interrupts an update like Ctrl-C, so that the next one can continue it.
    signal.signal(signal.SIGTERM, _interrupt)
    system = system or system_from_environment()
    command = _BUILT_IN.get(options.command) or _command_in_module(options.command)
    name = _name(options)
    if sudo.is_needed(system.root) and not name.startswith(_FOR_ALL_USERS):
        if name in _READ_ONLY:
            sudo.restart(system, "proactl", arguments)
        if name != "health":  # which says what it leaves out
            return _fail(options, sudo.NEEDS_ROOT, sudo.HINT, 1)
    try:
        return command(system, options)
    except MachineError as error:
        return _fail(options, error.message, error.hint, error.code)
    except PermissionError as error:
        if name in _READ_ONLY:
            sudo.restart(system, "proactl", arguments)
        return _fail(options, f"cannot open {error.filename}: permission denied", sudo.HINT, 1)
    except OSError as error:
        where = f"{error.filename}: " if error.filename else ""
        return _fail(options, f"{where}{error.strerror or error}", None, 1)
    except KeyboardInterrupt:
        return _fail(
            options, "interrupted", "`proactl update` continues an interrupted update", 130
        )


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    if list(arguments) == ["status"]:  # the most frequent command needs no parser
        return argparse.Namespace(command="status", json=False, since="", until="")
    is_built_in = bool(arguments) and arguments[0] in _BUILT_IN
    return _parser(with_modules=not is_built_in).parse_args(arguments)


def _name(options: argparse.Namespace) -> str:
    """Return the command with its action, such as "cluster status"."""
    action = getattr(options, "action", None)
    if options.command == "health":
        modes = ("boot", "deadline", "shutdown", "reboot")
        action = next((f"--{mode}" for mode in modes if getattr(options, mode)), None)
    return f"{options.command} {action or ''}".strip()


def _parser(*, with_modules: bool = True) -> argparse.ArgumentParser:
    """Return the parser. The commands that have their own module take time to import."""
    parser = argparse.ArgumentParser(
        prog="proactl",
        description="Manage the updates and the configuration of this machine.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    status = "show the running version, the last check and what is staged"
    showing = commands.add_parser("status", help=status)
    showing.add_argument(
        "--since",
        default="",
        metavar="TIME",
        help="instead, show disk, memory, processor and requests since a time like 12h or 03:00",
    )
    showing.add_argument("--until", default="", metavar="TIME", help="like --since")
    update = commands.add_parser("update", help="download a new version and stage it")
    update.add_argument(
        "--from",
        dest="source",
        default="",
        metavar="REPOSITORY",
        help="use this directory or URL instead of the update server",
    )
    update.add_argument("--to", default="", metavar="VERSION", help="with --from: this version")
    _add_flags(
        update,
        check="only show whether an update is available",
        force="install a version that has failed here or in the group, or was rolled back",
        allow_downgrade="install a version that is older than the running one",
        scheduled="tell the server that the timer started this",
    )
    _add_flags(
        commands.add_parser("rollback", help="return to the version in the other slot"),
        reboot="reboot into that version now",
        force="even if that version failed here",
    )
    reset = commands.add_parser("reset", help="delete all data, and return to the first boot")
    reset.add_argument(
        "--keep",
        action="append",
        default=[],
        metavar="PATTERN",
        help='keep these files or directories, such as "/etc/ssh/ssh_host_*"',
    )
    _add_flags(reset, yes="do not ask")
    commands.add_parser("slots", help="show both slots")
    health = commands.add_parser("health", help="run the health checks")
    _add_flags(
        health.add_mutually_exclusive_group(),
        boot="check this boot, and commit its version or reboot",
        deadline="reboot if the health check has not finished",
        shutdown="do not count this boot as a try",
        reboot="record the machine's condition, and start the staged version at the next boot",
    )
    if with_modules:
        for name in _IN_MODULES:
            _module(name).add(commands)
    for command in commands.choices.values():
        command.add_argument("--json", action="store_true", help="print JSON")
    return parser


def _module(command: str) -> ModuleType:
    return importlib.import_module(f"proa.machine.commands.{command}")


def _command_in_module(name: str) -> Command:
    module = _module("containers" if name == "container" else name)
    run: Command = module.show if name == "containers" else module.run
    return run


def _add_flags(parser: argparse._ActionsContainer, **flags: str) -> None:
    for name, text in flags.items():
        parser.add_argument(f"--{name.replace('_', '-')}", action="store_true", help=text)


# --- Commands -----------------------------------------------------------------------------------


def _status(system: System, options: argparse.Namespace) -> int:
    if options.since or options.until:
        from proa.machine.commands import figures

        return figures.show(system, options.since, options.until, as_json=options.json)
    from proa.machine.health.overview import Overview

    overview = Overview(system)  # systemd answers during the next import
    from proa.machine.commands import status

    report = status.gather(system, overview)
    _print(options, status.as_json(report) if options.json else {}, status.as_text(report))
    return 0


def _slots(system: System, options: argparse.Namespace) -> int:
    from proa.machine.commands import status

    views = status.gather(system).slots
    lines = [
        f"{view.name} {'*' if view.running else ' '} {view.version or '-':<16} {view.condition}"
        + (f", {view.tries_left} tries left" if view.tries_left else "")
        for view in views
    ]
    _print(options, {"slots": [asdict(v) for v in views]}, "\n".join(lines))
    return 0


def _update(system: System, options: argparse.Namespace) -> int:
    from proa.machine.reboot import manager
    from proa.machine.update import pace, settings
    from proa.machine.update import run as update
    from proa.machine.update.state import Store

    update_options = update.UpdateOptions(
        check_only=options.check,
        force=options.force,
        allow_downgrade=options.allow_downgrade,
        scheduled=options.scheduled,
        source=options.source,
        version=options.to,
        paced=options.scheduled and bool(pace.trigger(system)),
        ask_cluster=partial(manager.ask_cluster, system, settings.read(system)),
    )
    # Frequent checks log a result only if it is new.
    last_result = (
        last.result if update_options.paced and (last := Store(system).load().check) else None
    )
    try:
        outcome = update.update(system, update_options, log, ProgressLine())
    except MachineError as error:
        if error.message != last_result:
            raise
        return error.code
    when = ""
    if outcome.staged and not options.check:
        when = manager.schedule(system, settings.read(system), paced=update_options.paced)
    elif not options.check and Store(system).load().blocked:
        manager.watch(system, settings.read(system))
    text = outcome.message + (f"; {when}" if when else "")
    document = {"code": 0, **asdict(outcome), "reboot": when}
    if outcome.message != last_result:
        _print(options, document, text)
    return 0


def _rollback(system: System, options: argparse.Namespace) -> int:
    from proa.machine.reboot import manager
    from proa.machine.update.rollback import rollback

    version = rollback(system, force=options.force)
    text = f"rebooting into {version}" if options.reboot else f"{version} starts at the next reboot"
    _print(options, {"code": 0, "version": version, "rebooting": options.reboot}, text)
    if options.reboot and not manager.now(system):
        raise MachineError(Code.UNEXPECTED, "systemd rejected the reboot", "run `reboot`")
    return 0


def _reset(system: System, options: argparse.Namespace) -> int:
    from proa.machine.install import reset
    from proa.machine.reboot import manager

    if system.in_memory:
        message = "this system runs in memory"
        raise MachineError(
            Code.UNEXPECTED,
            message,
            "reboot to delete its files, or create the file system proa-state again",
        )
    kept = reset.remaining(system, options.keep)
    if not options.yes:
        _confirm_reset(system, options.keep)
    reset.at_next_boot(system, kept)
    _print(options, {"code": 0, "kept": options.keep}, "rebooting, and deleting all data")
    if not manager.now(system):
        raise MachineError(Code.UNEXPECTED, "systemd rejected the reboot", "run `reboot`")
    return 0


def _confirm_reset(system: System, keep: Sequence[str]) -> None:
    if not sys.stdin.isatty():
        raise MachineError(Code.USAGE, "cannot ask without a terminal", "add --yes")
    hostname = system.text("/proc/sys/kernel/hostname")
    kept = f" except {', '.join(keep)}" if keep else ""
    try:
        answer = input(f"Delete all data on {hostname}{kept}, and reboot? Type {hostname}: ")
    except EOFError:
        answer = ""
    if answer.strip() != hostname:
        raise MachineError(Code.USAGE, "nothing was changed")


def _health(system: System, options: argparse.Namespace) -> int:
    from proa.machine.health import checks, observe
    from proa.machine.update import judging
    from proa.machine.update.trial import Trial
    from proa.wire import health

    if options.reboot:
        return _before_reboot(system)
    if options.boot or options.deadline or options.shutdown:
        return _judge(system, options)
    if not sudo.is_needed(system.root):
        condition = observe.condition(system)
        judging.save(system, Trial(system), condition)
    else:
        folders = filter(Path.exists, map(system.path, checks.DIRECTORIES))
        if any(any(folder.iterdir()) for folder in folders):
            raise MachineError(Code.UNEXPECTED, "this machine's health checks need root", sudo.HINT)
        log("proactl: containers are checked only with sudo")
        condition = observe.condition(system, with_workload=False)
    reasons = list(health.problems(condition).values())
    document = {"healthy": not reasons, "reasons": reasons}
    _print(options, document, "\n".join(reasons) or "healthy")
    return 1 if reasons else 0


def _before_reboot(system: System) -> int:
    from proa.machine.reboot import manager
    from proa.machine.update import settings, start

    start.at_reboot(system, partial(manager.ask_cluster, system, settings.read(system)), log)
    return 0


def _judge(system: System, options: argparse.Namespace) -> int:
    from proa.machine.update import judging, settings

    if options.boot:
        result = judging.at_boot(system, log)
    elif options.deadline:
        result = judging.at_deadline(system, log)
    else:
        from proa.machine.update import start

        result = judging.at_shutdown(start.without_units(system), log)
    if result.reboot:
        from proa.machine.reboot import manager

        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the reboot stops this program
        # After a quiet update, the previous version can start without a reboot, too.
        quietly = options.boot and system.updated_quietly
        manager.after_failed_boot(system, settings.for_trial(system), quietly=quietly)
    phase = result.phase.value
    document = {
        "version": result.version,
        "phase": phase,
        "reasons": list(result.reasons),
        "reboot": result.reboot,
    }
    if options.json:
        from proa.machine.commands import earlier_releases

        document |= earlier_releases.boot_fields(
            phase, reboot=result.reboot, committed=result.committed
        )
    condition = phase if result.phase.uncommitted else "committed"
    _print(options, document, "; ".join([f"{result.version} is {condition}", *result.reasons]))
    # An unhealthy version that is committed keeps running, so the unit has not failed.
    return 1 if options.boot and result.reboot else 0


_BUILT_IN = {
    "status": _status,
    "update": _update,
    "rollback": _rollback,
    "reset": _reset,
    "slots": _slots,
    "health": _health,
}
"""The commands that this module implements."""


# --- Printing -----------------------------------------------------------------------------------


def _print(options: argparse.Namespace, document: Mapping[str, object], text: str) -> None:
    if options.json:
        from proa.machine.commands import earlier_releases  # not at every boot

        text = json.dumps(earlier_releases.with_old_fields(options.command, document), indent=1)
    print(text, flush=True)


def _fail(options: argparse.Namespace, message: str, hint: str | None, code: int) -> int:
    if options.json:
        print(json.dumps({"code": code, "error": message, "hint": hint}, indent=1), flush=True)
    log(f"proactl: {message}")
    if hint:
        log(f"  {hint}")
    return code


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    # Otherwise `proactl status | head -1` could print a traceback.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.environ.setdefault("LC_ALL", "C.UTF-8")
    sys.exit(main())
