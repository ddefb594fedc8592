"""Find the machine's cloud-config at each boot and apply it, in stages.

    /usr/lib/proa/cloudinit                       local: before the network is up
    /usr/lib/proa/cloudinit --stage network       network: what has to be downloaded
    /usr/lib/proa/cloudinit --stage final         final: the owner's commands, after all services
    /usr/lib/proa/cloudinit --file FILE           apply this document now
    /usr/lib/proa/cloudinit --file FILE --dry-run print the changes without making them

A stage starts the next one only if there is something left to do, so a boot that needs no network
does not wait for it. If nothing has changed since the last boot, its plan is repeated and the
document is not read. The result is printed (to the journal and the console) and written to
/run/proa/cloudinit.json. Neither contains passwords, keys or the content of files.

Exit status: 0 applied, or nothing to apply; 1 unexpected error; 2 usage; 3 the document was
rejected, and only its SSH keys, their accounts and the hostname were applied; 4 some change failed,
or the network description of the cloud is invalid.
The units treat 3 and 4 as success, because a mistake in a document must not roll back an update.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from proa.machine import containers, update
from proa.machine.cloudconfig.apply.run import Outcome, Result, apply
from proa.machine.cloudconfig.changes import (
    ENVIRONMENT,
    ONCE,
    Change,
    SetVariables,
    Stage,
    grants_access,
)
from proa.machine.cloudconfig.document.parse import MAX_BYTES, Problem
from proa.machine.cloudconfig.document.values import digest
from proa.machine.cloudconfig.machine import Machine, root_ids, run_program
from proa.machine.identity import signs
from proa.machine.system import files
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import CommandFailed, MachineError
from proa.machine.system.record import asdict, dataclass, field, replace

if TYPE_CHECKING:  # the final stage makes no plan, and most boots find nothing to plan for
    import argparse

    from proa.machine.cloudconfig.plan import Given, Plan
    from proa.machine.cloudconfig.sources import Source
    from proa.machine.cloudconfig.sources.detect import Candidates

STATUS = "/run/proa/cloudinit.json"
STATE = "/var/lib/proa/cloudinit.json"
PLAN = "/var/lib/proa/cloudinit-plan.json"
"""The plan of the last boot that applied everything, to repeat while its inputs are the same."""
LATER = "/run/proa/cloudinit"
"""Directory with the changes of later stages: ``network.json`` and ``final.json``."""

STAGES: tuple[Stage, ...] = ("local", "network", "final")
NO_SOURCE = "no cloud-config source found: nothing to apply"

OK, UNEXPECTED, USAGE, REFUSED, FAILED = 0, 1, 2, 3, 4
_CODES = {"refused": REFUSED, "failed": FAILED, "unexpected": UNEXPECTED}
_MAX_KEPT = 4 * MAX_BYTES


@dataclass(frozen=True)
class StageResult:
    """The result of a stage. ``state`` is "applied", "nothing", "waiting", "refused", "failed" or
    "unexpected". ``then`` are the later stages that have something to do."""

    state: str
    source: Source | None = None
    problems: tuple[Problem, ...] = ()
    results: tuple[Result, ...] = ()
    then: tuple[Stage, ...] = ()


def main(argv: Sequence[str] | None = None) -> int:
    words = sys.argv[1:] if argv is None else argv
    machine = Machine(Path("/"), run_program, _set_hostname)
    if at := _stage_alone(words):
        status = boot(machine, None, at)
        if argv is None:  # the program itself: skip the cleanup of the interpreter
            sys.stdout.flush()
            os._exit(status)
        return status
    options = _parser().parse_args(words)
    file = Path(options.file) if options.file else None
    if options.dry_run:
        from proa.machine.cloudconfig.sources import find

        return _dry_run(machine, _from_file(file) if file else find(machine))
    return boot(machine, file, options.stage)


def _stage_alone(words: Sequence[str]) -> Stage | None:
    """Return the stage if there is no other option, as in the units. This avoids argparse."""
    if not words:
        return "local"
    return next((s for s in STAGES if list(words) == ["--stage", s]), None)


def _set_hostname(name: str) -> None:
    from _socket import sethostname  # the socket module takes longer to import

    sethostname(name)


def boot(machine: Machine, file: Path | None = None, at: Stage = "local") -> int:
    """Run a stage, start the next one, write the status; return the exit status. Never raises."""
    started = time.monotonic()
    try:
        if file is not None:
            result = _plan_and_apply(machine, _from_file(file), STAGES, online=True)
        elif at == "local":
            result = _local(machine)
        else:
            result = _network(machine) if at == "network" else _saved(machine, "final")
    except Exception as error:  # the boot must go on
        problem = Problem("error", f"unexpected error: {type(error).__name__}: {error}")
        result = StageResult("unexpected", problems=(problem,))
    if at == "local":
        result = replace(result, results=(*result.results, *_refresh_certificates(machine)))
    result = _start_next(machine, result)
    by_hand = file is not None or (at == "local" and files.exists(machine.root, STATUS))
    if at != "final" and not by_hand:
        _notice_copy(machine, result.source)
    if result.state in _CODES:  # the next boot needs a new plan
        with contextlib.suppress(files.FileProblem):
            files.remove(machine.root, PLAN)
    return _report(machine, result, at, started)


# The stages.


def _local(machine: Machine) -> StageResult:
    from proa.machine.cloudconfig.sources import find, locate, wants_network

    for name in STAGES[1:]:
        files.remove(machine.root, f"{LATER}/{name}.json")
    candidates = locate(machine)
    inputs = _inputs(machine, candidates)
    if inputs and (result := _repeat_plan(machine, inputs)):
        return result
    source = find(machine, candidates)
    if source is None:
        online = wants_network(machine)
        return StageResult("waiting" if online else "nothing", then=("network",) if online else ())
    return _plan_and_apply(machine, source, ("local",), online=False, inputs=inputs)


def _network(machine: Machine) -> StageResult:
    """Make the changes that the local stage left, or else look for a source on the network."""
    if files.exists(machine.root, f"{LATER}/network.json"):
        return _saved(machine, "network")
    from proa.machine.cloudconfig.sources import find, find_online

    local_source = find(machine)
    source = find_online(machine, local_source) or local_source
    if source is None:
        return StageResult("nothing")
    result = _plan_and_apply(machine, source, ("local", "network"), online=True)
    problem = _check_in(machine, source)
    return replace(result, problems=(*result.problems, problem)) if problem else result


def _check_in(machine: Machine, source: Source) -> Problem | None:
    """Report to the cloud that this instance is ready, once, if the cloud requires it."""
    from proa.machine.cloudconfig.sources import check_in, wants_check_in

    if not wants_check_in(source):
        return None
    history = remembered(machine, source.metadata.instance_id)
    if "check_in" in history.fingerprints:
        return None
    if problem := check_in(source):
        return problem
    remember(machine, history, Outcome(remembered={**history.fingerprints, "check_in": ""}))
    return None


def apply_by_hand(machine: Machine, source: Source, adjust: Callable[[Plan], Plan]) -> int:
    """Apply all stages of a source now, after ``adjust`` has changed the plan. Access that earlier
    documents granted is kept. Return the exit status."""
    started = time.monotonic()
    result = _plan_and_apply(machine, source, STAGES, online=True, adjust=adjust)
    return _report(machine, result, "local", started)


def plan_by_hand(machine: Machine, source: Source, document: str = "boot") -> Plan:
    """Return the plan for a source, without regard to what earlier boots did.

    Only the containers and extensions of an earlier version of ``document`` are removed.
    """
    from proa.machine.cloudconfig.plan import plan_for

    earlier = remembered(machine, "").fingerprints
    folders = (f"file:{containers.DECLARED}/", f"file:{update.EXTENSIONS}/")
    removable = {name: "" for name in earlier if name.startswith(folders)}
    given = _plan_input(machine, source, History("", removable), online=True)
    return plan_for(replace(given, document=document))


def _plan_and_apply(
    machine: Machine,
    source: Source,
    now: Sequence[Stage],
    *,
    online: bool,
    adjust: Callable[[Plan], Plan] | None = None,
    inputs: Mapping[str, str] | None = None,
) -> StageResult:
    """Make a plan for the source, apply the stages in ``now``, and save the others for later.

    With ``inputs``, also save the plan for later boots with the same inputs.
    """
    from proa.machine.cloudconfig.plan import plan_for

    history = remembered(machine, source.metadata.instance_id)
    given = _plan_input(machine, source, history, online=online)
    if adjust:
        plan = adjust(plan_for(replace(given, remembered=(), document="coreos-cloudinit")))
    else:
        plan = plan_for(given)
    if plan.once:
        history = replace(history, once={**history.once, **plan.once})
    source = replace(source, problems=(*source.problems, *plan.problems))
    result = _make_changes(machine, source, plan.changes, history, now)
    if plan.needs_network and not online:
        result = replace(result, then=("network",))
    if plan.refused:
        return replace(result, state="refused")
    if inputs and result.state == "applied" and not (plan.needs_network or history.copied):
        _keep_plan(machine, inputs, source, plan.changes)
    return result


def _make_changes(
    machine: Machine,
    source: Source,
    changes: Sequence[Change],
    history: History,
    now: Sequence[Stage],
) -> StageResult:
    """Make the changes of the stages in ``now``, and save the others for their stages."""
    outcome = apply_and_remember(machine, [c for c in changes if c.stage in now], history)
    then: list[Stage] = []
    for name in STAGES:
        waiting = [change for change in changes if change.stage == name]
        if waiting and name not in now:
            from proa.machine.cloudconfig import later  # not needed at most boots

            files.make_directory(machine.root, LATER, 0o700, *root_ids())
            path, data = f"{LATER}/{name}.json", later.dump(waiting)
            files.write(machine.root, path, data, 0o600, *root_ids())
            then.append(name)
    failed = outcome.failed or any(problem.level == "error" for problem in source.problems)
    state = "failed" if failed else "applied"
    return StageResult(state, source, source.problems, tuple(outcome.results), tuple(then))


# The plan of the last boot. It depends only on its inputs.


def _inputs(machine: Machine, candidates: Candidates) -> dict[str, str] | None:
    """Return what the plan depends on; ``None`` if that is unknown before the source is read."""
    from proa.machine.cloudconfig.sources import fingerprint

    source = fingerprint(machine, candidates)
    if source is None:
        return None
    release = _assignments(machine, "/usr/lib/os-release")
    return {**release, **_environment(machine), "source": source}


def _keep_plan(
    machine: Machine, inputs: Mapping[str, str], source: Source, changes: Sequence[Change]
) -> None:
    """Save the changes for boots with the same inputs, unless they contain a password."""
    from proa.machine.cloudconfig import later
    from proa.machine.cloudconfig.document.metadata import Metadata
    from proa.machine.cloudconfig.sources import Source

    for change in changes:
        if change.has_password:
            return
        if isinstance(change, SetVariables) and change.path == ENVIRONMENT:
            # the next boot reads what this one has written
            inputs = {**inputs, **dict(change.variables)}
    metadata = Metadata(source.metadata.instance_id)
    tried = tuple(replace(tried, seconds=0.0) for tried in source.tried)
    source = Source(source.name, metadata, None, source.problems, tried=tried)
    content = _with_digest(inputs, later.dump((source, *changes)))
    with contextlib.suppress(files.FileProblem, OSError):  # then the next boot makes a new plan
        files.write(machine.root, PLAN, content, 0o600, *root_ids())


def _with_digest(inputs: Mapping[str, str], plan: bytes) -> bytes:
    """Return the plan after a checksum of the inputs and the plan."""
    return digest(json.dumps(inputs, sort_keys=True).encode() + plan).encode() + b"\n" + plan


def _repeat_plan(machine: Machine, inputs: Mapping[str, str]) -> StageResult | None:
    """Apply the saved plan; return ``None`` if this boot needs a new one."""
    from proa.machine.cloudconfig import later

    try:
        file = files.read(machine.root, PLAN, 16 * _MAX_KEPT)
        plan = file.content.partition(b"\n")[2] if file else b""
        if file is None or file.content != _with_digest(inputs, plan):
            return None
        source, *changes = later.load(plan)
    except (files.FileProblem, OSError, ValueError):
        return None
    history = remembered(machine, source.metadata.instance_id)
    planned = {change.identity for change in changes}
    if history.copied or any(
        grants_access(name) and name not in planned for name in history.fingerprints
    ):
        return None  # only a new plan revokes access that earlier documents granted
    return _make_changes(machine, source, changes, history, ("local",))


def _plan_input(machine: Machine, source: Source, history: History, *, online: bool) -> Given:
    from proa.machine.cloudconfig.plan import Given

    return Given(
        source.user_data,
        source.vendor_data,
        source.metadata,
        remembered=tuple(history.fingerprints),
        unread=source.unread,
        waiting=bool(source.follow),
        copied=history.copied,
        environment=_environment(machine),
        kept=history.once,
        version=_version(machine),
        fetch=(lambda url: machine.fetch(url, {})) if online else None,
    )


def _saved(machine: Machine, name: Stage) -> StageResult:
    """Make the changes that earlier stages saved for this one."""
    from proa.machine.cloudconfig import later

    path = f"{LATER}/{name}.json"
    file = files.read(machine.root, path, 16 * _MAX_KEPT)
    if file is None:
        return StageResult("nothing")
    history = remembered(machine, "")
    outcome = apply_and_remember(machine, later.load(file.content), history)
    files.remove(machine.root, path)
    following = STAGES[STAGES.index(name) + 1 :]
    then = tuple(n for n in following if files.exists(machine.root, f"{LATER}/{n}.json"))
    state = "failed" if outcome.failed else "applied"
    return StageResult(state, results=tuple(outcome.results), then=then)


def apply_and_remember(machine: Machine, changes: Sequence[Change], history: History) -> Outcome:
    """Make the changes, and save after each what must not be done twice."""
    outcome = apply(
        changes, machine, history.fingerprints, lambda so_far: remember(machine, history, so_far)
    )
    remember(machine, history, outcome)
    return outcome


def _refresh_certificates(machine: Machine) -> tuple[Result, ...]:
    """Rebuild the trusted certificates, because an update may have changed those of the release."""
    if not files.exists(machine.root, "/etc/ca-certificates/cloud-config.pem"):
        return ()
    from proa.machine.cloudconfig.apply import certificates  # few machines have any

    title = "trusted certificates of the release"
    try:
        return (Result(title, "done"),) if certificates.refresh(machine) else ()
    except (files.FileProblem, CommandFailed, OSError) as error:
        return (Result(title, "failed", str(error)),)


def _notice_copy(machine: Machine, source: Source | None) -> None:
    """Compare where this disk runs with the record. Without a record, it is no copy."""
    try:
        seen = signs.observe(machine.root, source.metadata.instance_id if source else "")
        record = signs.load(machine.root)
        if record is None:
            signs.save(machine.root, signs.Record(seen))
        elif record.becoming or signs.updated(record.signs, seen) != record.signs:
            from proa.machine.identity import doubt  # not needed at most boots
            from proa.machine.system.machine import Completed, System

            def run(command: Sequence[str], _timeout: float) -> Completed:
                machine.run(command, b"")
                return Completed(0, "")

            doubt.notice(System(machine.root, run=run), record, seen)
    except (files.FileProblem, OSError, CommandFailed, MachineError) as error:
        _print(3, f"cannot check whether this machine is a copy: {error}")


def _start_next(machine: Machine, result: StageResult) -> StageResult:
    """Start the next stage, which starts the one after it."""
    if result.then:
        unit = f"proa-cloudinit-{result.then[0]}.service"
        try:
            # Do not wait: the unit is ordered after others that have not started yet.
            machine.run(("systemctl", "--no-block", "start", unit), b"")
        except CommandFailed as error:
            problems = (*result.problems, Problem("error", f"{unit}: {error}"))
            state = result.state if result.state in _CODES else "failed"
            return replace(result, state=state, problems=problems)
    return result


# Inputs.


def _environment(machine: Machine) -> dict[str, str]:
    """Return the ``COREOS_…`` variables of our own environment and of /etc/environment."""
    written = _assignments(machine, "/etc/environment")
    return {k: v for k, v in {**written, **os.environ}.items() if k.startswith("COREOS_")}


def _version(machine: Machine) -> str:
    return _assignments(machine, "/usr/lib/os-release").get("IMAGE_VERSION", "")


def _assignments(machine: Machine, path: str) -> dict[str, str]:
    file = files.read(machine.root, path, MAX_BYTES)
    return assignments(file.content.decode("utf-8", "replace")) if file else {}


# What earlier boots did.


@dataclass(frozen=True)
class History:
    """What earlier boots did.

    ``fingerprints`` has that of each change by identity, and ``once`` the content of each
    ``#include-once`` by URL.
    """

    instance_id: str
    fingerprints: Mapping[str, str]
    once: Mapping[str, bytes] = field(default_factory=dict)
    copied: bool = False
    """The disk was copied from another instance."""


def remembered(machine: Machine, instance_id: str) -> History:
    """Return what earlier boots of this instance did.

    If the disk was copied from another instance, return only what is done once per disk, and which
    access has to be revoked.
    """
    try:
        file = files.read(machine.root, STATE, _MAX_KEPT * 8)
        content = json.loads(file.content) if file else {}
        previous_id = str(content.get("instance_id", ""))
        fingerprints = {
            str(name): str(digest) for name, digest in content.get("wishes", {}).items()
        }
        if instance_id and previous_id and previous_id != instance_id:
            once_per_disk = {
                name: digest for name, digest in fingerprints.items() if name.startswith(ONCE)
            }
            rights = {name: "" for name in fingerprints if grants_access(name)}
            return History(instance_id, {**once_per_disk, **rights}, copied=True)
        once = {str(url): base64.b64decode(d) for url, d in content.get("once", {}).items()}
        return History(instance_id or previous_id, fingerprints, once)
    except (files.FileProblem, OSError, ValueError, TypeError, AttributeError, RecursionError):
        # Without this file, each change is compared with the files on disk.
        return History(instance_id, {})


def remember(machine: Machine, history: History, outcome: Outcome) -> None:
    document = {
        "format": 1,
        "instance_id": history.instance_id,
        "wishes": outcome.remembered,
        "once": {url: base64.b64encode(data).decode() for url, data in history.once.items()},
    }
    content = json.dumps(document).encode()
    try:
        file = files.read(machine.root, STATE, _MAX_KEPT * 8)
        if file is None or file.content != content:
            files.write(machine.root, STATE, content, 0o600, *root_ids())
    except (files.FileProblem, OSError) as error:
        outcome.results.append(Result("record of applied changes", "failed", str(error)))


# By hand.


def _parser() -> argparse.ArgumentParser:
    import argparse

    parser = argparse.ArgumentParser(
        prog="cloudinit",
        description="Apply the cloud-config of this machine.",
        epilog=(__doc__ or "").partition("\n")[2],
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--file", metavar="FILE", help="apply this document")
    parser.add_argument("--stage", choices=STAGES, default="local", help="run this stage")
    parser.add_argument(
        "--dry-run", action="store_true", help="print the changes without making them"
    )
    return parser


def _from_file(path: Path) -> Source:
    from proa.machine.cloudconfig.document.metadata import NO_METADATA
    from proa.machine.cloudconfig.sources import Source

    try:
        with path.open("rb") as file:
            return Source(f"file {path}", NO_METADATA, file.read(MAX_BYTES + 1))
    except OSError as error:
        problem = Problem("error", f"{path}: {error.strerror}")
        return Source(f"file {path}", NO_METADATA, None, (problem,))


def _dry_run(machine: Machine, source: Source | None) -> int:
    if source is None:
        _print(6, NO_SOURCE)
        return OK
    plan = plan_by_hand(machine, source)
    for problem in (*source.problems, *plan.problems):
        print(problem)
    for change in plan.changes:
        print(f"would do: {change.describe()}")
    return REFUSED if plan.refused else OK


# Output.


def _report(machine: Machine, result: StageResult, at: Stage, started: float) -> int:
    """Print the result, write the status file, and return the exit status."""
    seconds = round(time.monotonic() - started, 3)
    _print_result(result, at, seconds)
    _write_status(machine, result, at, seconds)
    return _CODES.get(result.state, OK)


def _write_status(machine: Machine, result: StageResult, at: Stage, seconds: float) -> None:
    """Add the result of this stage to the status of this boot."""
    earlier: dict[str, Any] = {}
    if at != "local":
        with contextlib.suppress(files.FileProblem, OSError, ValueError):
            file = files.read(machine.root, STATUS, _MAX_KEPT)
            earlier = json.loads(file.content) if file else {}
    state = result.state
    if state in ("nothing", "applied") and earlier.get("state") in ("refused", "failed"):
        state = earlier["state"]
    source = result.source
    stages = {**earlier.get("stages", {}), at: {"state": result.state, "seconds": seconds}}
    report = {
        "format": 1,
        "state": state,
        "source": source.name if source else earlier.get("source"),
        "instance_id": source.metadata.instance_id if source else earlier.get("instance_id"),
        "problems": [
            *earlier.get("problems", ()),
            *(asdict(problem) for problem in result.problems),
        ],
        "changes": [*earlier.get("changes", ()), *(asdict(change) for change in result.results)],
        "tried": [asdict(tried) for tried in source.tried] if source else earlier.get("tried", []),
        "stages": stages,
        "waiting_for": list(result.then),
        "seconds": round(sum(stage["seconds"] for stage in stages.values()), 3),
    }
    content = (json.dumps(report, indent=1) + "\n").encode()
    try:
        files.write(machine.root, STATUS, content, 0o644, *root_ids())
    except (files.FileProblem, OSError) as error:
        _print(3, f"cannot write the status: {error}")


def _print_result(result: StageResult, at: Stage, seconds: float) -> None:
    if result.state == "nothing" and not result.problems:
        _print(6, NO_SOURCE if at == "local" else f"nothing to do in stage {at}")
        return
    for problem in result.problems:
        _print(3 if problem.level == "error" else 4, str(problem))
    if result.state == "refused":
        _print(3, "document rejected: only SSH keys, their accounts and the hostname were applied")
    for change in result.results:
        if change.status in ("done", "kept", "failed"):
            note = f": {change.note}" if change.note else ""
            level = 3 if change.status == "failed" else 6
            _print(level, f"{change.status}: {change.what}{note}")
        elif change.note and change.status == "unchanged":
            _print(4, f"{change.what}: {change.note}")
    if result.results or result.source:
        count = Counter(change.status for change in result.results)
        _print(
            6,
            f"{result.source.name if result.source else at}: {count['done']} changes made, "
            f"{count['unchanged']} unchanged, {count['kept']} local edits kept, "
            f"{count['failed']} failed ({seconds} s)",
        )
    if result.then:
        when = "the network is up" if result.then[0] == "network" else "all services are started"
        _print(6, f"more changes follow when {when}")


def _print(level: int, text: str) -> None:
    """Print a line, for the journal with its level in front (sd-daemon(3))."""
    mark = f"<{level}>" if "JOURNAL_STREAM" in os.environ else ""
    print(f"{mark}cloud-config: {text}", flush=True)


if __name__ == "__main__":
    sys.exit(main())
