"""Decide which of a fleet's applications are deployed, and whether that would undo other work."""

from __future__ import annotations

from collections.abc import Mapping

from proa.fleet.model import DeployApp, Desired, DesiredApp, Plan, RecordRevision, SendCopy, Step
from proa.wire.errors import ErrorKind, UserError
from proa.wire.tasks import AppState, State
from proa.wire.text import printable


def make(desired: Desired, states: Mapping[str, State]) -> Plan:
    """Return the steps for the applications. ``states`` lacks the machines that do not answer."""
    steps: list[Step] = []
    skipped = []
    is_complete = True
    first = states.get(desired.first)
    for app in desired.apps:
        running = _on_machines(app, states)
        is_changed = not app.source_hash or any(
            state.source_hash != app.source_hash for state in running.values()
        )
        if reason := app.skip_reason or _why_left_out(app, running, is_changed=is_changed):
            skipped.append(reason)
            is_complete = is_complete and not is_changed
            continue
        newest = max((state.source_revision for state in running.values()), default=0)
        if is_changed:
            steps.append(deployment(app, running, may_overwrite=desired.may_overwrite))
        elif newest > app.known_revision:
            steps.append(RecordRevision(app.name, newest))
        if running and first and first.server.copies.get(app.name) != app.copy_mark:
            steps.append(SendCopy(desired.first, app.name))
    return Plan(tuple(steps), tuple(skipped), is_complete)


def _on_machines(app: DesiredApp, states: Mapping[str, State]) -> dict[str, AppState]:
    """Return an application's state on those of its machines that answer."""
    names = (name for name in app.machines if name in states)
    return {name: states[name].apps.get(app.name, AppState()) for name in names}


def _why_left_out(app: DesiredApp, running: Mapping[str, AppState], *, is_changed: bool) -> str:
    if removed := ", ".join(name for name, state in running.items() if state.was_removed):
        return f"warning: skipping {app.name}, because somebody has removed it from {removed}"
    if is_changed and (silent := ", ".join(name for name in app.machines if name not in running)):
        return f"warning: skipping {app.name}, because {silent} cannot be reached"
    if any(_is_foreign_without_hash(app, state) for state in running.values()):
        return (
            f"warning: skipping {app.name}, because Proa 0.3.0 has deployed it for somebody else;"
            " get their changes, and deploy it once with its file"
        )
    return ""


def _is_foreign_without_hash(app: DesiredApp, state: AppState) -> bool:
    return not state.source_hash and state.revision > app.known_revision and state.user != app.user


def deployment(
    app: DesiredApp, running: Mapping[str, AppState], *, may_overwrite: bool
) -> DeployApp:
    """Return the step, or raise :class:`UserError` if it would undo a change from elsewhere.

    ``running`` has all of the application's machines, and may have those that it leaves.
    """
    for machine, state in running.items():
        if _has_other_changes(app, state) and not may_overwrite:
            number = state.source_revision or state.revision
            raise UserError(
                f"{printable(state.user) or 'somebody'} has deployed changes that this directory"
                f" lacks: {app.name}, revision {number}, on {machine}",
                hint="get them with git, including proa-fleet.json;"
                " to overwrite them, add --allow outdated",
                kind=ErrorKind.WRONG_STATE,
            )
    return DeployApp(app.name, {name: running[name].revision for name in app.machines})


def _has_other_changes(app: DesiredApp, state: AppState) -> bool:
    if not state.source_hash:  # a directory of 0.3.0 knows no revision, so nothing can be said
        return bool(app.known_revision) and _is_foreign_without_hash(app, state)
    is_own = state.source_hash in (app.source_hash, *app.attempted)
    return state.source_revision > app.known_revision and not is_own
