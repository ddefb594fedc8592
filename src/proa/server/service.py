"""Answer an Omaha request: store the machine's state, decide, and build the response."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import datetime

from proa.server import blocks, policy
from proa.server.catalogue import Catalogue, Release
from proa.server.policy import Decision, Progress
from proa.server.store import OUR_APP, Machine, Store, stamp
from proa.wire import omaha
from proa.wire.omaha import (
    AppRequest,
    AppResponse,
    Event,
    EventResult,
    Package,
    Request,
    Response,
    UpdateCheck,
)
from proa.wire.text import printable

SERVER_NAME = "proa"
# Real clients send one. The limit keeps one request from adding thousands of machines.
MAX_APPS = 8
_log = logging.getLogger("proa.server")


def answer(
    request: Request, store: Store, catalogue: Catalogue, *, base: str, ip: str, now: datetime
) -> Response:
    """Answer a request. ``base`` is the URL of this server without a final slash."""
    apps = tuple(
        _answer_app(app, store, catalogue, base, ip, now) for app in request.apps[:MAX_APPS]
    )
    return Response(SERVER_NAME, apps)


def _answer_app(
    app: AppRequest, store: Store, catalogue: Catalogue, base: str, ip: str, now: datetime
) -> AppResponse:
    if omaha.bare_app_id(app.app_id) != OUR_APP:
        check = UpdateCheck("noupdate") if app.update_check else None
        return AppResponse(app.app_id, "error-unknownApplication", app.ping, check, len(app.events))
    decision = policy.decide(app, store.channel_of(app.track), catalogue)
    if app.machine_id:
        with store.transaction():
            _save(app, store, decision, ip, now)
    blocked = ""
    if decision.release:
        blocked = blocks.reason(store, app.track, decision.release.version, app.machine_id)
    if not app.update_check:
        return AppResponse(app.app_id, "ok", app.ping, events=len(app.events), blocked=blocked)
    outcome = f"offered {decision.release.version}" if decision.release else "no update:"
    _log_line(f"{_name(app)} ({app.track}, {app.version}): {outcome} {decision.reason}")
    if decision.unknown_group:
        status, check = omaha.UNKNOWN_GROUP, UpdateCheck("error-internal")
    else:
        release = decision.release
        status, check = "ok", offer(release, base) if release else UpdateCheck("noupdate")
    return AppResponse(app.app_id, status, app.ping, check, len(app.events), blocked)


def offer(release: Release, base: str) -> UpdateCheck:
    """Return the offer of a release."""
    packages = tuple(Package(file.name, file.size, file.sha1_b64) for file in release.files)
    return UpdateCheck(
        "ok",
        codebases=(f"{base}/repository/targets/{release.version}/",),
        version=release.version,
        packages=packages,
        sha256_b64=release.files[0].sha256_b64,
        disable_payload_backoff=True,
    )


def _save(app: AppRequest, store: Store, decision: Decision, ip: str, now: datetime) -> None:
    """Store the machine's state after its events and this decision."""
    before = store.machine(OUR_APP, app.machine_id)
    machine = _machine(app, before, ip, now)
    store.save_machine(machine)  # Events refer to this row, so it must exist first.
    progress = machine.progress
    for event in app.events:
        progress = policy.after_event(progress, event)
        if policy.is_news(event):
            store.add_event(machine, event, progress.version, now)
            _add_activity(app, store, event, progress, now)
    if app.update_check or any(event.result == EventResult.CANCELLED for event in app.events):
        progress = policy.after_check(progress, app, decision)
    elif app.next_version:
        progress = Progress(policy.Status.STAGED, app.next_version)
    if progress != machine.progress:
        machine = replace(
            machine,
            status=progress.status,
            status_version=progress.version,
            status_since=stamp(now),
        )
        store.save_machine(machine)


def _machine(app: AppRequest, before: Machine | None, ip: str, now: datetime) -> Machine:
    progress = before.progress if before else Progress()
    return Machine(
        app_id=OUR_APP,
        machine_id=app.machine_id,
        alias=app.machine_alias,
        version=app.version,
        next_version=app.next_version,
        group_name=app.track,
        board=app.board,
        oem=app.oem,
        aleph_version=app.aleph_version,
        boot_id=app.boot_id,
        ip=ip,
        status=progress.status,
        status_version=progress.version,
        status_since=before.status_since if before else stamp(now),
        first_seen=before.first_seen if before else stamp(now),
        last_seen=stamp(now),
        waits_for=app.waits_for,
    )


def _add_activity(
    app: AppRequest, store: Store, event: Event, progress: Progress, now: datetime
) -> None:
    """Record failed and completed updates in the activity log."""
    if event.result == EventResult.ERROR or (event.result == EventResult.DEFERRED and event.reason):
        reason = event.reason or omaha.describe(event.errorcode or 0)
        text = f"{policy.describe(progress)}: {reason}"
    elif progress.status is policy.Status.CURRENT:
        text = f"updated from {event.previous_version} to {app.version}"
    else:
        return
    store.add_activity("machine", app.machine_id, text, now)
    _log_line(f"{_name(app)}: {text}")


def _name(app: AppRequest) -> str:
    return app.machine_alias or app.machine_id or "machine without an ID"


def _log_line(line: str) -> None:
    _log.info("%s", printable(line))
