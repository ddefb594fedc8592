"""Decide whether a container that was just started is ready. No disk, network or clock."""

from __future__ import annotations

from dataclasses import dataclass

from proa.machine.apps.containers import Container
from proa.machine.apps.store import Route

STABLE_SECONDS = 10
"""A new container must run for this long before its revision is good."""
TIMEOUT = 300
"""Seconds until a service must be ready, unless its health check or the owner says otherwise."""
GRACE_SECONDS = 60
"""How long a service may fail while others that it may need are starting."""
UNAUTHORIZED = 401
"""A service that asks for a password works."""
MORE_TIME = "if it needs more time to start, deploy with --timeout 10m"

_OTHER_PATH = "if that is intended, name a path that works with --check"
_OWN_URL = "give the application its public URL, and let it trust the header X-Forwarded-Proto"
_ERROR_SECONDS = 5
_SHORTEST_HEALTH_SECONDS = 20
_STILL_STARTING = (502, 503, 504)


@dataclass(frozen=True)
class Problem:
    """Why a service is not ready. The sentence has no output of the application."""

    sentence: str
    is_final: bool
    hint: str = ""
    silent: tuple[Route, str] | None = None
    """The route that gets no answer, and the address that was asked."""


@dataclass(frozen=True, kw_only=True)
class Expectation:
    """What a service must do after it was started."""

    may_finish: bool = False
    grace: float = 0
    """For so many seconds, it may crash or be unhealthy."""
    health_seconds: float = 0
    """How long its health check may fail, by its own settings."""
    timeout: float = 0
    """The owner's limit, or 0."""

    def is_late(self, elapsed: float) -> bool:
        return elapsed > (self.timeout or TIMEOUT)


@dataclass(frozen=True, kw_only=True)
class Answer:
    """The result of a request to a service."""

    url: str
    status: int | None
    """None if the service does not answer."""
    redirect: str = ""
    """What is wrong with its redirects."""
    lowest_error: int = 500
    seconds: float = 0
    """How long it has answered like this."""


def of_container(container: Container, expected: Expectation, elapsed: float) -> Problem | None:
    """Return why a container is not ready ``elapsed`` seconds after its service was started."""
    name = container.service
    has_grace = elapsed < min(expected.grace, expected.timeout or TIMEOUT)
    if not container.is_up:
        if container.has_finished and expected.may_finish:
            return None
        return Problem(f"{name} exited with status {container.exit_status}", is_final=True)
    is_young = container.age < STABLE_SECONDS
    if container.status == "restarting" or (container.restarts and is_young and not has_grace):
        # No other service can cure a lack of memory, and the next attempt may only last longer.
        is_final = not has_grace or container.ran_out_of_memory
        return Problem(f"{name} keeps restarting", is_final)
    if container.health in ("starting", "unhealthy"):
        own_limit = max(expected.health_seconds, expected.grace, _SHORTEST_HEALTH_SECONDS)
        is_final = elapsed > (expected.timeout or own_limit)
        return Problem(f"{name} does not pass its health check", is_final, MORE_TIME)
    return None


def of_closed_port(service: str, port: int, expected: Expectation, elapsed: float) -> Problem:
    """Return the problem of a shared port that accepts no connection."""
    hint = f"let it listen on 0.0.0.0:{port}, or {MORE_TIME}"
    return Problem(f"{service} does not listen on port {port}", expected.is_late(elapsed), hint)


def of_answer(answer: Answer, expected: Expectation, elapsed: float) -> Problem | None:
    """Return why an answer shows that a service is not ready."""
    if answer.status is None:
        return Problem(f"{answer.url} does not answer", expected.is_late(elapsed), MORE_TIME)
    is_page = answer.status < answer.lowest_error or answer.status == UNAUTHORIZED
    if is_page and not answer.redirect:
        return None
    # A service that reports an error and does not ask for more time will hardly recover.
    is_definite = answer.status not in _STILL_STARTING and not expected.timeout
    is_lasting = answer.seconds > _ERROR_SECONDS and elapsed > expected.grace
    is_final = expected.is_late(elapsed) or (is_definite and is_lasting)
    if answer.redirect:
        return Problem(f"{answer.url} {answer.redirect}", is_final, _OWN_URL)
    hint = _OTHER_PATH if answer.status < 500 else MORE_TIME if not is_definite else ""
    return Problem(f"{answer.url} answers with status {answer.status}", is_final, hint)
