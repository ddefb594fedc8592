"""Read several sources in parallel, and choose one independently of small timing differences."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Iterator, Mapping, Sequence

from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import nocloud
from proa.machine.cloudconfig.sources.client import Client, Fetch, Timeouts, WebClient
from proa.machine.cloudconfig.sources.clouds import CLOUDS
from proa.machine.cloudconfig.sources.detect import Candidate
from proa.machine.cloudconfig.sources.source import Source, Tried
from proa.machine.system import FetchError
from proa.machine.system.http import shown
from proa.wire.record import dataclass


@dataclass(frozen=True)
class Racer:
    candidate: Candidate
    client: Client
    fetch: Fetch


def racers(candidate: Candidate, machine: Machine, timeouts: Timeouts) -> Iterator[Racer]:
    """Yield a racer for each address of a source."""
    at = candidate.at
    if candidate.kind == "url":
        client = WebClient(f"cloud-config-url {shown(at).rstrip('/')}", "", timeouts)
        yield Racer(candidate, client, lambda c, _: c.source(Metadata(), c.get(at)))
    elif candidate.kind == "nocloud":
        client = WebClient(f"NoCloud {shown(at).rstrip('/')}", "", timeouts)
        yield Racer(candidate, client, lambda c, _: nocloud.fetch(c, at, candidate.seed))
    else:
        cloud = CLOUDS[candidate.kind]
        for url in [at.rstrip("/")] if at else cloud.urls:
            cards = sorted((machine.root / "sys/class/net").glob("e*"))
            for base in [url.replace("*", card.name) for card in cards] if "%*" in url else [url]:
                name = f"{cloud.title} metadata service ({shown(base).partition('://')[2]})"
                yield Racer(candidate, Client(name, base, timeouts), cloud.load())


def winner(
    answered: Mapping[int, float], running: Sequence[tuple[int, bool]], grace: float
) -> tuple[int, float] | None:
    """Return which source to use, and from when on (seconds); ``None`` if none has answered.

    ``answered`` has the time of each answer by position in the order, ``running`` whether each
    remaining source is explicit.
    """
    if not answered:
        return None
    first = min(answered)
    ahead = [explicit for position, explicit in running if position < first]
    if any(ahead):
        return first, float("inf")
    return first, min(answered.values()) + grace if ahead else 0.0


def race(
    racers: Sequence[Racer], machine: Machine, timeouts: Timeouts
) -> tuple[Source | None, tuple[Tried, ...]]:
    """Return the chosen source, if any, and all attempts, at the latest at the deadline."""
    start = time.monotonic()
    # Accept answers that arrive exactly at the deadline.
    last_call = start + timeouts.deadline + timeouts.grace
    answers: queue.SimpleQueue[tuple[int, Source | str]] = queue.SimpleQueue()

    def run(position: int) -> None:
        answer: Source | str
        try:
            answer = racers[position].fetch(racers[position].client, machine)
        except FetchError as error:
            answer = str(error)
        except Exception as error:  # a bug in one source must not affect the others
            answer = f"unexpected: {type(error).__name__}"
        answers.put((position, answer))

    for position in range(len(racers)):
        threading.Thread(target=run, args=(position,), daemon=True).start()
    finished: dict[int, tuple[float, Source | str]] = {}
    candidates = [racer.candidate for racer in racers]
    while True:
        answered = {n: when for n, (when, answer) in finished.items() if isinstance(answer, Source)}
        # The result at the first address of a service is final: the others may not even exist.
        running = [
            (n, candidate.explicit)
            for n, candidate in enumerate(candidates)
            if n not in finished and candidates.index(candidate) not in finished
        ]
        choice = winner(answered, running, timeouts.grace)
        until = min(last_call, choice[1]) if choice else last_call
        wait = until - time.monotonic()
        if wait <= 0 or not running:
            break
        with contextlib.suppress(queue.Empty):
            position, answer = answers.get(timeout=wait)
            finished[position] = (time.monotonic(), answer)
    source: Source | None = None
    tried = []
    for n, racer in enumerate(racers):
        racer.client.stop.set()
        waiting = racer.client.last_error or "no answer yet"
        when, outcome = finished.get(n, (time.monotonic(), waiting))
        if isinstance(outcome, Source):
            is_winner = choice is not None and choice[0] == n
            source = outcome if is_winner else source
            outcome = "used" if is_winner else "valid, but another one was used"
        tried.append(Tried(racer.client.name, round(when - start, 3), outcome))
    return source, tuple(tried)
