"""Try a revision, and keep it or return to the previous one. The caller has the lock.

:attr:`State.trial` is on disk before anything changes. If it is still there later, this program
was killed or the power was cut, and :func:`recover` returns to the current revision.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from proa.machine.apps import containers, images, network, proxy, requests, routes, store, trees
from proa.machine.apps.backup import changes as backups
from proa.machine.apps.errors import FAILURES, AppError, Reporter
from proa.machine.apps.store import App, Model, Revision
from proa.machine.apps.switch import Switch
from proa.machine.health import observe
from proa.machine.system.machine import System
from proa.wire import health
from proa.wire.apps import Outcome
from proa.wire.errors import UserError
from proa.wire.findings import Condition
from proa.wire.health import Change, Verdict

KEPT = 5
"""So many good revisions can be rolled back to, and as many others stay in the history."""

_SETTLE_SECONDS = 30


def attempt(
    app: App,
    revision: Revision,
    described: dict[str, Model],
    before: Condition,
    reporter: Reporter,
    *,
    with_jobs: bool,
    skip_backup: bool = False,
) -> Outcome:
    """Switch to a revision and judge it by the condition ``before``. Undo it unless it is good.

    ``described`` has Docker's description of each service's image. If the backup before a new
    revision fails, this raises ``Unavailable``, and nothing has changed.
    """
    backups.before_change(app, revision, reporter, skip=skip_backup)
    previous = app.state().current
    outcome = Outcome(name=app.name, revision=revision.number, previous=previous)
    app.save(revision)
    app.change_state(trial=revision.number, highest=max(app.state().highest, revision.number))
    after: Condition = {}
    try:
        switch = _switch(app, revision, described, reporter, with_jobs=with_jobs)
        switch.watch()
        after = _settle(app, before, reporter)
        judgement = health.judge(before, after, change=Change.CONFIGURATION)
        if judgement.verdict is Verdict.GOOD:
            learnt = replace(revision, permanent=switch.permanent(), successful=switch.successful())
            _commit(app, learnt)
        else:
            outcome = replace(outcome, verdict=Verdict.BAD, reason=health.listed(judgement.worse))
            outcome = replace(outcome, output=_last_lines(app, revision))
    except FAILURES as error:
        outcome = failure(outcome, error, Verdict.BAD)
    if outcome.is_good:
        try:
            _finish(app, switch)
        except FAILURES as error:
            reporter.note(f"cannot clean up after the previous revision: {error}")
        return outcome
    reporter.progress(f"returning to revision {previous}" if previous else "stopping it")
    problem = restore(app, reporter)
    if after:
        returned = _settle(app, before, reporter, returned=True)
        judgement = health.judge(before, after, returned, change=Change.CONFIGURATION)
        if judgement.verdict is not Verdict.GOOD:
            outcome = replace(outcome, verdict=judgement.verdict, reason=judgement.sentence)
    if problem and previous:
        reason = f"{outcome.reason}; revision {previous} does not work either: {problem}"
        outcome = replace(outcome, verdict=Verdict.INCONCLUSIVE, reason=reason)
    if revision.verdict != Verdict.GOOD:  # a failed rollback does not change the history
        app.save(replace(revision, verdict=str(outcome.verdict), reason=outcome.reason))
    _prune(app)
    return outcome


def failure(outcome: Outcome, error: Exception, verdict: Verdict | None = None) -> Outcome:
    """Return an outcome with the reason of an error."""
    if not isinstance(error, UserError):
        return replace(outcome, verdict=verdict and Verdict.INCONCLUSIVE, reason=str(error))
    output = error.output if isinstance(error, AppError) else ()
    hint = error.hint or ""
    return replace(outcome, verdict=verdict, reason=error.message, hint=hint, output=output)


def restore(app: App, reporter: Reporter) -> str:
    """End a trial, and run the current revision. Return why it does not work, or ""."""
    current = app.current()
    problem = ""
    switch = None
    try:
        if current is None:
            stop(app)
        else:
            described = images.provide(app.system, current.images, reporter)
            switch = _switch(app, current, described, reporter, with_jobs=False)
    except FAILURES as error:
        problem = str(error)
    app.change_state(trial=0, is_incomplete=bool(problem))
    if current is not None and switch is None:  # requests must not wait forever if it recovers
        with contextlib.suppress(*FAILURES):
            Switch(app, current, {}, reporter).open()
    try:
        requests.write_guard(app, current)
        if switch is not None:
            switch.remove_others()
        proxy.sync(app.system)
    except FAILURES as error:
        problem = problem or str(error)
    return problem


def recover(system: System, reporter: Reporter) -> None:
    """Undo the trials that were interrupted."""
    for app in store.all_apps(system):
        state = app.state()
        if not state.trial:
            continue
        if state.trial != state.current:
            reporter.note(f"{app.name}: revision {state.trial} was interrupted, and is undone")
        interrupted = app.revision(state.trial)
        if interrupted is not None and not interrupted.verdict:
            reason = "the deployment was interrupted"
            app.save(replace(interrupted, verdict=Verdict.INCONCLUSIVE, reason=reason))
        if problem := restore(app, reporter):
            reporter.note(f"{app.name}: revision {state.current} does not work: {problem}")


def complete(system: System, reporter: Reporter) -> None:
    """Try again to run the revisions to which a return has failed."""
    for app in store.all_apps(system):
        state = app.state()
        if state.is_incomplete and state.current and (problem := restore(app, reporter)):
            reporter.note(f"{app.name}: revision {state.current} does not work: {problem}")


def stop(app: App) -> None:
    """Remove the containers and networks of an application that has no current revision."""
    system = app.system
    containers.remove(app, containers.find(app))
    only_own = f"--filter=label=com.docker.compose.project={app.name}"
    system.run(["docker", "network", "prune", "--force", only_own], 120)
    system.run(["docker", "network", "rm", network.name(app)], 120)


def _switch(
    app: App,
    revision: Revision,
    described: dict[str, Model],
    reporter: Reporter,
    *,
    with_jobs: bool,
) -> Switch:
    """Start a revision with the proxy that it needs."""
    state = app.state()
    both = filter(None, map(app.revision, (state.current, state.trial)))
    # An application may pass ports 80 and 443 to the proxy, or take them over.
    is_handover = any(routes.web_publishers(other.model) for other in both)
    if not is_handover:
        proxy.sync(app.system, preferred=(app, revision))
    elif not revision.routes:
        proxy.stop(app.system)
    switch = Switch(app, revision, described, reporter)
    switch.start(with_jobs=with_jobs)
    if is_handover and revision.routes:
        proxy.sync(app.system, preferred=(app, revision))
    requests.write_guard(app, revision)
    return switch


def _settle(
    app: App, before: Condition, reporter: Reporter, *, returned: bool = False
) -> Condition:
    """Return the condition of the whole machine, including a request through the proxy."""
    return observe.settle(
        app.system,
        before,
        _SETTLE_SECONDS,
        reporter.progress,
        change=Change.CONFIGURATION,
        returned=returned,
    )


def _last_lines(app: App, revision: Revision) -> tuple[str, ...]:
    """Return the last lines of the container that is most likely to explain a bad verdict."""
    served = {route.service for route in revision.routes}
    found = containers.find(app)
    found.sort(
        key=lambda container: (
            container.status == "running",
            container.service not in served,
            container.age,
        )
    )
    return AppError("", output=containers.last_lines(app, found[0])).output if found else ()


def _commit(app: App, revision: Revision) -> None:
    app.system.output("sync")  # Docker does not flush images
    app.save(replace(revision, verdict=Verdict.GOOD, reason=""))
    requests.write_guard(app, revision)
    app.change_state(current=revision.number, is_incomplete=False)


def _finish(app: App, switch: Switch) -> None:
    """Remove what only a rollback would have needed. After an interruption, a recovery does it."""
    switch.remove_others()
    app.change_state(trial=0)
    proxy.sync(app.system)
    _prune(app)


def _prune(app: App) -> None:
    revisions = app.revisions()
    good = [revision for revision in revisions if revision.verdict == Verdict.GOOD]
    others = [revision for revision in revisions if revision.verdict != Verdict.GOOD]
    for revision in (*good[:-KEPT], *others[:-KEPT]):
        if revision.number != app.state().current:
            app.forget(revision)
    kept = app.revisions()
    trees.remove_unused(app.trees, {tree for revision in kept for tree in revision.trees})
    usable = (revision for revision in kept if revision.verdict == Verdict.GOOD)
    images.release(app, (pin for revision in usable for pin in revision.images.values()))
