"""Let the requests that arrive during one transaction share the next one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from proa.server.repository.metadata import Unreadable
from proa.server.store.database import Unavailable

_MAX_BATCH = 256
_TURNS = 3  # of the event loop, from a request on a socket to its item


class Batcher[Item, Result]:
    """Calls ``work`` in a thread, once at a time. It returns one result for each item."""

    def __init__(self, work: Callable[[Sequence[Item]], Sequence[Result]]) -> None:
        self._work = work
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="batch")
        self._waiting: list[tuple[Item, asyncio.Future[Result]]] = []
        self._task: asyncio.Task[None] | None = None

    def submit(self, item: Item) -> asyncio.Future[Result]:
        """Return the future result for an item."""
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, future))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._drain())
        return future

    async def _drain(self) -> None:
        while self._waiting:
            await self._gather()
            batch = self._waiting[:_MAX_BATCH]
            self._waiting = self._waiting[_MAX_BATCH:]
            await self._run(batch)

    async def _gather(self) -> None:
        """Let the event loop read the requests that have arrived.

        Otherwise, it would take turns with the thread at each row, which slows both of them.
        """
        known = 0
        while known < len(self._waiting) < _MAX_BATCH:
            known = len(self._waiting)
            for _ in range(_TURNS):
                await asyncio.sleep(0)

    async def _run(self, batch: list[tuple[Item, asyncio.Future[Result]]]) -> None:
        items = [item for item, _ in batch]
        try:
            results = await asyncio.wrap_future(self._thread.submit(self._work, items))
        except Exception as error:
            is_general = isinstance(error, Unavailable) and not error.is_about_data
            is_general |= isinstance(error, Unreadable)
            for item, future in batch:
                if len(batch) > 1 and not is_general:  # one request must not fail the others
                    await self._run([(item, future)])
                elif not future.done():
                    future.set_exception(error)
            return
        for (_, future), result in zip(batch, results, strict=True):
            if not future.done():
                future.set_result(result)
