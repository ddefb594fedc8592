"""``proactl config``: check and apply cloud-configs, and show what the boot applied."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import socket
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from proa.machine.system import CONFIG_TRIAL, FIREWALL_LISTS
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System
from proa.wire.record import asdict

if TYPE_CHECKING:  # imported only by the commands that need them
    from collections.abc import Iterable

    from proa.machine.cloudconfig.apply import Result
    from proa.machine.cloudconfig.changes import Change
    from proa.machine.cloudconfig.machine import Machine
    from proa.machine.cloudconfig.plan import Plan
    from proa.machine.system.firewall import State

EPILOG = """\
examples:
  proactl config status                    changes and problems of this boot and the last `apply`
  proactl config validate web.yaml         check a document
  generate | proactl config validate --json -
  sudo proactl config diff web.yaml        show what would change, as a unified diff
  sudo proactl config apply web.yaml --try 10
                                           apply it, and undo it after 10 minutes unless confirmed
  sudo proactl config confirm              keep the changes
  sudo proactl config revert               undo the changes now

The next boot applies the machine's own document again, so make permanent changes there too.

exit status: 0 success; 1 failure, or nothing is on trial; 2 usage; 3 the document was rejected and
nothing was changed; 4 some changes failed
"""

OK = 0
REFUSED = 3
FAILED = 4
_VERBS = {"done": "done", "kept": "kept", "failed": "failed"}

APPLIED = "/var/lib/proa/config-applied.json"
"""The result of the last ``apply``. Undoing a trial restores the one before it."""


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``config`` to the command line of ``proactl``."""
    parser = commands.add_parser(
        "config",
        help="check and apply cloud-configs",
        description="Manage the configuration of this machine.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    validate = actions.add_parser("validate", help="check a document")
    validate.add_argument("--strict", action="store_true", help="treat warnings as errors")
    diff = actions.add_parser("diff", help="show what would change")
    diff.add_argument(
        "--show-secrets", action="store_true", help="also show the content of private files"
    )
    apply = actions.add_parser("apply", help="apply a document now")
    apply.add_argument(
        "--try",
        dest="minutes",
        type=_minutes,
        metavar="MINUTES",
        help="undo the changes after this time unless confirmed, even after a reboot",
    )
    for action in (validate, diff, apply):
        action.add_argument("file", metavar="FILE", help='the document; "-" for standard input')
    actions.add_parser("confirm", help="keep the changes on trial")
    actions.add_parser("revert", help="undo the changes on trial now")
    actions.add_parser("resume", help="continue a trial after a reboot (used at boot)")
    actions.add_parser("status", help="show what was applied, and what is on trial")
    for action in actions.choices.values():
        # SUPPRESS: `proactl config --json status` means the same.
        action.add_argument(
            "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
        )


def _minutes(text: str) -> int:
    if text.isascii() and text.isdigit() and 1 <= int(text[:6]) <= 24 * 60:
        return int(text)
    raise argparse.ArgumentTypeError("must be a number of minutes from 1 to 1440")


def run(system: System, options: argparse.Namespace) -> int:
    """Run the command and return the exit status."""
    if options.action == "status":
        return _status(system, options)
    if options.action == "validate":
        from proa.machine.cloudconfig import validation

        valid = validation.validate([options.file], as_json=options.json, strict=options.strict)
        return OK if valid else REFUSED
    # These import all of cloud-config.
    from proa.machine.cloudconfig import trial
    from proa.machine.cloudconfig.machine import Machine, ask_program, run_program
    from proa.machine.system import CommandFailed
    from proa.machine.system.files import FileProblem

    os.umask(0o022)  # as at boot: services must be able to enter the directories that it creates
    machine = Machine(system.root, run_program, socket.sethostname, ask=ask_program)
    try:
        if options.action == "diff":
            return _diff(machine, options)
        if options.action == "apply":
            return _apply(machine, options)
        with trial.exclusive(machine):
            if options.action == "confirm":
                trial.confirm(machine)
                _print(options, {"confirmed": True}, "changes kept")
            elif options.action == "revert":
                failed = trial.revert(machine)
                words = "changes undone" + "".join(f"\n  not undone: {words}" for words in failed)
                _print(options, {"reverted": True, "failed": list(failed)}, words)
                return FAILED if failed else OK
            else:
                resumed = trial.resume(machine) or "none"
                _print(options, {"trial": resumed}, f"configuration on trial: {resumed}")
    except (FileProblem, CommandFailed) as error:
        raise MachineError(Code.UNEXPECTED, str(error)) from None
    return OK


# Reading.


def _diff(machine: Machine, options: argparse.Namespace) -> int:
    from proa.machine.cloudconfig import manual, rehearsal

    plan = _planned(machine, options)
    if plan is None:
        return REFUSED
    earlier = manual.history_for(machine, options.file, plan.changes).fingerprints
    rehearsed = rehearsal.rehearse(
        plan.changes, machine, earlier, manual.name_of(options.file), secrets=options.show_secrets
    )
    document = {
        "format": 1,
        "problems": [asdict(problem) for problem in plan.problems],
        "changes": [asdict(result) for result in rehearsed.results],
        "files": [asdict(difference) for difference in rehearsed.differences],
        "programs": list(rehearsed.programs),
    }
    lines = [str(problem) for problem in plan.problems]
    lines += _lines(rehearsed.results, done="would do", kept="would keep", failed="would fail")
    for difference in rehearsed.differences:
        why_not = f"{difference.path}: changes; not shown: {difference.why_not}"
        lines += difference.lines or (why_not,)
    _print(options, document, "\n".join(lines) or "nothing would change")
    return OK


def _lines(results: Iterable[Result], **verbs: str) -> list[str]:
    """Return a line for each result whose status has a verb."""
    return [
        f"{verbs[result.status]}: {result.what}{f': {result.note}' if result.note else ''}"
        for result in results
        if result.status in verbs
    ]


def _planned(machine: Machine, options: argparse.Namespace) -> Plan | None:
    """Return the plan for the document; ``None`` if it is rejected, which is printed."""
    from proa.machine.cloudconfig import manual, validation

    plan = manual.plan(machine, options.file, validation.content(options.file))
    if plan.refused:
        verdict = validation.Verdict(options.file, plan.problems, plan.refused)
        validation.show(verdict, as_json=options.json)
        return None
    return plan


def _status(system: System, options: argparse.Namespace) -> int:
    from proa.machine.cloudconfig import status

    report = _json_object(system, status.STATUS)
    if not report:
        hint = "see: journalctl -b -u proa-cloudinit"
        raise MachineError(Code.UNEXPECTED, "there is no status of this boot", hint)
    report["trial_until"] = None
    with contextlib.suppress(PermissionError):  # only root sees a trial
        report["trial_until"] = _json_object(system, CONFIG_TRIAL).get("until")
    report["applied"] = _json_object(system, APPLIED) or None
    _print(options, report, status_text(report))
    return OK


def _json_object(system: System, path: str) -> dict[str, Any]:
    """Return the content of a file; nothing if there is none, or if it is damaged."""
    try:
        content = json.loads(system.text(path) or "{}")
    except ValueError:
        return {}
    return content if isinstance(content, dict) else {}


def status_text(report: dict[str, Any]) -> str:
    """Return the output of ``proactl config status``."""
    counts = Counter(change["status"] for change in report.get("changes", ()))
    seconds = f" ({report['seconds']} s)" if "seconds" in report else ""
    lines = [
        ("Source", str(report.get("source") or "none found")),
        ("State", f"{report.get('state')}{seconds}"),
        ("Changes", ", ".join(f"{n} {word}" for word, n in counts.items()) or "none"),
    ]
    if report.get("instance_id"):
        lines.insert(1, ("Instance", report["instance_id"]))
    for tried in report.get("tried", ()):
        lines.append(("Tried", f"{tried['name']}: {tried['outcome']} ({tried['seconds']} s)"))
    for problem in report.get("problems", ()):
        position = f"line {problem['line']}: " if problem.get("line") else ""
        lines.append((problem["level"].capitalize(), f"{position}{problem['message']}"))
    for change in report.get("changes", ()):
        if change["status"] in ("kept", "failed") or (
            change["note"] and change["status"] != "skipped"
        ):
            note = f": {change['note']}" if change["note"] else ""
            lines.append((change["status"].capitalize(), f"{change['what']}{note}"))
    if applied := report.get("applied"):
        lines.append(("Applied", f"{applied['file']} at {_clock(applied['time'])}"))
        lines += (("", line) for line in applied["changes"])
    if until := report.get("trial_until"):
        lines.append(("Trial", f"undone at {_clock(until)} unless: proactl config confirm"))
    return "\n".join(f"{label:<9} {words}" for label, words in lines)


def _clock(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))


