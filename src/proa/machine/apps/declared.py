"""Deploy the applications that cloud-configs declare. The caller has the lock.

It acts only when a declaration has changed. So a boot deploys nothing, and whatever the owner has
deployed or rolled back since then stays.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import tarfile
from collections.abc import Mapping
from dataclasses import replace

from proa.machine import apps
from proa.machine.apps import (
    cancellation,
    declaration,
    declared_state,
    deploy_keys,
    secret_files,
    store,
    tasks,
    trial,
)
from proa.machine.apps.declaration import COMPOSE_FILE, Declaration
from proa.machine.apps.declared_state import DeclaredState, Status, Step
from proa.machine.apps.errors import FAILURES, Cancelled, Reporter, Unavailable
from proa.machine.apps.lock import Holder
from proa.machine.apps.schedule import locks as job_locks
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import acme, proxy
from proa.machine.system import CONFIG_TRIAL
from proa.machine.system.machine import System
from proa.wire import app_settings
from proa.wire.apps import Action, Outcome, Pin, Task, summary
from proa.wire.compose import syntax
from proa.wire.errors import UserError
from proa.wire.health import Verdict

_USER = "cloud-config"


def run(system: System, reporter: Reporter) -> bool:
    """Follow all declarations. Return False if an outage has kept one from being deployed."""
    declared = declaration.read_all(system)
    # Those without an entry stop first, because another one may take over their domain or port.
    gone = [app for app in store.all_apps(system) if app.name not in declared]
    statuses = [_follow(app, None, {}, reporter) for app in gone]
    clients = {name: _clients(app_declaration) for name, (_, app_declaration) in declared.items()}
    for name in app_settings.clients_last(clients):
        document, app_declaration = declared[name]
        pins = declaration.chosen_images(system, document, name)
        statuses.append(_follow(App(system, name), app_declaration, pins, reporter))
    return Status.INTERRUPTED not in statuses


def _clients(app_declaration: Declaration) -> set[str]:
    try:
        documents = syntax.parse(app_declaration.compose, app_declaration.name).documents
    except syntax.InvalidYaml:  # its deployment reports that
        return set()
    settings = (syntax.mapping(document).get("x-proa") for document in documents)
    return set().union(*map(app_settings.clients, settings))


def receive_secrets(
    app: App, task: Task, files: Mapping[str, bytes], reporter: Reporter
) -> Outcome:
    """Keep the secrets and keys of a task, and deploy the declaration with them."""
    secret_files.keep(app, files)
    app.add_keys(task.keys)
    acme.account_key(app)  # the next machines need it, even if this one has no domain yet
    proxy.sync(app.system)
    current = app.current()
    running = app.state().current
    outcome = Outcome(name=app.name, revision=running, previous=running)
    progress = declared_state.read(app)
    entry = declaration.read_all(app.system).get(app.name)
    if entry is None:
        reporter.note(f"no cloud-config declares {app.name} yet; the secrets wait for it")
    elif current and not current.declaration and not declared_state.problem(app):
        reporter.note("the running revision is from `proa deploy`, and keeps its own secrets")
    else:
        document, app_declaration = entry
        pins = {**task.chosen, **declaration.chosen_images(app.system, document, app.name)}
        if current and progress.status is Status.DONE:  # only the secrets change
            pins = registry_pins(current)
        outcome = _apply(
            app, app_declaration, pins, _begin(app, progress, app_declaration.fingerprint), reporter
        )
        if declared_state.read(app).status is Status.INTERRUPTED:
            app.system.run(["systemctl", "restart", "--no-block", apps.SERVICE], 60)
    return replace(outcome, keys=app.keys())


def registry_pins(revision: Revision) -> dict[str, Pin]:
    """Return the images of a revision that other machines can pull, by name."""
    return {pin.name: pin for pin in revision.images.values() if pin.is_in_registry}


def _follow(
    app: App, app_declaration: Declaration | None, pins: Mapping[str, Pin], reporter: Reporter
) -> Status:
    progress = declared_state.read(app)
    fingerprint = app_declaration.fingerprint if app_declaration else ""
    running = app.state().current
    undone_trial = float(app.system.text(apps.UNDONE_TRIAL) or 0)
    step = declared_state.next_step(progress, fingerprint, running, undone_trial)
    if step is Step.NOTHING:
        return progress.status
    with contextlib.ExitStack() as stack:
        # To wait here would block the other applications.
        with contextlib.suppress(BlockingIOError):  # a change that waits does the same
            stack.enter_context(job_locks.keep_from_starting(app.system, app.name))
        if jobs := job_locks.running(app.system, app.name):
            reporter.note(f"{app.name}: its declaration waits for the job {min(jobs)}")
            return Status.INTERRUPTED
        _take(step, app, app_declaration, pins, reporter)
    if step is Step.UNDO:
        return _follow(app, app_declaration, pins, reporter)
    return declared_state.read(app).status


def _take(
    step: Step,
    app: App,
    app_declaration: Declaration | None,
    pins: Mapping[str, Pin],
    reporter: Reporter,
) -> None:
    progress = declared_state.read(app)
    if step is Step.GIVE_UP:
        declared_state.save(app, replace(progress, status=Status.DONE, reason=""))
    elif step is Step.UNDO:
        _undo(app, progress, reporter)
    elif app_declaration is None:
        progress = _begin(app, progress, "")
        deploy_keys.replace_all(app, ())
        _roll_back_to(app, 0, reporter)
        declared_state.save(app, replace(progress, status=Status.DONE, revision=0))
        reporter.note(f"{app.name} is no longer declared, and has stopped; its data stays")
    else:
        holder = Holder(title=f"the deployment of {app.name}", app=app.name, user=_USER)
        with cancellation.allowed(app.system, holder):
            progress = _begin(app, progress, app_declaration.fingerprint)
            outcome = _apply(app, app_declaration, pins, progress, reporter)
        reporter.note(summary(replace(outcome, reason=declared_state.read(app).reason)))


def _begin(app: App, last: DeclaredState, fingerprint: str) -> DeclaredState:
    """Record that work on a declaration begins, so that it continues after an interruption."""
    running = app.state().current
    progress = replace(last, status=Status.INTERRUPTED, reason="", revision=running)
    if fingerprint != last.fingerprint:
        progress = replace(
            progress,
            fingerprint=fingerprint,
            trial=json.loads(app.system.text(CONFIG_TRIAL) or "{}").get("started", 0),
            fingerprint_before=last.fingerprint,
            revision_before=running,
            status_before=last.status,
            reason_before=declared_state.problem(app),
        )
    declared_state.save(app, progress)
    return progress


def _undo(app: App, progress: DeclaredState, reporter: Reporter) -> None:
    """Return to what ran before a configuration on trial. The owner's changes since then stay."""
    current = app.current()
    is_untouched = app.state().current == progress.revision
    # After a power cut, the progress may lack the last step.
    is_untouched |= current.is_from(progress.fingerprint) if current else not progress.fingerprint
    is_kept = not progress.revision_before or app.revision(progress.revision_before) is not None
    if is_untouched and is_kept:
        _roll_back_to(app, progress.revision_before, reporter)
    earlier = DeclaredState(
        fingerprint=progress.fingerprint_before,
        status=progress.status_before,
        reason=progress.reason_before,
        revision=progress.revision_before,
    )
    declared_state.save(app, earlier)
    reporter.note(f"{app.name}: the configuration was undone")


