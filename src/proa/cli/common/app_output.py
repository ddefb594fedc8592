"""Print what machines do with an application, and ask the owner."""

from __future__ import annotations

import contextlib
import sys
import urllib.parse
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from proa import paths
from proa.cli.common import options, progress
from proa.progress import Report
from proa.wire import apps
from proa.wire.apps import Access, Action, Outcome, Port
from proa.wire.errors import ErrorKind, UserError
from proa.wire.health import Verdict
from proa.wire.text import printable

if TYPE_CHECKING:
    from proa.deploy.deployment import Deployed
    from proa.deploy.reachability import Reachability
    from proa.deploy.tasks import Result

UNDONE = 4
"""The exit status if a revision was tried and was not good, or if visitors get no page."""

_JUDGED = (Action.DEPLOY, Action.ROLLBACK)
_ABOUT_BACKUPS = (
    Action.OPEN_BACKUPS,
    Action.LIST_BACKUPS,
    Action.BACKUP,
    Action.RESTORE,
    Action.DRILL,
)
_ACCESS = {
    Access.PUBLIC: "public",
    Access.LIMITED: "open as far as proa.firewall allows",
    Access.CLOSED: "closed by the firewall",
    Access.PRIVATE: "open only at {address}",
    Access.LOCAL: "open only on the machine",
}


class Printer:
    """Prints each machine's result as a line. With ``as_json``, it prints only to stderr."""

    def __init__(self, machines: Sequence[str], *, as_json: bool) -> None:
        self._width = max(map(len, machines))
        self._as_json = as_json
        self.can_ask = not as_json and sys.stdin.isatty()
        self.notes: list[str] = []
        self._exposure: list[str] = []
        self._step: progress.Step | None = None

    @contextlib.contextmanager
    def working(self, machine: str) -> Iterator[Report]:
        with progress.announced(machine) as self._step:
            yield self._step.report
        self._step = None

    def note(self, text: str) -> None:
        if text not in self.notes:  # each machine has the same
            self.notes.append(text)
            show = self._step.report if self._step else progress.warn
            show(f"warning: {text}")

    def done(self, result: Result) -> None:
        outcome = result.outcome
        if outcome.question or (outcome.is_good and result.action is Action.LIST_BACKUPS):
            return  # the command shows these
        mark = progress.DONE if outcome.is_good and not outcome.problem else progress.FAILED
        if result.action is Action.UNDO and outcome.is_good:
            mark = "↩"
        lines = [f"{mark} {result.machine:<{self._width}}  {_sentence(result)}"]
        if result.action in (Action.PLAN, Action.REMOVE):
            lines += [f"    {change}" for change in outcome.changes]
        if outcome.is_good and (exposure := _exposure(outcome)) != self._exposure:
            self._exposure = exposure  # most machines have the same
            lines += [line for line in exposure if line not in lines]
        lines += [f"    not checked: {what}" for what in outcome.unchecked]
        lines += [f"    │ {line.expandtabs(4)}" for line in outcome.output]
        lines += [f"    {line}" for line in outcome.hint.splitlines()]
        is_undone = outcome.verdict not in (None, Verdict.GOOD) and result.action in _JUDGED
        if is_undone and outcome.revision != outcome.previous:
            lines.append(
                f"↩ {result.machine:<{self._width}}  {_returned(outcome, outcome.previous)}"
            )
        has_earlier_data = (
            outcome.has_snapshot or outcome.snapshot
        ) and not outcome.has_data_returned
        if has_earlier_data and result.action in (*_JUDGED, Action.UNDO):
            lines.append(f"    {_offer(result)}")
        self.show(*lines)

    def confirm(self, prompt: str, hint: str, details: Sequence[str] = ()) -> None:
        for line in details:
            progress.warn(printable(line))
        if self.can_ask:
            print(f"{prompt} [y/N] ", end="", file=sys.stderr, flush=True)
            if sys.stdin.readline().strip().lower() in ("y", "yes"):
                return
        raise UserError("nothing was changed", hint=hint, kind=ErrorKind.WOULD_LOSE_DATA)

    def password_saved(self, app: str, file: Path, new_password: str) -> None:
        if new_password:
            self.show(
                f"The password of the backups of {app} is: {new_password}",
                f"It is saved in {file}.",
                "Keep a copy elsewhere: without it, nobody can restore them.",
            )
        else:  # not shown again, because this may be the log of a CI job
            self.show(f"The password of the backups is saved in {file}.")

    def finish(self, results: Sequence[Result], **more: object) -> int:
        """Print the document of ``--json`` with ``more`` fields, and return the exit status."""
        if self._as_json:
            options.show_json({**self._document(results), **more})
        return exit_status(results)

    def finish_deployment(self, deployed: Deployed) -> int:
        """Print whether the URLs answer, and return the exit status."""
        if not self._as_json:
            show_urls(deployed)
        status = deployment_status(deployed)
        self.finish(deployed.results, ok=status == 0, urls=list(map(asdict, deployed.urls)))
        return status

    def show(self, *lines: str) -> None:
        text = "\n".join(map(printable, lines))
        if self._as_json:
            progress.warn(text)
        else:
            print(text, flush=True)

    def _document(self, results: Sequence[Result]) -> dict[str, object]:
        machines = [
            {
                "machine": result.machine,
                "action": result.action,
                "revision": result.outcome.revision,
                "previous": result.outcome.previous,
                "verdict": result.outcome.verdict,
                "reason": result.outcome.reason,
                "problem": result.outcome.problem,
                "changes": result.outcome.changes,
                "routes": list(map(asdict, result.outcome.routes)),
                "ports": list(map(asdict, result.outcome.ports)),
                "unchecked": result.outcome.unchecked,
                "images": {name: pin.reference for name, pin in result.outcome.images.items()},
                "output": result.outcome.output,
                "snapshot": result.outcome.snapshot,
                "has_data_returned": result.outcome.has_data_returned,
            }
            for result in results
        ]
        return {
            "name": results[0].outcome.name,
            "ok": exit_status(results) == 0,
            "machines": machines,
            "warnings": self.notes,
        }


