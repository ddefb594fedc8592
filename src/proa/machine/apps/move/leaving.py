"""The steps of a move on its source. The caller has the lock."""

from __future__ import annotations

import contextlib
import functools
import subprocess
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from proa.machine.apps import cancellation, containers, model, standby, tasks, trial
from proa.machine.apps.data import volumes
from proa.machine.apps.errors import FAILURES, AppError
from proa.machine.apps.move import offer, protocol, record
from proa.machine.apps.move.offer import Offer
from proa.machine.apps.move.protocol import Step
from proa.machine.apps.move.record import Record
from proa.machine.apps.move.sender import Sender
from proa.machine.apps.move.side import PAUSED_SILENCE_SECONDS, Side
from proa.machine.apps.switch import Switch
from proa.machine.apps.web import destinations
from proa.machine.fleet import exchange, trigger
from proa.machine.fleet import store as map_store
from proa.machine.system import docker
from proa.machine.system.machine import size_words
from proa.wire import app_moves
from proa.wire.apps import Stage
from proa.wire.fleet_map import FleetMap

_SETTLE_NANOSECONDS = 10**9
"""A write that began so long before a pass has ended."""
_CATCH_UP_PASSES = 5
_SHORT_SECONDS = 1
_LONGEST_PASS_SECONDS = 90
"""The proxy lets a request wait for two minutes."""
_HOLD_SECONDS = 90
_THREADS = 4


