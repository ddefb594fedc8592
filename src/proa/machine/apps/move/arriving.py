"""The steps of a move on its destination. The caller has the lock.

Until the commit, no revision is current here, so nothing else starts the application.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path

from proa.machine.apps import (
    cancellation,
    compose,
    departure,
    deploy_keys,
    images,
    incidents,
    requests,
    secret_files,
    trees,
    trial,
)
from proa.machine.apps.backup import changes, restore
from proa.machine.apps.backup import record as backups
from proa.machine.apps.data import data_paths, gate, mounts, snapshots, volumes
from proa.machine.apps.data.data_paths import DataPath, Kind
from proa.machine.apps.databases import dumps
from proa.machine.apps.errors import FAILURES, AppError
from proa.machine.apps.move import offer, protocol, receiver, record
from proa.machine.apps.move.offer import Offer
from proa.machine.apps.move.protocol import Step
from proa.machine.apps.move.receiver import Receiver
from proa.machine.apps.move.record import Record
from proa.machine.apps.move.side import PAUSED_SILENCE_SECONDS, Side
from proa.machine.apps.schedule import record as schedule
from proa.machine.apps.store import Revision
from proa.machine.apps.switch import Switch
from proa.machine.apps.web import certificate_requests, proxy
from proa.machine.fleet import exchange, share_routes, trigger
from proa.machine.fleet import store as map_store
from proa.machine.system import docker
from proa.wire.apps import Pin

_OUTSIDE_SECONDS = 3
"""An application that tries to reach the outside has so long to become ready without it."""
_FETCH_SECONDS = 10


class Destination(Side):
    """The machine at which an application arrives."""

    offered: Offer
    """It exists after the first step."""
    problem = ""
    """Why the application does not work after the commit."""
    unchecked = ""
    """Why it got no verdict before the commit."""
    _outdated: list[DataPath]
    _revision: Revision
    _tops: dict[int, Path]
    _rehearsed: Switch | None = None

    def steps(self) -> Mapping[Step, Callable[[], None]]:
        return {
            Step.ACCEPT: self._accept,
            Step.RECEIVE: self._receive,
            Step.REHEARSE: self._rehearse,
            Step.PROMISE: self._promise,
            Step.AWAIT_DECISION: self._await_decision,
            Step.OPEN: self._open,
            Step.DISCARD: self._discard,
            Step.SUSPEND: self._suspend,
            Step.FORGET: self.forget,
        }

    def check(self) -> None:
        super().check()
        if not self.is_connected:  # from then on, the source decides
            self.check_client()

    def _accept(self) -> None:
        app = self.app
        self._outdated = offer.check(app, self.offered)
        own = map_store.own_name(app.system)
        move = protocol.propose(map_store.read(app.system), app.name, self.peer, own)
        map_store.change(app.system, lambda known: protocol.reserve(known, move))
        assignment = self.offered.assignment
        arrival = Record(
            move=move,
            is_source=False,
            is_first_stay=not app.directory.exists(),
            revision=self.offered.revision.number,
            deploy_keys=tuple(self.offered.deploy_keys),
            assignment=replace(assignment, machine=own)
            if assignment and assignment.is_here
            else assignment,
        )
        record.save(app, arrival)
        app.change_state()  # so that the machine lists it
        self.send_with_map("accepted", move=asdict(move))

    # --- Before the source stops ----------------------------------------------------------------

    def _receive(self) -> None:
        app = self.app
        compose.require(app.system)
        revision = replace(self.offered.revision, images=self._get_images(), volumes={})
        self._delete_outdated()
        self._keep_settings(revision)
        trees.remove(app.trees)
        app.trees.mkdir()
        files = {number: app.trees / tree for number, tree in enumerate(revision.trees)}
        Receiver(files, self.channel).receive_pass()
        places = self.offered.places
        tops = self._tops = {
            number: self._locate(places[number], revision)
            for number in self.offered.outside_of_docker()
        }
        record.change(app, paths=tuple(map(str, tops.values())))
        data = Receiver(tops, self.channel)
        data.receive_pass()
        self._revision = self._create_volumes(revision)
        for number in range(len(places)):
            if number not in tops:
                tops[number] = self._locate(places[number], self._revision)
                receiver.clear(tops[number])  # Docker has filled it with the files of an image
        self.channel.send("flushed")
        while (end := data.receive_pass()["kind"]) != "complete":
            if end == "copied":
                self._listen()
            else:
                self._flush()
                self.channel.send("flushed")

    def _get_images(self) -> dict[str, Pin]:
        """Docker keeps the digest of an image only if it has pulled it, so that is tried first."""
        app = self.app
        pins = dict(self.offered.revision.images)
        lacking = {}
        for name, pin in pins.items():
            try:
                if images.provide(app.system, {name: pin}, self.reporter)[name]["Id"] == pin.id:
                    continue
            except AppError as error:
                if pin.is_in_registry:
                    self.reporter.note(
                        f"{error.message}; it is copied, and gets no automatic updates until the"
                        " next deployment"
                    )
            lacking[name] = pin
        ids = sorted({p.id for p in lacking.values() if not images.describe(app.system, p.id)})
        self.channel.send("images", ids=ids)
        if ids:
            failure = "the images cannot be loaded"
            dumps.feed(docker.command("load", "--quiet"), self._archive(), failure)
        return pins | {name: images.keep(app, pin.name, pin.id) for name, pin in lacking.items()}

    def _archive(self) -> Iterator[bytes]:
        while block := self.channel.receive()[1]:
            yield bytes(block)

    def _delete_outdated(self) -> None:
        app = self.app
        for snapshot in snapshots.read_all(app):
            snapshots.delete(app, snapshot)
        for place in self._outdated:
            receiver.clear(Path(place.path))

    def _keep_settings(self, revision: Revision) -> None:
        app = self.app
        offered = self.offered
        app.add_keys(offered.keys)
        for name in offer.FILES:
            if name in offered.files:
                app.write(name, offered.files[name])
            else:
                app.system.files.remove(app.directory / name)
        # A backup is due at once, so that a restore finds one from this machine.
        own = {"replaces": offered.machine_id, "nightly": 0, "is_drilling": False}
        app.write(backups.FILE, json.dumps({**offered.backup, **own}))
        certificate_requests.receive(app, revision, offered.certificates, replaces=True)

    def _create_volumes(self, revision: Revision) -> Revision:
        """Create the containers, and save the revision with its unnamed volumes."""
        app = self.app
        places = self.offered.places
        named = [place.name for place in places if place.kind == Kind.VOLUME]
        record.change(app, volumes=tuple(named))
        revision = mounts.recorded(app, restore.create_containers(app, revision, places), ())
        unnamed = [name for mounted in revision.volumes.values() for name in mounted.values()]
        record.change(app, volumes=(*named, *unnamed))
        app.save(revision)
        return revision

    def _locate(self, place: DataPath, revision: Revision) -> Path:
        path = data_paths.locate(self.app, place, revision, data_paths.inspect(self.app))
        if path is None:
            raise AppError(f"no container here uses {place.title}")
        return path

    def _flush(self) -> None:
        paths = (self.app.directory, *self._tops.values())
        self.app.system.output("sync", "--file-system", *map(str, paths))

    def _listen(self) -> None:
        """Do now what would keep requests waiting. A reload of the proxy would even fail them."""
        app = self.app
        app.system.output("sync")  # Docker does not flush images
        highest = max(app.state().highest, self.offered.highest)
        app.change_state(trial=self._revision.number, highest=highest)
        if self._revision.routes:
            proxy.sync(app.system, preferred=(app, self._revision))
        image_info = images.provide(app.system, self._revision.images, self.reporter)
        Switch(app, self._revision, image_info, self.reporter).create()
        self.channel.send("listening")

    # --- While requests wait --------------------------------------------------------------------

    def _rehearse(self) -> None:
        app = self.app
        revision = self._revision
        self.channel.tolerate_silence(PAUSED_SILENCE_SECONDS)
        # The source may resume with its own data, so this copy must leave no trace outside.
        if blind_spot := gate.blind_spot(revision):
            self.unchecked = blind_spot
            return
        if used := share_routes.used_by(map_store.read(app.system), app.name):
            self.unchecked = f"it may use {used[0]} only after the move"
            return
        gate.seal(app)
        deadline = app.system.monotonic() + _OUTSIDE_SECONDS

        def needs_outside() -> bool:
            if app.system.monotonic() > deadline and gate.has_held_back(app):
                self.unchecked = "it does not become ready without the network"
            return bool(self.unchecked)

        image_info = images.provide(app.system, revision.images, self.reporter)
        switch = Switch(app, revision, image_info, self.reporter)
        switch.rehearse(without=self.offered.workers, unless=needs_outside)
        self._rehearsed = None if self.unchecked else switch

    def _promise(self) -> None:
        self._flush()
        cancellation.forbid(self.app.system, f"{self.peer} decides about the move")
        record.change(self.app, has_promised=True)

    def _await_decision(self) -> None:
        try:
            self.channel.send("promise")
            self.expect_with_map("decision")
        except AppError:
            self.app.system.sleep(1)  # it may be about to abort
            exchange.fetch(self.app.system, _FETCH_SECONDS, [self.peer])
            if protocol.recovery(record.facts(self.app)) is not Step.OPEN:
                raise

    # --- After the decision ---------------------------------------------------------------------

    def _open(self) -> None:
        app = self.app
        arrival = record.require(app)
        record.change(app, has_opened=True)
        if (revision := app.revision(arrival.revision)) is None:
            return  # the owner has removed it
        if not app.state().current:
            number = revision.number
            app.change_state(current=number, trial=number, replaced=0, origin=revision.origin)
        departure.forget(app)
        gate.unseal(app)
        with contextlib.suppress(*FAILURES):  # the minutely run repeats it
            trigger.apply(app.system)
        if self._rehearsed:  # requests need not wait for the workers
            self._rehearsed.open()
            self._confirm_opening()
        self.problem = trial.restore(app, self.reporter)
        if self.is_connected and not self._rehearsed:
            self._confirm_opening()
        if app.state().current == revision.number:
            self._settle_in(arrival, revision)

    def _confirm_opening(self) -> None:
        with contextlib.suppress(AppError):
            self.channel.send("opened")

    def _settle_in(self, arrival: Record, revision: Revision) -> None:
        app = self.app
        for earlier in app.revisions():  # they have the unnamed volumes of an earlier stay
            if earlier.number != revision.number:
                app.forget(earlier)
        images.release(app, revision.images.values())
        deploy_keys.replace_all(app, arrival.deploy_keys)
        if arrival.assignment:
            schedule.assign(app, arrival.assignment)
        if backups.read(app).repository:
            units = (changes.TIMER, "proa-apps-backup.service")
            app.system.run(["systemctl", "start", "--no-block", *units], 60)
        incidents.record(app, incidents.Kind.MOVED, "", f"it came from {arrival.move.source}")

    def watch(self) -> str:
        """Return why the application does not keep working after the commit, or ""."""
        app = self.app
        if self.problem or (revision := app.current()) is None:
            return self.problem
        try:
            image_info = images.provide(app.system, revision.images, self.reporter)
            switch = Switch(app, revision, image_info, self.reporter)
            switch.check_all(is_starting=True)
            switch.watch()
        except FAILURES as error:
            return str(error)
        return requests.ask_guard(app) if revision.routes else ""

    def _suspend(self) -> None:
        trial.stop(self.app)
        gate.unseal(self.app)
        if self.app.state().trial:
            trial.restore(self.app, self.reporter)

    def _may_be_last_copy(self, arrival: Record) -> bool:
        """Return whether the owner has ended the move, because its source is lost."""
        move = arrival.move
        known = map_store.read(self.app.system)
        is_open = protocol.decision(known, move, is_source=False) is protocol.Decision.OPEN
        return is_open or bool(protocol.entry(known, move.app, move.source).moved_at)

    def _discard(self) -> None:
        app = self.app
        arrival = record.require(app)
        if arrival.has_promised and self._may_be_last_copy(arrival):
            arrival = replace(arrival, paths=(), volumes=(), is_first_stay=False)
            self.reporter.note(f"the data of {app.name} from {arrival.move.source} stays here")
        record.save(app, replace(arrival, has_promised=False))
        self._suspend()
        for path in arrival.paths:
            receiver.clear(Path(path))
        for volume in arrival.volumes:
            if volumes.exists(app, volume):
                docker.output(app.system, "volume", "rm", volume, seconds=3600)
        if departure.read(app) is not None:
            return  # the proxy still forwards, and needs the revision
        for revision in app.revisions():
            app.forget(revision)
        images.release(app, ())
        secret_files.forget(app)
        trees.remove(app.trees)
        if arrival.is_first_stay:
            trees.remove(app.system.path(f"{proxy.DIRECTORY}/data/{app.name}"))
            app.system.files.remove(app.directory / "state.json")
            trees.remove(app.directory)