def _roll_back_to(app: App, number: int, reporter: Reporter) -> None:
    """Run a kept revision without a verdict, or with 0, stop the application."""
    if app.state().current != number:
        task = Task(action=Action.UNDO, name=app.name, revision=number)
        if problem := tasks.undo(app, task, reporter).reason:
            reporter.note(f"{app.name}: {problem}")


def _apply(
    app: App,
    app_declaration: Declaration,
    pins: Mapping[str, Pin],
    progress: DeclaredState,
    reporter: Reporter,
) -> Outcome:
    """Deploy a declaration if its secrets are here, and record the result."""
    outcome = Outcome(name=app.name, previous=progress.revision)
    kept = secret_files.read(app)
    if missing := [path for path in app_declaration.secrets if path not in kept]:
        status = Status.WAITING
        reason = (
            f"it waits for {', '.join(missing)}; run `proa deploy compose.yaml MACHINE"
            f" --name {app.name} --only-secrets`"
        )
        outcome = replace(outcome, verdict=None, reason=reason)
    else:
        try:
            secrets = {path: kept[path] for path in app_declaration.secrets}
            outcome = _deploy(app, app_declaration, secrets, pins, reporter)
            status = Status.DONE if outcome.is_good else Status(str(outcome.verdict))
        except Cancelled as error:
            outcome = trial.failure(outcome, error)
            status = Status.INCONCLUSIVE  # so that no boot tries it again
        except FAILURES as error:
            outcome = trial.failure(outcome, error)
            is_refusal = isinstance(error, UserError) and not isinstance(error, Unavailable)
            status = Status.REFUSED if is_refusal else Status.INTERRUPTED
    reason = tasks.explain(app, outcome)
    running = app.state().current
    declared_state.save(app, replace(progress, status=status, reason=reason, revision=running))
    return outcome


def _deploy(
    app: App,
    app_declaration: Declaration,
    secrets: Mapping[str, bytes],
    preferred_pins: Mapping[str, Pin],
    reporter: Reporter,
) -> Outcome:
    """Return to the revision that a declaration has had, or else deploy its files."""
    origin = f"{app_declaration.fingerprint}/{hashlib.sha256(repr(secrets).encode()).hexdigest()}"
    for revision in reversed(app.revisions()):
        pins = registry_pins(revision)
        agrees = all(
            pins[name].reference == preferred_pins[name].reference
            for name in pins.keys() & preferred_pins
        )
        if revision.declaration == origin and revision.verdict == Verdict.GOOD and agrees:
            deploy_keys.keep_only(app, revision.settings.deploy_keys)
            outcome = tasks.rollback(app, revision.number, reporter)
            if outcome.is_good:
                deploy_keys.replace_all(app, revision.settings.deploy_keys)
            return outcome
    texts = {**app_declaration.files, COMPOSE_FILE: app_declaration.compose}
    files = {**{path: text.encode() for path, text in texts.items()}, **secrets}
    task = Task(
        action=Action.DEPLOY,
        name=app.name,
        compose_files=(COMPOSE_FILE,),
        file_count=len(files),
        options=app_declaration.settings,
        remembered={},
        chosen=preferred_pins,
        declaration=origin,
        user=_USER,
    )
    with tasks.received(app, task, _archive(files)) as unpacked:
        return tasks.deploy(app, task, unpacked, reporter)


def _archive(files: Mapping[str, bytes]) -> io.BytesIO:
    """Return files as a workstation would send them. Scripts are executable."""
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            entry.mode = 0o755 if content.startswith(b"#!") else 0o644
            archive.addfile(entry, io.BytesIO(content))
    stream.seek(0)
    return stream