class Source(Side):
    """The machine that an application leaves."""

    offered: Offer
    """It exists after the first step."""
    sent = 0
    """Bytes of files."""
    paused = 0.0
    """For how many seconds the application was stopped."""
    has_committed = False
    _stopped: float | None = None
    _senders: list[Sender]
    _next_look = 0.0
    _activity = ""

    def steps(self) -> Mapping[Step, Callable[[], None]]:
        return {
            Step.OFFER: self.make_offer,
            Step.COPY: self._copy,
            Step.STOP: self._stop,
            Step.COPY_REST: self._copy_rest,
            Step.AWAIT_PROMISE: self._await_promise,
            Step.COMMIT: self._commit,
            Step.RETIRE: self._retire,
            Step.ABORT: self._abort,
            Step.RESUME: self._resume,
            Step.FORGET: self.forget,
        }

    def check(self) -> None:
        super().check()
        if self._stopped is None:  # from then on, the move does not need its client
            self.check_client()

    def make_offer(self, *, is_dry_run: bool = False) -> None:
        """Let the destination check the move."""
        app = self.app
        self.reporter.progress(f"checking {self.peer}")
        volumes.adopt(app)
        self.offered = offer.make(app, tasks.running(app), self.reporter)
        self.send_with_map("offer", offer=self.offered.dump(), is_dry_run=is_dry_run)
        answer = self.expect_with_map("accepted")
        if not is_dry_run:
            record.save(app, Record(move=protocol.Move(**answer["move"]), is_source=True))

    def _copy(self) -> None:
        self._send_images()
        self._activity = "copying its files"
        trees = enumerate(self.app.trees / tree for tree in self.offered.revision.trees)
        self._pass([self._sender(number, tree) for number, tree in trees], 0, "end")
        self._activity = "copying its data"
        places = self.offered.places
        senders = self._senders = [self._sender(n, Path(p.path)) for n, p in enumerate(places)]
        # Docker creates containers and their volumes only if the other mounts exist.
        self._live_pass([senders[number] for number in self.offered.outside_of_docker()])
        seconds = self._live_pass(senders)
        self._activity = "copying what has changed"
        for _ in range(_CATCH_UP_PASSES):
            if seconds < _SHORT_SECONDS:
                break
            before, seconds = seconds, self._live_pass(senders)
            if 0.7 * before < seconds <= _LONGEST_PASS_SECONDS:
                break
        if seconds > _LONGEST_PASS_SECONDS:
            hint = "try again when the application is less busy"
            raise AppError("its data changes faster than it can be copied", hint=hint)
        self.channel.send("copied")
        self.channel.expect("listening")

    def _send_images(self) -> None:
        self.reporter.progress(f"{self.peer} is getting the images")
        if not (wanted := self.channel.expect("images")["ids"]):
            return
        self._activity = "copying its images"
        own = [pin.id for pin in self.offered.revision.images.values() if pin.id in wanted]
        with subprocess.Popen(docker.command("save", *own), stdout=subprocess.PIPE) as saving:
            assert saving.stdout  # noqa: S101
            while block := saving.stdout.read(1 << 20):
                self.channel.queue("archive", block)
                self._count(len(block))
        if saving.returncode:
            raise AppError("its images cannot be saved", hint=docker.JOURNAL_HINT)
        self.channel.send("end")

    @functools.cached_property
    def _pool(self) -> ThreadPoolExecutor:
        return self.at_end.enter_context(ThreadPoolExecutor(_THREADS))

    def _sender(self, number: int, top: Path) -> Sender:
        sender = Sender(top, number, self.channel, self._pool, self._count)
        self.at_end.callback(sender.close)
        return sender

    def _live_pass(self, senders: list[Sender]) -> float:
        """Copy while the application runs, and return how many seconds that took."""
        # A write to a mapped file changes its time only if the page has been flushed before.
        settled = time.time_ns() - _SETTLE_NANOSECONDS
        if paths := [place.path for place in self.offered.places]:
            self.app.system.output("sync", "--file-system", *paths)
        began = self.app.system.monotonic()
        self._pass(senders, settled, "end")
        self.channel.expect("flushed")
        return self.app.system.monotonic() - began

    def _pass(self, senders: list[Sender], settled: int, end: str) -> None:
        try:
            for sender in senders:
                sender.update(settled)
        except RecursionError:
            raise AppError("its directories are nested too deeply") from None
        self.channel.send(end)

    def _count(self, size: int) -> None:
        self.sent += size
        if (now := self.app.system.monotonic()) >= self._next_look:
            self._next_look = now + 1
            self.check()
            self.reporter.progress(f"{self._activity}: {size_words(self.sent)} sent")

    def _stop(self) -> None:
        app = self.app
        self.enter(Stage.COPIED)
        self.reporter.progress("holding requests")
        deadline = app.system.monotonic() + _HOLD_SECONDS
        while not destinations.is_held(app):  # the workstation holds this machine last
            self.check()
            if app.system.monotonic() > deadline:
                raise AppError("the workstation has not held the requests")
            app.system.sleep(0.02)
        self.channel.tolerate_silence(PAUSED_SILENCE_SECONDS)
        self._stopped = app.system.monotonic()
        revision = self.offered.revision
        app.change_state(trial=revision.number)  # after an interruption, it starts again
        Switch(app, revision, dict(self.offered.image_info), self.reporter).hold()
        self.reporter.progress("stopping it")
        present = containers.find(app)
        for stage in (self.offered.workers, *reversed(model.stages(revision.model))):
            containers.stop(app, [entry for entry in present if entry.service in stage])
        containers.stop(app, containers.find(app))  # such as those of `compose run`

    def _copy_rest(self) -> None:
        self._activity = "copying the rest"
        offer.check_unchanged(self.app, self.offered)
        self._pass(self._senders, 0, "complete")

    def _await_promise(self) -> None:
        self.reporter.progress(f"starting it on {self.peer}")
        self.channel.expect("promise")

    def _commit(self) -> None:
        move = record.require(self.app).move
        if any(container.has_processes for container in containers.find(self.app)):
            raise AppError("one of its containers was started during the move")

        def committed(known: FleetMap) -> FleetMap:
            if other := protocol.entry(known, move.app, move.source).moved_to:
                raise AppError(f"{other} has taken it over meanwhile")
            return protocol.commit(known, move)

        cancellation.forbid(self.app.system, "the move is decided")
        map_store.change(self.app.system, committed)

    def _retire(self) -> None:
        move = record.require(self.app).move
        own = protocol.entry(map_store.read(self.app.system), move.app, move.source)
        self.has_committed = own.moved_to == move.destination and not own.moved_at
        self._abort()  # this changes nothing after a commit, but does after a takeover
        system = self.app.system
        with contextlib.suppress(*FAILURES):  # the minutely run repeats it
            trigger.apply(system)
        held = app_moves.holds(map_store.read(system), self.app.name)
        exchange.announce(system, {machine for machine, _ in held} - {self.peer})
        if self._stopped is not None:
            with contextlib.suppress(*FAILURES):  # it will find the commit in the map
                self.channel.expect("opened")
            self.paused = system.monotonic() - self._stopped
            self.enter(Stage.SWITCHED)
        if problem := trial.restore(self.app, self.reporter):
            raise AppError(problem)

    def _abort(self) -> None:
        """Decide against the move unless it is decided, and tell the destination either way."""
        move = record.require(self.app).move
        map_store.change(self.app.system, lambda known: protocol.abort(known, move))
        if self.is_connected:
            with contextlib.suppress(*FAILURES):
                self.channel.send("decision", map=asdict(map_store.read(self.app.system)))

    def _resume(self) -> None:
        if self.app.state().trial and not standby.reason(self.app):  # or a recovery starts it later
            self.reporter.progress("starting it again")
            if problem := trial.restore(self.app, self.reporter):
                self.reporter.note(f"{self.app.name} does not work here either: {problem}")
