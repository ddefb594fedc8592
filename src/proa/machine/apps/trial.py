"""Try a revision, and keep it or roll back to the previous one. The caller has the lock.

:attr:`State.trial` is on disk before anything changes. If it is still there later, this program
was killed or the power was cut, and :func:`recover` returns to the current revision. Only a
revision that has already accepted writes is completed instead.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

from proa.machine.apps import (
    cancellation,
    containers,
    departure,
    health_keys,
    images,
    incidents,
    lock,
    model,
    network,
    requests,
    retirement,
    routes,
    sharing,
    standby,
    store,
    trees,
)
from proa.machine.apps.backup import changes as backups
from proa.machine.apps.data import gate, protection, snapshots, upgrade, volumes
from proa.machine.apps.data.protection import Protection
from proa.machine.apps.errors import FAILURES, AppError, Cancelled, Reporter, Unavailable
from proa.machine.apps.store import App, Model, Revision
from proa.machine.apps.switch import Switch
from proa.machine.apps.web import proxy
from proa.machine.health import observe
from proa.machine.system import docker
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
    image_info: dict[str, Model],
    before: Condition,
    reporter: Reporter,
    *,
    with_jobs: bool,
    skip_backup: bool = False,
) -> Outcome:
    """Switch to a revision and judge it by the condition ``before``. Undo it unless it is good.

    ``image_info`` has Docker's description of each service's image. If the data cannot be saved
    before a new revision, this raises ``Unavailable``, and nothing has changed.
    """
    check_data_is_complete(app)
    runs_new_code = _runs_new_code(revision, app.current(), with_jobs=with_jobs)
    unprotected = contextlib.nullcontext(Protection(app))
    with (
        protection.prepared(app, revision, image_info, reporter) if runs_new_code else unprotected
    ) as protected:
        if runs_new_code and not protected.is_complete and not skip_backup:
            backups.instead_of_snapshot(app, revision, reporter)
        try:
            outcome = _judge(
                app, revision, image_info, before, reporter, protected, with_jobs=with_jobs
            )
        finally:
            protected.stop_watching()
    try:
        if protected.snapshot is not None and not skip_backup:
            backups.send_later(app, protected.snapshot)
        snapshots.expire(app.system, only_if_critical=True)
    except FAILURES as error:  # the verdict stands
        reporter.note(f"cannot maintain its snapshots: {error}")
    return outcome


def check_data_is_complete(app: App) -> None:
    """Raise :class:`Unavailable` if a revision would start with half of its data, or old data."""
    standby.check(app)
    backups.check_not_restoring(app)
    if snapshots.pending_restore(app):
        hint = "free disk space or repair the disk, and run the command again"
        raise Unavailable("the return to its earlier data has not finished", hint=hint)


def _runs_new_code(revision: Revision, current: Revision | None, *, with_jobs: bool) -> bool:
    if current is None or (with_jobs and model.jobs(revision.model)):
        return True
    return not model.definitions(revision).items() <= model.definitions(current).items()


def _judge(
    app: App,
    revision: Revision,
    image_info: dict[str, Model],
    before: Condition,
    reporter: Reporter,
    protected: Protection,
    *,
    with_jobs: bool,
) -> Outcome:
    previous = app.state().current
    outcome = Outcome(name=app.name, revision=revision.number, previous=previous)
    cancellation.check(app.system)
    app.save(revision)
    app.change_state(trial=revision.number, highest=max(app.state().highest, revision.number))
    after: Condition = {}
    try:
        # If visitors got no page before, a redirect that leads nowhere is not worse.
        guard = before.get(health_keys.guard(app.name))
        follows = with_jobs and not (guard and guard.is_down)
        switch = _switch(
            app,
            revision,
            image_info,
            reporter,
            protected,
            with_jobs=with_jobs,
            follows_redirects=follows,
        )
        switch.watch()
        settled = _settle(app, before, reporter)
        cancellation.forbid(app.system, "the revision has its verdict already")
        after = settled
        judgement = health.judge(before, after, change=Change.CONFIGURATION)
        if judgement.verdict is Verdict.GOOD:
            protected.give_up()
            _commit(app, revision, switch)
        else:
            outcome = replace(outcome, verdict=Verdict.BAD, reason=health.listed(judgement.worse))
            outcome = replace(outcome, output=_last_lines(app, revision))
    except FAILURES as error:
        outcome = failure(outcome, error, Verdict.BAD)
    if outcome.is_good:
        _finish(app, switch, reporter)
        if revision.verdict == Verdict.GOOD and revision.number != previous:
            text = f"revision {revision.number} runs again"
            incidents.record(app, incidents.Kind.ROLLED_BACK, "", text)
        return outcome
    lock.update(app.system, blocker="the revision is being rolled back already")
    reporter.progress(f"rolling back to revision {previous}" if previous else "stopping it")
    app.change_state(is_serving=False)
    with contextlib.suppress(*FAILURES):  # a later revision gets its unnamed volumes
        revision = volumes.observed(app, revision)
    protected.decide()
    has_data_returned = snapshots.pending_restore(app) is not None
    problem = restore(app, reporter)
    outcome = replace(
        outcome,
        has_data_returned=has_data_returned and not snapshots.pending_restore(app),
        data_note="" if has_data_returned else protected.blocker,
        has_snapshot=protected.snapshot is not None and not has_data_returned and bool(previous),
    )
    if after:
        returned = _settle(app, before, reporter, returned=True)
        judgement = health.judge(before, after, returned, change=Change.CONFIGURATION)
        if judgement.verdict is not Verdict.GOOD:
            outcome = replace(outcome, verdict=judgement.verdict, reason=judgement.sentence)
    if problem and previous:
        reason = f"{outcome.reason}; revision {previous} does not work either: {problem}"
        outcome = replace(outcome, verdict=Verdict.INCONCLUSIVE, reason=reason)
    if revision.verdict != Verdict.GOOD:  # a failed rollback does not change the history
        if outcome.has_data_returned:
            revision = volumes.discard_new(app, revision)
        app.save(replace(revision, verdict=str(outcome.verdict), reason=outcome.reason))
    _prune(app)
    return outcome


def failure(outcome: Outcome, error: Exception, verdict: Verdict | None = None) -> Outcome:
    """Return an outcome with the reason of an error."""
    if not isinstance(error, UserError):
        return replace(outcome, verdict=verdict and Verdict.INCONCLUSIVE, reason=str(error))
    if isinstance(error, Cancelled):  # the revision is not to blame
        verdict = verdict and Verdict.INCONCLUSIVE
    output = error.output if isinstance(error, AppError) else ()
    hint = error.hint or ""
    return replace(outcome, verdict=verdict, reason=error.message, hint=hint, output=output)


def restore(app: App, reporter: Reporter) -> str:
    """End a trial, and run the current revision. Return why it does not work, or "".

    If a snapshot is to be restored, that comes first, and its revision becomes the current one.
    A copy that has left this machine is retired instead.
    """
    try:
        retirement.retire(app)
        if snapshots.pending_restore(app) and (served := app.current()):
            Switch(app, served, {}, reporter).hold()
        protection.roll_back_data(app, reporter)
    except FAILURES as error:
        return str(error)  # the trial goes on, so that every recovery tries again
    current = app.current()
    problem = ""
    switch = None
    try:
        if current is None:
            stop(app)
        else:
            image_info = images.provide(app.system, current.images, reporter)
            upgrade.find(app, current, image_info)  # it rejects data that is too new
            volumes.check(app, current)
            switch = _switch(app, current, image_info, reporter, Protection(app), with_jobs=False)
    except FAILURES as error:
        problem = str(error)
    app.change_state(trial=0, is_serving=False, is_incomplete=bool(problem))
    if current is not None and switch is None:  # requests must not wait forever if it recovers
        with contextlib.suppress(*FAILURES):
            Switch(app, current, {}, reporter).open()
    try:
        requests.write_guard(app, current)
        if switch is not None:
            switch.remove_others()
        proxy.sync(app.system)
        sharing.follow(app)
    except FAILURES as error:
        problem = problem or str(error)
    return problem


def recover(system: System, reporter: Reporter) -> None:
    """End the trials that were interrupted, and retire the copies that have left."""
    for app in store.all_apps(system):
        state = app.state()
        if departure.is_due(app):
            problem = restore(app, reporter)
            reporter.note(f"{app.name} has left this machine: {problem or 'it is stopped'}")
            continue
        if not state.trial or standby.reason(app):
            continue
        interrupted = app.revision(state.trial)
        has_writes = state.is_serving and not snapshots.pending_restore(app)
        if interrupted is not None and has_writes and _resume(app, interrupted, reporter):
            reporter.note(f"{app.name}: revision {state.trial} was interrupted, and is completed")
            continue
        if state.trial != state.current:
            reporter.note(f"{app.name}: revision {state.trial} was interrupted, and is undone")
        if interrupted is not None and not interrupted.verdict:
            reason = "the deployment was interrupted"
            app.save(replace(interrupted, verdict=Verdict.INCONCLUSIVE, reason=reason))
        if problem := restore(app, reporter):
            reporter.note(f"{app.name}: revision {state.current} does not work: {problem}")


def _resume(app: App, revision: Revision, reporter: Reporter) -> bool:
    """Commit a revision if it works. The previous one might not read what it has written."""
    try:
        gate.remove(app)
        image_info = images.provide(app.system, revision.images, reporter)
        switch = _switch(app, revision, image_info, reporter, Protection(app), with_jobs=False)
        switch.check_all(is_starting=True)
        switch.watch()
        _commit(app, revision, switch)
    except FAILURES:
        return False
    _finish(app, switch, reporter)
    return True


def complete(system: System, reporter: Reporter) -> None:
    """Try again to run the revisions to which a return has failed."""
    for app in store.all_apps(system):
        state = app.state()
        is_due = state.is_incomplete and state.current and not state.trial
        is_due = is_due and not standby.reason(app)
        if is_due and (problem := restore(app, reporter)):
            reporter.note(f"{app.name}: revision {state.current} does not work: {problem}")


def stop(app: App) -> None:
    """Remove the containers and networks of an application that has no current revision."""
    system = app.system
    containers.remove(app, containers.find(app))
    sharing.point(app, {})
    only_own = f"--filter=label=com.docker.compose.project={app.name}"
    docker.run(system, "network", "prune", "--force", only_own)
    docker.run(system, "network", "rm", network.name(app))


def _switch(
    app: App,
    revision: Revision,
    image_info: dict[str, Model],
    reporter: Reporter,
    protected: Protection,
    *,
    with_jobs: bool,
    follows_redirects: bool = False,
) -> Switch:
    """Start a revision with the proxy that it needs."""
    sharing.follow(app)
    state = app.state()
    both = filter(None, map(app.revision, (state.current, state.trial)))
    # An application may pass ports 80 and 443 to the proxy, or take them over.
    is_handover = any(routes.web_publishers(other.model) for other in both)
    if not is_handover:
        proxy.sync(app.system, preferred=(app, revision))
    elif not revision.routes:
        proxy.stop(app.system)
    switch = Switch(
        app, revision, image_info, reporter, protected, follows_redirects=follows_redirects
    )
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
        overrides=lambda: health_keys.departed(app.system, before),
    )


def _last_lines(app: App, revision: Revision) -> tuple[str, ...]:
    """Return the last lines of the container that is most likely to explain a bad verdict."""
    served = {route.service for route in revision.routes}
    candidates = containers.find(app)
    candidates.sort(
        key=lambda container: (
            container.status == "running",
            container.service not in served,
            container.age,
        )
    )
    return (
        AppError("", output=containers.last_lines(app, candidates[0])).output if candidates else ()
    )


def _commit(app: App, revision: Revision, switch: Switch) -> None:
    revision = replace(revision, permanent=switch.permanent(), successful=switch.successful())
    revision = volumes.observed(app, revision)
    app.system.output("sync")  # Docker does not flush images
    app.save(replace(revision, verdict=Verdict.GOOD, reason=""))
    requests.write_guard(app, revision)
    state = app.state()
    app.change_state(
        current=revision.number,
        replaced=state.replaced if state.current == revision.number else state.current,
        is_serving=False,
        is_incomplete=False,
        origin=revision.origin,
    )
    departure.forget(app)


def _finish(app: App, switch: Switch, reporter: Reporter) -> None:
    """Remove what only a rollback would have needed. After an interruption, a recovery does it."""
    try:
        try:
            switch.remove_others()
        finally:
            app.change_state(trial=0)
        proxy.sync(app.system)
        sharing.follow(app)
        _prune(app)
    except FAILURES as error:
        reporter.note(f"cannot clean up after the previous revision: {error}")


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
    volumes.remove_empty(app.system)