def exit_status(results: Sequence[Result]) -> int:
    """Return the exit status for the first result that is not good."""
    for result in results:
        if result.outcome.is_outdated:
            return ErrorKind.WRONG_STATE.exit_status
        if not result.outcome.is_good:
            return 1 if result.outcome.verdict is None else UNDONE
    return UNDONE if any(result.outcome.problem for result in results) else 0


def deployment_status(deployed: Deployed) -> int:
    """Return the exit status of a deployment, which also counts the requests from here."""
    return exit_status(deployed.results) or (UNDONE if deployed.failed else 0)


def _exposure(outcome: Outcome) -> list[str]:
    """Return the lines that say what others can reach."""
    lines = [f"{route.url}: routes to {route.service}:{route.port}" for route in outcome.routes]
    lines += [_port(port) for port in outcome.ports if port.service or port.access != Access.PUBLIC]
    return [f"    {line}" for line in lines]


def _port(port: Port) -> str:
    subject = {"": "a random port", "all": "each port"}.get(port.port, f"port {port.port}")
    access = _ACCESS[port.access].format(address=port.address)
    if port.access is Access.CLOSED and port.port:
        access += f'; to open it, add "- {port.port}" to proa.firewall in the cloud-config'
    return f"{subject} of {port.service or 'the proxy'}: {access}"


def show_urls(deployed: Deployed) -> None:
    """Print for each URL whether it answers, or what the owner must do."""
    texts = (text for url in deployed.urls for text in (_describe(url, deployed), url.advice))
    for text in dict.fromkeys(filter(None, texts)):  # the paths of a domain lack the same records
        print(text)


def _describe(url: Reachability, deployed: Deployed) -> str:
    if url.answers:
        return f"{url.url} answers."
    scheme, name, path, *_ = urllib.parse.urlsplit(url.url)
    if url in deployed.failed:
        return f"{url.url} does not work: {url.problem}."
    if url.has_error:
        return f"{url.url} passes its check, but {url.problem}."
    if test_machine := deployed.test_machine:
        local, port = (8443, 443) if scheme == "https" else (8080, 80)
        choice = "" if test_machine == "proa" else f" --name {test_machine}"
        tunnel = f"{paths.command()} ssh{choice} -- -N -L {local}:127.0.0.1:{port}"
        if not name.endswith(".localhost"):
            state = "answers" if deployed.is_checked else "is served"
            return f"{url.url} {state} on the machine. A name like app.localhost works here, too."
        return f"To open {scheme}://{name}:{local}{path} on this computer, run: {tunnel}"
    if not url.records:
        state = "works on the machine, but not" if deployed.is_checked else "does not answer"
        return f"{url.url} {state} from here: {url.problem}."
    these = "these records" if url.records[1:] else "this record"
    lines = [f"{url.problem}. Unless a load balancer serves it, create {these}:"]
    lines += [f"    {record}" for record in url.records]
    if scheme == "https":
        lines.append("The machine then gets its certificate by itself.")
    return "\n".join(lines)


def _offer(result: Result) -> str:
    outcome = result.outcome
    target = f"{outcome.name} --on {result.machine}"
    command = f"restore {target} --snapshot {outcome.snapshot}"
    if outcome.has_snapshot:
        number = outcome.revision if outcome.is_good else outcome.previous
        command = f"rollback {target} --with-data --to {number}"
    return f"to get its earlier data back: proa apps {command}"


def _sentence(result: Result) -> str:
    outcome = result.outcome
    if result.action is Action.CANCEL:
        return apps.cancel_summary(outcome)
    if result.action in apps.OPERATIONS:
        return apps.operation_summary(result.action, outcome)
    if result.action in _ABOUT_BACKUPS:
        return apps.backup_summary(result.action, outcome)
    if outcome.is_good and result.action is Action.PLAN:
        if not outcome.changes:
            return f"{outcome.name}, revision {outcome.previous} would not change"
        return f"{outcome.name} would get revision {outcome.revision}"
    if outcome.is_good and result.action is Action.SECRETS and not outcome.has_switched:
        return f"{outcome.name} has its secrets"
    if outcome.is_good and result.action is Action.REMOVE:
        return f"{outcome.name} is removed"
    if outcome.is_good and result.action is Action.UNDO:
        return _returned(outcome, outcome.revision)
    if outcome.is_good and result.action is Action.ROLLBACK_WITH_DATA:
        return apps.rollback_summary(outcome)
    if outcome.verdict is not None and result.action is Action.ROLLBACK_WITH_DATA:
        subject = f"{outcome.name}, revision {outcome.revision}"
        return f"{subject} does not work: {outcome.reason}; {outcome.data_note}"
    return apps.summary(outcome)


def _returned(outcome: Outcome, revision: int) -> str:
    if not revision:
        return f"{outcome.name} is stopped; its volumes stay"
    return f"{outcome.name} is back at revision {revision}{apps.data_summary(outcome)}"
