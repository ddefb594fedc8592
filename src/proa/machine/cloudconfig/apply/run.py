"""Make the changes on a machine. Only the modules in this package touch anything.

It runs at every boot, and usually there is nothing to do. A fingerprint of each lasting change is
remembered. If the last boot asked for the same and the result is still there, it is left alone: an
owner who edits a file by hand keeps the edit. A changed document, or a missing file, is applied
again. If a change fails, it is reported and the others are still made.

The next boot repeats a change that was interrupted, except for a program of the owner: a power cut
looks the same as its `reboot -f`.

"IDENTITY:corrected" marks a mistake of an earlier release. It has that release's fingerprint, which
stays in the record for a rollback, and the one that counts now.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from proa.machine.cloudconfig.apply import Context, Outcome, Result, failure
from proa.machine.cloudconfig.apply.dispatch import make
from proa.machine.cloudconfig.changes import (
    AuthorizeKeys,
    Change,
    ChangePower,
    ImportKeys,
    RunScript,
    fingerprint,
    grants_access,
)
from proa.machine.cloudconfig.machine import Machine
from proa.machine.system import CommandFailed, FetchError
from proa.machine.system.files import FileProblem


def apply(
    changes: Iterable[Change],
    machine: Machine,
    remembered: Mapping[str, str],
    remember: Callable[[Outcome], None] = lambda so_far: None,
    document: str = "",
) -> Outcome:
    """Make the changes in their order. ``remembered`` comes from the last boot's outcome.

    ``remember`` saves the outcome so far. It is called before each program of the owner, which may
    reboot the machine at once, and after each change that must not be made twice.
    ``document`` is the name of one that the machine applies in addition to its own.
    """
    run = _Run(tuple(changes), machine, remembered, remember, document)
    for change in run.plan:
        result = run.step(change)
        run.outcome.results.append(result)
    run.outcome.results += _reload(machine, run.context)
    return run.outcome


_POSTPONED = "the machine is shutting down"
_UP = ("initializing", "starting", "degraded", "maintenance", "offline")
_INTERRUPTED = "the machine went down while it ran; it counts as done"


class _Run:
    """One pass over a plan, and what is remembered of it."""

    def __init__(
        self,
        plan: tuple[Change, ...],
        machine: Machine,
        earlier: Mapping[str, str],
        remember: Callable[[Outcome], None],
        document: str,
    ) -> None:
        self.document = document
        self.plan = plan
        self.machine = machine
        self.earlier = earlier
        self.remember = remember
        self.record = dict(earlier)
        self.saved = earlier
        self.outcome = Outcome(remembered=self.record)
        self.context = Context(record=self.record)
        self.stopping = False

    def step(self, change: Change) -> Result:
        what = change.describe()
        name = change.identity or ""
        context = self.context
        if self.document:
            from proa.machine.cloudconfig.apply import added  # not at boot

            name = added.identity(change, self.document)
            context.document = self.document if added.is_separate(change) else ""
        new = self._compare(change, name)
        if change.only_once and name in self.earlier and (context.same or not context.document):
            if not context.same:
                note = "it was done already, and is not repeated for a changed document"
                return Result(what, "kept", note)
            note = _INTERRUPTED if f"{name}:unfinished" in self.earlier else ""
            return Result(what, "unchanged", note)
        # `reboot` returns before the machine is down. What follows it waits for the next boot.
        if self.stopping or (change.only_once and change.stage == "final" and self._is_stopping()):
            return Result(what, "skipped", _POSTPONED)
        if change.starts_programs or (change.units and "extensions" in context.stale):
            self.outcome.results += _reload(self.machine, context)
        if name and not (isinstance(change, AuthorizeKeys | ImportKeys) and change.keep):
            self.record[name] = new
        if context.document:
            added.record_for_boots(self.record, change, context.document)
        if name and isinstance(change, RunScript):
            self.record[f"{name}:unfinished"] = ""
        if change.starts_programs and not self._save() and change.only_once:
            del self.record[name]
            note = "not started: without a record, it would run at every boot"
            return Result(what, "failed", note)
        result = self._make(change, name)
        if change.only_once or change.erases:
            self._save()
        return result

    def _compare(self, change: Change, name: str) -> str:
        """Compare the change with what earlier boots did. Return the fingerprint to remember."""
        context = self.context
        old = self.earlier.get(name, "")
        new = fingerprint(change, like=old) if change.identity else "none"
        differs = bool(change.identity and self.earlier) and old != new
        corrected = self.earlier.get(key := f"{name}:corrected", "").split()
        if corrected and corrected != [old, new]:  # the document has changed since
            self.record.pop(key, None)
            old = corrected[1] if corrected[0] == old else old
        elif corrected or (differs and _was_made_earlier(change, self.plan, self.earlier)):
            old = new = old or new  # after a rollback, that release needs its own fingerprint
        context.same, context.ours = old == new, bool(old)
        return new

    def _make(self, change: Change, name: str) -> Result:
        """Make the change. After an exception, forget it, so that the next boot tries again."""
        what = change.describe()
        retry = False
        try:
            result = Result(what, *make(self.machine, change, self.context))
        except (FileProblem, CommandFailed, FetchError, OSError, OverflowError) as error:
            result = failure(what, error)
            retry = True
        failed = result.status == "failed" and isinstance(change, RunScript | ChangePower)
        if failed and self._is_stopping():  # systemd has stopped the script
            if name:
                return Result(what, "done", _INTERRUPTED)
            return Result(what, "skipped", _POSTPONED)
        self.record.pop(f"{name}:unfinished", None)
        if isinstance(change, RunScript) and change.frequency == "until reboot":
            retry = retry or not self._is_stopping()
        if retry and name in self.record and (grants_access(name) or self.context.document):
            self.record[name] = ""  # a later document must still revoke what is there
        elif retry:
            self.record.pop(name, None)
        return result

    def _is_stopping(self) -> bool:
        """Return whether systemd is stopping. After a forced reboot, it may be gone already."""
        try:
            code, state = self.machine.ask(("systemctl", "is-system-running"), b"")
        except CommandFailed:
            code = 1
            state = ""
        self.stopping = state.strip() == "stopping" or (code != 0 and state.strip() not in _UP)
        return self.stopping

    def _save(self) -> bool:
        """Save the record if it has changed. Return whether that worked."""
        count = len(self.outcome.results)
        if self.record != self.saved:
            self.saved = dict(self.record)
            self.remember(self.outcome)  # which adds a result if it fails
        return len(self.outcome.results) == count


def _was_made_earlier(change: Change, plan: Iterable[Change], known: Mapping[str, str]) -> bool:
    from proa.machine.cloudconfig.apply import earlier_releases  # most boots change nothing

    return earlier_releases.has_made(change, plan, known)


def _reload(machine: Machine, context: Context) -> Iterator[Result]:
    """Have services read the files that were written since the last time."""
    if not context.stale:
        return
    from proa.machine.cloudconfig.apply import units  # most boots write nothing

    for service in ("udev", *units.RELOADS):
        if service in context.stale:
            context.stale.remove(service)
            try:
                units.reload(machine, service)
                yield Result(f"reload {service}", "done")
            except (FileProblem, CommandFailed, OSError) as error:
                yield failure(f"reload {service}", error)
