"""What the two machines of a move have in common."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import asdict

from proa.machine.apps import cancellation
from proa.machine.apps.client import Client
from proa.machine.apps.errors import FAILURES, Reporter
from proa.machine.apps.move import protocol, record
from proa.machine.apps.move.channel import Channel, Message
from proa.machine.apps.move.protocol import Step
from proa.machine.apps.store import App
from proa.machine.fleet import store as map_store
from proa.wire import fleet_map, tasks
from proa.wire.apps import Stage
from proa.wire.fleet_map import FleetMap

PAUSED_SILENCE_SECONDS = 10
"""While requests wait, a machine gives the other one up so soon."""


class Side(ABC):
    """One machine in a move. During a recovery, it has no ``client`` and no ``channel``."""

    channel: Channel

    def __init__(
        self, app: App, reporter: Reporter, peer: str = "", client: Client | None = None
    ) -> None:
        self.app = app
        self.reporter = reporter
        self.peer = peer
        self.at_end = contextlib.ExitStack()
        self._client = client

    @property
    def is_connected(self) -> bool:
        return hasattr(self, "channel")

    @abstractmethod
    def steps(self) -> Mapping[Step, Callable[[], None]]:
        """Return the method for each step of this side."""

    def run(self, step: Step | None) -> Exception | None:
        """Follow the protocol from a step to its end, and return the first error."""
        first_error = None
        while step is not None:
            has_failed = False
            try:
                self.steps()[step]()
            except FAILURES as error:
                has_failed = True
                if first_error is None and self.is_connected:
                    self.channel.report(error)
                first_error = first_error or error
            step = protocol.after(step, record.facts(self.app), has_failed=has_failed)
        return first_error

    def forget(self) -> None:
        record.forget(self.app)

    def check(self) -> None:
        """Raise an error if the move must end."""
        cancellation.check(self.app.system)

    def check_client(self) -> None:
        if self._client is not None:
            self._client.send_heartbeat()
            self._client.check_connection()

    def enter(self, stage: Stage) -> None:
        if self._client is not None:
            self._client.enter(stage)

    def send_with_map(self, kind: str, **fields: object) -> None:
        self.channel.send(kind, map=asdict(map_store.read(self.app.system)), **fields)

    def expect_with_map(self, kind: str) -> Message:
        message = self.channel.expect(kind)
        received = fleet_map.valid_part(tasks.decode(FleetMap, message["map"]))
        map_store.change(self.app.system, lambda _: received)
        return message