# Changing.


def _apply(machine: Machine, options: argparse.Namespace) -> int:
    from proa.machine.cloudconfig import history, manual, started, trial

    plan = _planned(machine, options)
    if plan is None:
        return REFUSED
    changes = manual.changes(plan)
    words = [str(problem) for problem in plan.problems]
    if len(changes) < len(plan.changes):
        words.append("power_state is ignored here; reboot the machine yourself")
    with trial.exclusive(machine):
        # Half of a trial is left for the owner. Without one, the caller may be a unit that the
        # others wait for.
        end = time.monotonic() + 30 * (options.minutes or 0)
        if options.minutes:
            trial.begin(machine, changes, options.minutes, (history.STATE, APPLIED))
            words += [f"cannot be undone: {what}" for what in trial.cannot_undo(machine, changes)]
        jobs = started.Jobs(machine, changes)
        outcome = manual.apply(machine, options.file, changes)
        _record(machine, options.file, _lines(outcome.results, **_VERBS))
        if options.minutes:
            trial.applied(machine)
    while (unfinished := jobs.unfinished()) and time.monotonic() < end:
        machine.sleep(1)
    if options.minutes:
        outcome.results += started.failures(machine, changes)
        outcome.results += started.undeployed_apps(machine, changes)
    words += _lines(outcome.results, **_VERBS)
    if firewall := _firewall(machine, changes):
        words += filter(None, (f"firewall: {firewall.summary}", firewall.warning))
    words += [f"not finished yet: {unit}; see systemctl status {unit}" for unit in unfinished]
    if options.minutes:
        unless = "sudo proactl config confirm"
        words.append(f"on trial: undone in {options.minutes} minutes unless: {unless}")
    document = {
        "format": 1,
        "problems": [asdict(problem) for problem in plan.problems],
        "changes": [asdict(result) for result in outcome.results],
        "unfinished": unfinished,
        "trial_minutes": options.minutes,
        "firewall": firewall.as_json() if firewall else None,
    }
    _print(options, document, "\n".join(words) or "nothing to change")
    return FAILED if outcome.failed else OK


def _firewall(machine: Machine, changes: Iterable[Change]) -> State | None:
    """Return what is open now, if the changes concern the firewall. Other documents add to it."""
    from proa.machine.system.firewall import read_state

    paths = (path for change in changes for path in change.paths)
    if any(path.startswith(f"{FIREWALL_LISTS}/") for path in paths):
        return read_state(System(machine.root))
    return None


def _record(machine: Machine, file: str, changes: list[str]) -> None:
    from proa.machine.cloudconfig.machine import root_ids
    from proa.machine.system import files

    name = "standard input" if file == "-" else file
    content = json.dumps({"file": name, "time": time.time(), "changes": changes}).encode()
    with contextlib.suppress(files.FileProblem, OSError):  # a full disk must not hide the results
        files.write(machine.root, APPLIED, content, 0o644, *root_ids())


def _print(options: argparse.Namespace, document: object, text: str) -> None:
    print(json.dumps(document, indent=1) if options.json else text, flush=True)
