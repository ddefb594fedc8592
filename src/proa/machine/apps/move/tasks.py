"""The two tasks of a move, and its recovery. The caller has the lock."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from proa.machine.apps import tasks
from proa.machine.apps.client import Client
from proa.machine.apps.errors import FAILURES, AppError, Reporter
from proa.machine.apps.move import channel, offer, protocol, record
from proa.machine.apps.move.arriving import Destination
from proa.machine.apps.move.leaving import Source
from proa.machine.apps.move.protocol import Step
from proa.machine.apps.store import App
from proa.machine.fleet import exchange
from proa.machine.fleet import store as map_store
from proa.machine.system.machine import System
from proa.wire import app_moves
from proa.wire.apps import Outcome, Task

_LINK_SECONDS = 5


def leave(app: App, task: Task, client: Client) -> Outcome:
    """Move an application to the machine that the task names, or raise why it stays."""
    source = Source(app, client.reporter, task.peer, client)
    address = (_reach(app.system, task.peer), app_moves.PORT)
    source.channel = channel.connect(address, task.peer, task.token, source.check)
    with contextlib.closing(source.channel), source.at_end:
        if task.is_dry_run:
            source.make_offer(is_dry_run=True)
        elif error := source.run(Step.OFFER):
            if not source.has_committed:
                raise error
            client.reporter.note(f"cannot clean up after {app.name}: {error}")
    offered = source.offered
    return Outcome(
        name=app.name,
        revision=offered.revision.number,
        previous=offered.revision.number,
        changes=tuple(place.title for place in offered.places),
        size=sum(offered.sizes),
        paused=source.paused,
    )


def arrive(app: App, task: Task, client: Client) -> Outcome:
    """Take an application from the machine that the task names, and judge it."""
    system = app.system
    destination = Destination(app, client.reporter, task.peer, client)
    source = _reach(system, task.peer)
    own = map_store.read(system).machines[map_store.own_name(system)].address
    destination.channel = channel.accept(
        (own, app_moves.PORT), source, task.peer, task.token, destination.check
    )
    with contextlib.closing(destination.channel):
        try:
            message = destination.expect_with_map("offer")
            destination.offered = offer.load(message["offer"])
            recover(system, client.reporter)  # the source's map may decide an earlier move
            check_settled(app)
            if message["is_dry_run"]:
                offer.check(app, destination.offered)
                destination.send_with_map("accepted")
                return Outcome(name=app.name)
        except FAILURES as failure:
            destination.channel.report(failure)
            raise
        if error := destination.run(Step.ACCEPT):
            raise error
    outcome = Outcome(
        name=app.name,
        revision=app.state().current,
        unchecked=(destination.unchecked,) if destination.unchecked else (),
    )
    outcome = tasks.completed(app, outcome, tasks.running(app))
    return replace(outcome, problem=destination.watch())


def _reach(system: System, name: str) -> str:
    """Return the private address of a machine that answers there."""
    if name not in exchange.fetch(system, _LINK_SECONDS, [name]).answered:
        hint = "`proa deploy` connects the machines, and says what is in the way"
        raise AppError(f"{name} does not answer in the private network", hint=hint)
    return map_store.read(system).machines[name].address


def recover(system: System, reporter: Reporter) -> None:
    """End the moves that were interrupted, as far as the map allows."""
    for app in record.moving(system):
        is_source = record.require(app).is_source
        side = Source(app, reporter) if is_source else Destination(app, reporter)
        if error := side.run(protocol.recovery(record.facts(app))):
            reporter.note(f"cannot end the move of {app.name}: {error}")


def check_settled(app: App) -> None:
    """Raise :class:`AppError` while an earlier move of an application has not ended here."""
    if source := record.awaited_source(app):
        raise AppError(
            f"the move of {app.name} is not decided until {source} answers",
            hint=f"if {source} is lost, drop this copy with `proa apps remove` and --on",
        )
    if record.read(app) is not None:
        hint = "`journalctl -u proa-apps-move` on the machine shows why"
        raise AppError(f"the last move of {app.name} has not ended", hint=hint)


def give_up(app: App, reporter: Reporter) -> bool:
    """Remove a copy that waits for the decision of its source. Return whether there was one."""
    if not record.awaited_source(app):
        return False
    if error := Destination(app, reporter).run(Step.DISCARD):
        raise error
    return True
