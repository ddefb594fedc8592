"""A client of the machine's task program, which runs in a thread and is reached through pipes."""

from __future__ import annotations

import os
import threading

from proa.machine.apps import main
from proa.machine.apps.client import Client
from proa.machine.system.machine import System
from proa.wire import apps
from proa.wire.apps import Outcome, Task


class Submitted:
    """A task that was sent. With ``stalls``, its files never arrive."""

    def __init__(self, system: System, task: Task, *, stalls: bool = False) -> None:
        source, upload = os.pipe()
        events, sink = os.pipe()
        self._upload = os.fdopen(upload, "wb", buffering=0)
        self._lines = os.fdopen(events, "rb")
        self._upload.write(apps.dump_task(task))
        if not stalls:
            self._upload.close()
        self.messages: list[str] = []
        self.events = apps.Events(self.messages.append, self.messages.append)
        self._outcomes: list[Outcome] = []

        def serve() -> None:
            try:
                client = Client(system, source, sink)
                self._outcomes.append(main.serve(system, client))
                client.finish(self._outcomes[0])
            finally:
                os.close(source)
                os.close(sink)

        self._thread = threading.Thread(target=serve, daemon=True)
        self._thread.start()

    def __enter__(self) -> Submitted:
        return self

    def __exit__(self, *_: object) -> None:
        self.disconnect()

    def wait_for(self, text: str) -> str:
        """Read events until a message has this text, and return that message."""
        while not (matches := [message for message in self.messages if text in message]):
            line = self._lines.readline()
            assert line, f"the task has ended after {self.messages}"
            self.events.follow([line])
        return matches[0]

    def disconnect(self) -> None:
        self._upload.close()
        self._lines.close()

    def outcome(self) -> Outcome:
        """Wait for the task's end, even if this client has gone."""
        self._thread.join(30)
        if not self._lines.closed and self._outcomes:
            self.events.follow(self._lines)
        return self._outcomes[0]
